-- Ids use the "C" collation, so that pages are ordered as Python orders strings.
CREATE TABLE OUTBOX.sequences (
    tenant_id text COLLATE "C" PRIMARY KEY,
    last_sequence bigint NOT NULL
);

CREATE TABLE OUTBOX.events (
    tenant_id text COLLATE "C" NOT NULL,
    sequence bigint NOT NULL,
    event_id text NOT NULL,
    event_type text NOT NULL,
    task_id text COLLATE "C" NOT NULL,
    deleted_at timestamptz NOT NULL,
    prior_column text NOT NULL,
    prior_status text NOT NULL,
    writer_process_id text NOT NULL,
    occurred_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    payload_version integer NOT NULL DEFAULT 1,
    -- One column, because with stale statistics a lookup by tenant and row would scan the tenant's primary key.
    row_key text COLLATE "C" GENERATED ALWAYS AS (tenant_id || '|' || task_id) STORED,
    PRIMARY KEY (tenant_id, sequence),
    CONSTRAINT event_identity UNIQUE (row_key, deleted_at, event_type)
);

CREATE TABLE OUTBOX.audit (
    tenant_id text COLLATE "C" NOT NULL,
    audit_id bigint GENERATED ALWAYS AS IDENTITY,
    code text NOT NULL,
    subject text NOT NULL,
    at timestamptz NOT NULL DEFAULT clock_timestamp(),
    by text NOT NULL,
    why text NOT NULL,
    detail jsonb NOT NULL,
    PRIMARY KEY (tenant_id, audit_id)
);
CREATE INDEX audit_operations ON OUTBOX.audit (tenant_id, subject, code, (detail ->> 'event_id'))
    WHERE detail ? 'operation';

CREATE TABLE OUTBOX.consumers (
    tenant_id text COLLATE "C" NOT NULL,
    consumer_id text COLLATE "C" NOT NULL,
    start text NOT NULL CHECK (start IN ('beginning', 'latest')),
    last_acked_sequence bigint,
    registered_at timestamptz NOT NULL DEFAULT now(),
    must_reconcile boolean NOT NULL DEFAULT false,
    retired_at timestamptz,
    paused_at timestamptz,
    paused_by text NOT NULL DEFAULT '',
    paused_why text NOT NULL DEFAULT '',
    stopped_for text NOT NULL DEFAULT '',
    lease_owner text NOT NULL DEFAULT '',
    lease_until timestamptz,
    heartbeat_at timestamptz,
    fence bigint NOT NULL DEFAULT 0,
    -- The other three failure columns are meaningful only while next_attempt_at is set.
    next_attempt_at timestamptz,
    failing_event_id text NOT NULL DEFAULT '',
    attempts integer NOT NULL DEFAULT 0,
    failure_class text NOT NULL DEFAULT '',
    idle_polls integer NOT NULL DEFAULT 0,
    next_poll_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (tenant_id, consumer_id)
);

CREATE TABLE OUTBOX.dead_letters (
    tenant_id text COLLATE "C" NOT NULL,
    consumer_id text COLLATE "C" NOT NULL,
    event_id text COLLATE "C" NOT NULL,
    sequence bigint NOT NULL,
    event jsonb,
    attempts integer NOT NULL,
    failure_class text NOT NULL,
    traceback text NOT NULL,
    -- Pagination cursors hold milliseconds.
    parked_at timestamptz NOT NULL DEFAULT date_trunc('milliseconds', now()),
    state text NOT NULL DEFAULT 'unresolved' CHECK (state IN ('unresolved', 'replaying', 'resolved')),
    replays integer NOT NULL DEFAULT 0,
    settled_at timestamptz,
    settled_by text NOT NULL DEFAULT '',
    settled_why text NOT NULL DEFAULT '',
    PRIMARY KEY (tenant_id, consumer_id, event_id)
);
CREATE INDEX dead_letters_by_state ON OUTBOX.dead_letters (state, tenant_id, parked_at);

CREATE TABLE OUTBOX.ticks (
    name text PRIMARY KEY,
    next_at timestamptz NOT NULL
);

CREATE TABLE OUTBOX.alarms (
    alarm text NOT NULL,
    subject text NOT NULL,
    text text NOT NULL,
    since timestamptz NOT NULL DEFAULT now(),
    last_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (alarm, subject)
);

-- Events do not name their table, so a schema serves only one.
CREATE TABLE OUTBOX.observed_table (
    name text NOT NULL,
    singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton)
);
