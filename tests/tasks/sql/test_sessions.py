"""Calls in the transactions of synchronous SQL sessions."""

import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
import psycopg2
import psycopg2.extras
import pytest
import sqlalchemy
from psycopg.rows import dict_row
from sqlalchemy import orm

from outbox_core.errors import (
    AccessDeniedError,
    ConfigurationError,
    ContentionError,
    InvalidInputError,
    TransientError,
)
from tests.observers.postgres.deployment import postgres_server
from tests.tasks.sql.sessions import sender, stored

KINDS = ["psycopg", "psycopg2", "session+psycopg", "session+psycopg2", "scoped+psycopg", "connection+psycopg2"]


@dataclass
class Opened:
    session: Any
    sql: Any

    @contextmanager
    def undone_savepoint(self):
        if hasattr(self.session, "begin_nested"):
            savepoint = self.session.begin_nested()
            yield
            savepoint.rollback()
        else:
            self.sql("SAVEPOINT s")
            yield
            self.sql("ROLLBACK TO s")


@pytest.fixture
def add(server, admin):  # noqa: ARG001 - it empties the database
    with sender(server.url) as task:
        yield task


@pytest.fixture(params=KINDS)
def connect(request, server, add):  # noqa: ARG001 - it creates the table
    """Open sessions whose own cursors and search path must not matter."""

    def opened(url=server.url, *, autocommit=False):
        kind, _, driver = request.param.partition("+")
        if kind == "psycopg":
            options = {"row_factory": dict_row, "cursor_factory": psycopg.RawCursor, "options": "-c search_path="}
            session = stack.enter_context(closing(psycopg.connect(url, autocommit=autocommit, **options)))
            return Opened(session, session.execute)
        if kind == "psycopg2":
            session = stack.enter_context(closing(psycopg2.connect(url, cursor_factory=psycopg2.extras.RealDictCursor)))
            session.autocommit = autocommit
            return Opened(session, lambda statement: session.cursor().execute(statement))
        options = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
        engine = sqlalchemy.create_engine(url.replace(":", f"+{driver}:", 1), poolclass=sqlalchemy.NullPool, **options)
        make = {"session": orm.Session, "scoped": lambda bind: orm.scoped_session(orm.sessionmaker(bind))}
        session = stack.enter_context(closing(make.get(kind, sqlalchemy.Connection)(engine)))
        return Opened(session, lambda statement: session.execute(sqlalchemy.text(statement)))

    with ExitStack() as stack:
        yield opened


@pytest.mark.parametrize("block", ["using", "batch"])
def test_only_committed_calls_are_stored(add, admin, connect, block):
    caller = connect()
    with getattr(add.app.outbox, block)(caller.session):
        add.delay(1)
        with caller.undone_savepoint():
            add.delay(2)
        add.delay(3)
        assert stored(admin) == []
        caller.session.commit()
        assert stored(admin) == [1, 3]
        add.delay(4)
        caller.session.rollback()
    add.apply_async([5], session=caller.session)
    add.app.outbox.signal("some-task", "go", 6, session=caller.session)
    caller.session.commit()
    assert stored(admin) == [1, 3, 5, 6]


def test_unusable_transactions_are_refused(add, admin, connect):
    with pytest.raises(InvalidInputError, match="outside a transaction"):
        add.apply_async([1], session=connect(autocommit=True).session)
    caller = connect()
    caller.sql("SET TRANSACTION READ ONLY")
    with pytest.raises(InvalidInputError, match="read-only"):
        add.apply_async([1], session=caller.session)
    with pytest.raises(InvalidInputError, match="has failed"):
        add.apply_async([1], session=caller.session)
    if not isinstance(caller.session, orm.Session | orm.scoped_session):  # Those can be used after close().
        caller.session.close()
        with pytest.raises(InvalidInputError, match="closed"):
            add.apply_async([1], session=caller.session)
    assert stored(admin) == []


def test_conflicts_and_lost_connections_keep_the_drivers_error(add, admin, connect):
    caller = connect()
    caller.sql("SET lock_timeout = 1")
    with admin.transaction():
        admin.execute("LOCK outbox.calls")
        with pytest.raises(ContentionError) as conflict:
            add.apply_async([1], session=caller.session)
    assert type(conflict.value.__cause__).__name__ == "LockNotAvailable"
    caller.session.rollback()
    caller.sql("SET application_name = doomed")
    admin.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'doomed'")
    with pytest.raises(TransientError) as lost:
        [add.apply_async([1], session=caller.session) for _ in range(1_000)]
    assert isinstance(lost.value.__cause__, psycopg.Error | psycopg2.Error)
    if hasattr(caller.session, "begin_nested"):
        caller.session.rollback()
        add.apply_async([2], session=caller.session)
        caller.session.commit()
        assert stored(admin) == [2]


@pytest.mark.parametrize("connect", ["psycopg", "psycopg2"], indirect=True)
def test_a_missing_privilege_or_table_leaves_the_transaction_usable(add, admin, server, connect):
    caller = connect(server.url.replace("postgres@", "app@"))
    with pytest.raises(AccessDeniedError, match="GRANT USAGE") as denied:
        add.apply_async([1], session=caller.session)
    caller.sql("SELECT 1")
    caller.session.rollback()
    admin.execute(str(denied.value).partition(": ")[2])
    add.apply_async([2], session=caller.session)
    caller.session.commit()
    assert stored(admin) == [2]
    admin.execute("REVOKE INSERT ON outbox.calls FROM app")
    with pytest.raises(AccessDeniedError, match="GRANT INSERT"):
        add.apply_async([3], session=caller.session)
    caller.session.rollback()
    admin.execute("DROP SCHEMA outbox CASCADE")
    with pytest.raises(ConfigurationError, match="`outbox schema`, or Django's `migrate`"):
        add.apply_async([4], session=caller.session)
    caller.sql("SELECT 1")


