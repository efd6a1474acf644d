-- A transaction sees the tenant in its setting outbox.tenant, or no rows without one. Maintenance sets '*'.
ALTER TABLE OUTBOX.sequences ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON OUTBOX.sequences USING (current_setting('outbox.tenant', true) IN (tenant_id, '*'));
ALTER TABLE OUTBOX.events ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON OUTBOX.events USING (current_setting('outbox.tenant', true) IN (tenant_id, '*'));
ALTER TABLE OUTBOX.audit ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON OUTBOX.audit USING (current_setting('outbox.tenant', true) IN (tenant_id, '*'));
ALTER TABLE OUTBOX.consumers ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON OUTBOX.consumers USING (current_setting('outbox.tenant', true) IN (tenant_id, '*'));
ALTER TABLE OUTBOX.dead_letters ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON OUTBOX.dead_letters USING (current_setting('outbox.tenant', true) IN (tenant_id, '*'));
ALTER TABLE OUTBOX.alarms ENABLE ROW LEVEL SECURITY;
CREATE POLICY maintenance ON OUTBOX.alarms USING (current_setting('outbox.tenant', true) = '*');
