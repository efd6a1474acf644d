-- Lets a process that follows events see that no worker relays them, even if its role may only insert. It returns no
-- content: only the ids of the first rows, and whether each holds an event of one of the tenants, or of any for NULL.
CREATE OR REPLACE FUNCTION OUTBOX.waiting_events(tenants text[], most integer)
RETURNS TABLE (row_id bigint, is_wanted boolean) LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $waiting$
BEGIN
    RETURN QUERY SELECT id, tenant IS NOT NULL AND (tenants IS NULL OR tenant = ANY(tenants)) FROM (
        SELECT id, substring(substr(payload, 1, 300), '"key":[[]"#events[|]([^"]*)"') AS tenant
        FROM OUTBOX.calls ORDER BY id LIMIT most
    ) AS first;
END
$waiting$;
GRANT EXECUTE ON FUNCTION OUTBOX.waiting_events TO PUBLIC;