def test_the_outbox_connects_only_for_another_address_and_only_once(add, admin, server, connection, monkeypatch):
    database = add.app.outbox.postgres.database
    uses = []
    original = database.connection
    monkeypatch.setattr(database, "connection", lambda: uses.append(1) or original())
    add.apply_async([1], session=connection)
    assert uses == []
    for value in (2, 3):
        with psycopg.connect(server.url, host="alias", hostaddr="127.0.0.1") as aliased:
            add.apply_async([value], session=aliased)
    assert (uses, stored(admin)) == ([1], [2, 3])


@pytest.mark.long
def test_another_database_or_server_is_refused_even_with_the_table(add, admin, server):
    admin.execute("CREATE DATABASE elsewhere")
    with postgres_server() as second:
        for url in (server.url.rpartition("/")[0] + "/elsewhere", second.url):
            with sender(url), psycopg.connect(url) as other:
                with pytest.raises(InvalidInputError, match="OUTBOX_POSTGRES_URL"):
                    add.apply_async([1], session=other)
                assert stored(other) == []
    admin.execute("DROP DATABASE elsewhere")


def test_other_objects_are_refused(add, server, connection):
    engine = sqlalchemy.create_engine(server.url.replace(":", "+psycopg:", 1))
    with closing(sqlite3.connect(":memory:")) as sqlite:
        for given, message in (
            (engine, "not sqlalchemy.*Engine"),
            (orm.sessionmaker(engine), "not sqlalchemy.*sessionmaker"),
            (orm.Session(), "no single engine"),
            (orm.Session(sqlalchemy.create_engine("sqlite://")), "sqlite, and only PostgreSQL"),
            (sqlite, "not sqlite3"),
            (connection.cursor(), "not psycopg.Cursor"),
        ):
            with pytest.raises(InvalidInputError, match=message):
                add.apply_async([1], session=given)
    with pytest.raises(InvalidInputError, match="cannot be appended in a SQL transaction"):
        add.app.outbox.append_many("acme", [], session=connection)
    with sender(None) as unconfigured, pytest.raises(ConfigurationError, match="set OUTBOX_POSTGRES_URL"):
        unconfigured.apply_async([1], session=connection)


def test_pending_orm_objects_are_not_flushed(add, server):
    class Order(orm.declarative_base()):
        __tablename__ = "no_such_table"
        id = orm.mapped_column(sqlalchemy.Integer, primary_key=True)

    engine = sqlalchemy.create_engine(server.url.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool)
    with orm.Session(engine) as session:
        session.add(Order(id=1))
        add.apply_async([1], session=session)
        assert len(session.new) == 1


@pytest.mark.long
def test_more_rows_than_a_statement_has_parameters(add, admin, connection):
    payloads = [str(number) for number in range(70_000)]
    add.app.outbox.postgres.calls.insert(connection, payloads)
    connection.commit()
    assert [text for (text,) in admin.execute("SELECT payload FROM outbox.calls ORDER BY id")] == payloads


DJANGO = """
import sys, django, psycopg
from django.conf import settings
from django.db import connection, connections, transaction
from outbox_core.errors import InvalidInputError, ContentionError
from tests.tasks.sql.sessions import sender, stored
import pytest

url = sys.argv[1]
parts = psycopg.conninfo.conninfo_to_dict(url)
default = {name.upper(): parts[name] for name in ("host", "port", "user")}
default |= {"ENGINE": "django.db.backends.postgresql", "NAME": parts["dbname"]}
lite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": default, "manual": {**default, "AUTOCOMMIT": False}, "lite": lite})
django.setup()
with sender(url) as add, psycopg.connect(url, autocommit=True) as admin:
    for session in (connection, connections["default"]):
        with pytest.raises(InvalidInputError, match="outside a transaction"):
            add.apply_async([0], session=session)
        with transaction.atomic(), add.app.outbox.batch(session):
            add.delay(1)
            with transaction.atomic():
                add.delay(0)
                transaction.set_rollback(True)
                with pytest.raises(InvalidInputError, match="has failed"):
                    add.delay(0)
    add.apply_async([2], session=connections["manual"])
    connections["manual"].commit()
    with transaction.atomic(), admin.transaction():
        transaction.on_commit(sys.exit)
        admin.execute("LOCK outbox.calls")
        connection.cursor().execute("SET LOCAL lock_timeout = 1")
        with pytest.raises(ContentionError):
            add.apply_async([0], session=connection)
    with pytest.raises(InvalidInputError, match="sqlite"):
        add.apply_async([0], session=connections["lite"])
    print(stored(admin), sorted({"sqlalchemy", "psycopg2", "asyncpg"} & sys.modules.keys()))
"""


@pytest.mark.long
@pytest.mark.usefixtures("admin")
def test_django_connections(server):
    done = subprocess.run([sys.executable, "-c", DJANGO, server.url], capture_output=True, text=True, check=False)
    assert done.stdout == "[1, 1, 2] []\n", done.stderr
