-- One row for each committed `run_once`. The result is NULL while the function runs, and after erasure.
-- `live_at` is the latest time, on MongoDB's clock, at which the task is known not to have been done.
-- A task that is stored under the same id at least `id_window` after that is a new task.
CREATE TABLE IF NOT EXISTS OUTBOX.receipts (
    mongo_db text NOT NULL,
    effect_id text NOT NULL,
    key text NOT NULL,
    result text,
    live_at timestamptz NOT NULL,
    id_window interval NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    review_at timestamptz NOT NULL DEFAULT now() + interval '1 hour',
    missing_since timestamptz,
    PRIMARY KEY (mongo_db, effect_id, key)
);
CREATE INDEX IF NOT EXISTS receipts_to_review ON OUTBOX.receipts (mongo_db, review_at);
