-- Lets a role that may only insert calls read the waiting row of a Django task whose id it knows.
CREATE OR REPLACE FUNCTION OUTBOX.django_calls(wanted text) RETURNS SETOF text LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $read$
DECLARE
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
BEGIN
    RETURN QUERY SELECT payload FROM OUTBOX.calls
    WHERE OUTBOX.call_keys(payload) && ARRAY[hashtextextended(wanted, 0)] AND strpos(payload, 'django_task') > 0
        AND has_any_column_privilege(caller, tableoid, 'INSERT, SELECT')
    ORDER BY id;
END
$read$;
GRANT EXECUTE ON FUNCTION OUTBOX.django_calls TO PUBLIC;
