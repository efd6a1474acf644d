"""Deleting and restoring rows in the caller's transaction."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import orm

from outbox_core import (
    AccessDeniedError,
    ConfigurationError,
    ContentionError,
    DefinitiveError,
    InvalidInputError,
    RowNotFoundError,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("L23")
UUID = uuid.UUID("0f8fad5b-d9cb-469f-a165-70867728950e")


def test_the_row_its_event_and_its_audit_record_commit_or_roll_back_together(pg):
    pg.insert("a")
    pg.insert("a", tenant="other")
    rows, connection = pg.outbox.rows("acme"), pg.connect()
    rows.delete("a", connection=connection)
    connection.rollback()
    event = rows.delete("a", connection=connection, by="ann", why="it's 100%s")
    assert pg.written() == [0, 0, 0]
    assert rows.delete("a", connection=connection) is None
    connection.commit()
    assert (pg.written(), event.sequence) == ([1, 1, 1], 1)
    assert pg.outbox.lifecycle.tenant("acme").stream.read_after(0, 9).entries == [event]
    assert pg.sql("SELECT max(deleted_at) FROM tasks") == [event.deleted_at]
    assert pg.sql("SELECT ARRAY[code, subject, by, why] FROM outbox.audit") == [
        ["task:deleted", "a", "ann", "it's 100%s"]
    ]


@pytest.mark.parametrize(
    ("second_id", "commits", "sequence"), [("a", True, None), ("a", False, 1), ("b", True, 2), ("b", False, 1)]
)
def test_a_second_writer_waits_and_is_numbered_in_commit_order(pg, second_id, commits, sequence):
    pg.insert("a", "b")
    rows, first, second = pg.outbox.rows("acme"), pg.connect(), pg.connect()
    rows.delete("a", connection=first)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(rows.delete, second_id, connection=second)
        wait_until(lambda: pg.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
        pg.delete("a", tenant="other")
        (first.commit if commits else first.rollback)()
        assert getattr(waiting.result(), "sequence", None) == sequence


def test_transactions_that_change_the_same_rows_in_any_order_leave_no_gaps_and_do_not_deadlock(pg):
    pg.insert(*"abc")

    def write(order):
        rows, connection = pg.outbox.rows("acme"), pg.connect()
        for number in range(15):
            with connection.transaction(force_rollback=number % 3 == 0):
                for change, row_id in ((change, one) for change in (rows.delete, rows.restore) for one in order):
                    change(row_id, connection=connection)

    with ThreadPoolExecutor() as pool:
        list(pool.map(write, ["abc", "cba", "bca"]))
    assert pg.sql("SELECT sequence FROM outbox.events ORDER BY occurred_at") == list(range(1, 181))
    assert pg.sql("SELECT count(DISTINCT event_id) FROM outbox.events") == [180]


def test_a_stale_snapshot_is_a_conflict(pg):
    pg.insert("a")
    connection = pg.connect()
    connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
    connection.execute("SELECT 1")
    pg.delete("b")
    with pytest.raises(ContentionError):
        pg.outbox.rows("acme").delete("a", connection=connection)


@pytest.mark.parametrize("time", ["timestamptz", "timestamp", "timestamp(0)"])
@pytest.mark.parametrize(
    ("kind", "tenant", "row_id"), [("bigint", 7, 2**40), ("uuid", UUID, UUID), ("varchar(30)", "t", "ü |'%s\\")]
)
def test_column_types_and_awkward_names(pg, kind, tenant, row_id, time):
    table = 'other."My ""T""; %s {x}"'
    pg.sql(f'CREATE SCHEMA other; CREATE TABLE {table} ("Key %" {kind}, "order" {kind}, "gone?" {time})')
    pg.sql(f"INSERT INTO {table.replace('%', '%%')} VALUES (%s, %s)", row_id, tenant)
    columns = {"postgres_id_column": "Key %", "postgres_tenant_column": "order", "postgres_deleted_at_column": "gone?"}
    outbox = pg.open(postgres_url=pg.server.url, postgres_table='other.My "T"; %s {x}', **columns)
    with pytest.raises(ConfigurationError, match=r"observes .*tasks"):
        outbox.ensure_schema()
    pg.sql("DELETE FROM outbox.observed_table")
    outbox.ensure_schema()
    rows, entities = outbox.rows(tenant), outbox.lifecycle.tenant(str(tenant)).entities
    assert [one.card_id for one in entities.live()] == [str(row_id)]
    with pg.admin.transaction():
        assert rows.restore(row_id, connection=pg.admin) is None
        events = [change(row_id, connection=pg.admin) for change in (rows.delete, rows.restore, rows.delete)]
    assert events[0].deleted_at == events[1].deleted_at < events[2].deleted_at
    assert (entities.superseded(events), list(entities.live())) == ({1}, [])
    assert (
        abs(float(pg.sql(f'SELECT extract(epoch FROM "gone?") FROM {table}')[0]) - events[2].deleted_at.timestamp()) < 1
    )


def test_a_row_that_was_deleted_without_an_event_can_be_restored_repeatedly(pg):
    pg.insert("a")
    for microsecond in (123_000, 124_000):
        with pg.admin.transaction():
            pg.sql("UPDATE tasks SET deleted_at = '2020-01-01 00:00:00.123456+00'")
            event = pg.outbox.rows("acme").restore("a", connection=pg.admin)
        assert event.deleted_at == datetime(2020, 1, 1, microsecond=microsecond, tzinfo=UTC)


def test_a_table_without_tenants(pg):
    pg.insert("a")
    outbox, connection = pg.open(postgres_tenant_column=""), pg.connect()
    with pytest.raises(InvalidInputError, match="use 'default'"):
        outbox.rows("acme").delete("a", connection=connection)
    assert outbox.rows().delete("a", connection=connection).tenant_id == "default"


def test_sqlalchemy_sessions_and_connections(pg):
    class Task(orm.declarative_base()):
        __tablename__ = "tasks"
        id = orm.mapped_column(sqlalchemy.Text, primary_key=True)
        tenant_id = orm.mapped_column(sqlalchemy.Text, default="acme")

    engine = sqlalchemy.create_engine(pg.url.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool)
    rows = pg.open(postgres_url=str(engine.url)).rows("acme")
    for session, commits in ((orm.Session(engine), False), (orm.scoped_session(orm.sessionmaker(engine)), True)):
        session.add(Task(id="a"))
        rows.delete("a", connection=session)
        (session.commit if commits else session.rollback)()
        assert pg.written() == [commits] * 3
    with engine.connect() as connection:
        rows.restore("a", connection=connection)
        connection.commit()
        with pytest.raises(InvalidInputError, match="outside a transaction"):
            rows.delete("a", connection=connection.execution_options(isolation_level="AUTOCOMMIT"))
    assert pg.written() == [0, 2, 2]


@pytest.mark.parametrize(
    ("change", "tenant", "row_id", "error", "message"),
    [
        ("ALTER TABLE tasks RENAME TO t", 7, 1, ConfigurationError, "no table 'tasks'"),
        ("ALTER TABLE tasks DROP deleted_at", 7, 1, ConfigurationError, "DELETED_AT_COLUMN: .* no column"),
        ("ALTER TABLE tasks ALTER deleted_at TYPE date", 7, 1, ConfigurationError, "is date"),
        ("DROP SCHEMA outbox CASCADE", 7, 1, ConfigurationError, "run `outbox schema`"),
        ("UPDATE outbox.observed_table SET name = 'orders'", 7, 1, ConfigurationError, "observes orders"),
        ("REVOKE UPDATE ON tasks FROM app", 7, 1, AccessDeniedError, "needs UPDATE on 'tasks'"),
        ("REVOKE INSERT ON outbox.audit FROM app", 7, 1, AccessDeniedError, "INSERT on outbox.audit"),
        ("REVOKE USAGE ON SCHEMA outbox FROM app", 7, 1, AccessDeniedError, "USAGE on schema outbox"),
        ("", 7, "1 OR true", InvalidInputError, "row id"),
        ("", 7, 2**31, InvalidInputError, "int4"),
        ("", 7, None, InvalidInputError, "row id"),
        ("", 7, "\0", InvalidInputError, "row id"),
        ("", "007", 1, InvalidInputError, "use '7'"),
        ("", "*", 1, InvalidInputError, "tenant"),
        ("", 8, 1, RowNotFoundError, "no row '1'"),
    ],
)
def test_bad_input_writes_nothing_and_leaves_the_transaction_usable(pg, change, tenant, row_id, error, message):
    pg.insert(1, tenant="7")
    pg.sql(f"ALTER TABLE tasks ALTER id TYPE int USING id::int, ALTER tenant_id TYPE int USING 7; {change}")
    connection = pg.connect()
    with pytest.raises(error, match=message):
        pg.outbox.rows(tenant).delete(row_id, connection=connection)
    assert connection.execute("SELECT pg_current_xact_id_if_assigned()").fetchone() == (None,)


def test_unusable_connections_are_refused(pg):
    pg.insert("a")
    closed = pg.connect()
    closed.close()
    for connection, message in (
        (pg.admin, "outside a transaction"),
        (closed, "closed"),
        (orm.Session(), "no single engine"),
        (pg.url, "not builtins.str"),
    ):
        with pytest.raises(InvalidInputError, match=message):
            pg.outbox.rows("acme").delete("a", connection=connection)
    assert pg.written() == [0, 0, 0]


@pytest.mark.parametrize(
    ("body", "message"), [("RETURN NULL", "prevented"), ("RAISE 'held' USING ERRCODE = 'ZZ001'", "held")]
)
def test_a_trigger_can_refuse_a_deletion(pg, body, message):
    pg.sql(f"CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; END $$")
    pg.sql("CREATE TRIGGER refuse BEFORE UPDATE ON tasks FOR EACH ROW EXECUTE FUNCTION refuse()")
    with pytest.raises(DefinitiveError, match=message):
        pg.delete("a")


def test_the_callers_own_tenant_setting_is_kept(pg):
    pg.insert("a")
    connection = pg.connect()
    connection.execute("SET LOCAL outbox.tenant = 'other'")
    assert pg.outbox.rows("acme").delete("a", connection=connection)
    assert connection.execute("SHOW outbox.tenant").fetchone() == ("other",)


def test_stale_statistics_do_not_make_a_deletion_scan_its_tenants_events(pg):
    fill = "INSERT INTO outbox.events SELECT %s, -n, '', '', n, now(), '', '', '' FROM generate_series(1, 3000) n"
    pg.sql(fill, "other")
    pg.sql("ANALYZE outbox.events")
    pg.sql(fill, "acme")
    pg.insert("a")
    connection = pg.connect()
    pg.outbox.rows("acme").delete("a", connection=connection)
    read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'events'"
    assert connection.execute(read).fetchone() == (0,)
