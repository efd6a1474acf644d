-- Finds the waiting rows of a task id, an ordering key or a unique key. The keys are read from the payload's text, so
-- that the rows of every sender have them. Arguments are escaped in it, and never match.
CREATE OR REPLACE FUNCTION OUTBOX.call_keys(payload text) RETURNS bigint[] LANGUAGE plpgsql IMMUTABLE STRICT AS $keys$
BEGIN
    RETURN ARRAY(
        SELECT DISTINCT pg_catalog.hashtextextended(key, 0)
        FROM pg_catalog.regexp_matches(
            payload COLLATE "C",
            '(?:"tenant_id":"[^"]*",)?"task_id":"[^"]*","bot_id":'
            || E'|"(?:signal|key)":[[]"(?:[^"\\\\]|\\\\.)*"|"unique":[{]"key":"[^"]*"',
            'g'
        ) AS hit,
        LATERAL (VALUES (hit[1]), (pg_catalog.substring(hit[1], '"task_id":.*'))) AS keys (key)
        WHERE key IS NOT NULL
    );
END
$keys$;
CREATE INDEX calls_by_key ON OUTBOX.calls USING gin ( OUTBOX.call_keys(payload)) WITH (fastupdate = off);

-- A role that may only insert can ask this too.
CREATE OR REPLACE FUNCTION OUTBOX.has_call(keys bigint[]) RETURNS boolean LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $has$
BEGIN
    RETURN EXISTS (SELECT FROM OUTBOX.calls WHERE OUTBOX.call_keys(payload) && keys);
END
$has$;
GRANT EXECUTE ON FUNCTION OUTBOX.call_keys, OUTBOX.has_call TO PUBLIC;
