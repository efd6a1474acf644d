-- Calls and signals that were made in the application's transactions. Workers move them to MongoDB in the order of id.
CREATE TABLE OUTBOX.calls (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- Even a row that cannot be read must fit in a dead letter.
    payload text NOT NULL CHECK (octet_length(payload) <= 10000000)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000);
