"""What a connection or a process has learnt must not outlive a change to the session or the table."""

import psycopg
import pytest

from outbox_core import AccessDeniedError, ConfigurationError
from tests.observers.postgres.observing import catch_up, consumer, record

OTHER = """CREATE SCHEMA other; CREATE TABLE other.tasks AS TABLE tasks;
    GRANT USAGE ON SCHEMA other TO app; GRANT ALL ON other.tasks TO app"""
OBSERVE_OTHER = """UPDATE outbox.observed_table SET name = '"other"."tasks"'"""


def used_connection(pg, url=None, tenant="acme"):
    """Return a connection on which psycopg has prepared the writer's statements."""
    connection, rows = pg.connect(url), pg.outbox.rows(tenant)
    for change in (rows.delete, rows.restore) * 7:
        change(1, connection=connection)
    connection.commit()
    return connection


@pytest.mark.promise("L23")
@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        ("SET LOCAL search_path = other", ConfigurationError, "observes"),
        ("SET search_path = pg_catalog", ConfigurationError, "no table"),
        ("CREATE TEMPORARY TABLE tasks AS TABLE tasks", ConfigurationError, "observes"),
        ("SET ROLE pg_monitor", ConfigurationError, "no table"),
        ("SET ROLE pg_read_all_data", AccessDeniedError, "needs UPDATE"),
        ("ALTER TABLE tasks RENAME TO t", ConfigurationError, "no table"),
        ("ALTER TABLE tasks RENAME deleted_at TO gone", ConfigurationError, "no column"),
        ("ALTER TABLE tasks ALTER deleted_at TYPE date", ConfigurationError, "is date"),
        ("DROP SCHEMA outbox CASCADE", ConfigurationError, "run `outbox schema`"),
        (OBSERVE_OTHER, ConfigurationError, "observes"),
    ],
)
def test_a_used_connection_refuses_what_a_new_one_would(pg, change, error, message):
    pg.insert(1)
    pg.sql(OTHER)
    connection = used_connection(pg, pg.server.url)
    connection.execute(change)
    with pytest.raises(error, match=message):
        pg.outbox.rows("acme").delete(1, connection=connection)
    assert connection.execute("SELECT 1").fetchone() == (1,)
    connection.commit()
    table = "t" if "RENAME TO" in change else "tasks"
    assert pg.sql(f"SELECT jsonb_strip_nulls(to_jsonb(r)) FROM {table} r") == [{"tenant_id": "acme", "id": "1"}]
    assert pg.sql("SELECT deleted_at FROM other.tasks") == [None]


def test_a_qualified_name_ignores_the_search_path(pg):
    pg.insert(1, 2)
    pg.sql(OTHER)
    rows, connection = pg.open(postgres_table="public.tasks").rows("acme"), pg.connect()
    rows.delete(1, connection=connection)
    connection.execute("SET search_path = other")
    rows.delete(2, connection=connection)
    connection.commit()
    assert pg.written() == [2, 2, 2]


def test_a_deletion_on_a_used_connection_takes_two_statements(pg, monkeypatch):
    pg.insert(1)
    connection, cursors, execute = used_connection(pg), [], psycopg.Cursor.execute
    monkeypatch.setattr(psycopg.Cursor, "execute", lambda *args, **kw: cursors.append(args[0]) or execute(*args, **kw))
    assert pg.outbox.rows("acme").delete(1, connection=connection)
    assert sum(cursor.connection is connection for cursor in cursors) == 2  # The notifier has its own.


@pytest.mark.parametrize(
    ("change", "row_id"),
    [
        ("ALTER TABLE tasks ALTER id TYPE bigint", 2**40),
        ("ALTER TABLE tasks ALTER id TYPE text, ALTER tenant_id TYPE text", "007"),
        ("DROP TABLE tasks; CREATE TABLE tasks (tenant_id text, id text, deleted_at timestamptz)", "a"),
    ],
)
def test_writers_and_consumers_follow_a_change_of_types(pg, change, row_id):
    pg.sql("ALTER TABLE tasks ALTER id TYPE int USING 1, ALTER tenant_id TYPE int USING 7")
    pg.sql("INSERT INTO tasks VALUES (7, 1)")
    connection, one = used_connection(pg, tenant=7), consumer(pg.outbox, tenant=7)
    catch_up(one)
    pg.sql(f"{change}; INSERT INTO tasks VALUES ('7', '{row_id}')")
    event = pg.outbox.rows(7).delete(row_id, connection=connection)
    connection.commit()
    one.poll_once()
    catch_up(one)
    assert (event.task_id, pg.seen()[-1]) == (str(row_id), event.sequence)


def test_a_time_column_that_loses_its_zone_is_written_in_utc(pg):
    pg.insert(1)
    connection = used_connection(pg)
    pg.sql("ALTER TABLE tasks ALTER deleted_at TYPE timestamp")
    event = pg.outbox.rows("acme").delete(1, connection=connection)
    connection.commit()
    assert pg.sql("SELECT deleted_at FROM tasks") == [event.deleted_at.replace(tzinfo=None)]


@pytest.mark.promise("L24")
def test_a_consumer_does_not_judge_a_deletion_by_another_table(pg):
    pg.insert(1, 2)
    one = consumer(pg.outbox)
    pg.delete(1)
    catch_up(one)
    pg.sql(f"{OTHER}; {OBSERVE_OTHER}")
    with pg.admin.transaction():
        pg.open(postgres_table="other.tasks").rows("acme").delete(2, connection=pg.admin)
    assert catch_up(one).poll == "retrying"
    with pytest.raises(ConfigurationError, match="observes"):
        list(pg.outbox.lifecycle.tenant("acme").entities.live())
    pg.sql("DROP TABLE tasks; ALTER TABLE other.tasks SET SCHEMA public; DELETE FROM outbox.observed_table")
    catch_up(one)
    assert pg.seen() == [1, 2]


@pytest.mark.parametrize(
    "setting",
    [
        "search_path = other",
        "ROLE app",
        "TimeZone = 'Asia/Tokyo'",
        "DateStyle = German",
        "default_transaction_read_only = on",
    ],
)
def test_an_observers_session_settings_do_not_reach_later_transactions(pg, setting):
    sessions = []

    def observe(observation):
        session = observation.transaction.session
        sessions.append(session.execute("SELECT current_user, current_schema, current_setting('TimeZone')").fetchone())
        record(observation)
        session.execute(f"SET {setting}")

    one = consumer(pg.owner, observe)
    for row_id in (1, 2):
        pg.delete(row_id)
        catch_up(one)
    assert (pg.seen(), sessions) == ([1, 2], [("postgres", "public", "UTC")] * 2)


def test_a_consumer_whose_registration_was_lost_registers_again(pg):
    one = consumer(pg.outbox)
    catch_up(one)
    pg.sql("DELETE FROM outbox.consumers")
    pg.delete(1)
    assert [one.poll_once().poll for _ in range(2)] == ["unregistered", "observed"]
    assert pg.seen() == [1]
