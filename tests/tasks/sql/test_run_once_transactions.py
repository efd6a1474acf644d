"""`run_once` leaves the caller's transaction as it would be without it: its hooks, its objects and its conflicts."""

from contextlib import ExitStack, closing, suppress
from unittest import mock

import psycopg
import pytest
from sqlalchemy import event, orm

from outbox_core import install
from outbox_core.errors import InvalidInputError
from outbox_core.postgres.callers import Caller
from tests.tasks.sql import async_sessions
from tests.tasks.sql.once import connect, outcome

pytestmark = pytest.mark.promise("T04")


class Base(orm.DeclarativeBase): ...


class Booking(Base):
    __tablename__ = "bookings"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    amount: orm.Mapped[int | None]


@pytest.fixture
def ledger(ledger):
    ledger.admin.execute("ALTER TABLE bookings ADD amount int")
    return ledger


def hooks_of(session):
    seen = []
    for name in ("before_commit", "after_commit"):
        event.listen(session, name, lambda _, name=name: seen.append(name))
    return seen


@pytest.mark.parametrize(("end", "hooks"), [("commit", ["before_commit", "after_commit"]), ("rollback", [])])
def test_commit_hooks_run_only_for_the_commit(flows, ledger, server, end, hooks):
    install(flows.app, allow="run-once-repeated")

    def pay(_task):
        with closing(connect("session", server.url)) as session:
            seen = hooks_of(session)
            booking = Booking()
            for _ in range(2):
                ledger.outbox.run_once("book", session.add, booking, session=session)
            assert seen == []
            getattr(session, end)()
            assert (booking in session) == (end == "commit")
            return seen

    assert outcome(flows, pay) == hooks
    assert ledger.count() == (end == "commit")


@pytest.mark.parametrize("kind", ["session+psycopg", "session+asyncpg"])
def test_commit_hooks_of_an_asynchronous_session(flows, ledger, server, kind):
    install(flows.app, allow="run-once-repeated")

    @flows.app.task(shared=False)
    async def pay():
        async with async_sessions.opened(kind, server.url) as session:
            seen = hooks_of(session.sync_session)
            booking = Booking()
            for _ in range(2):
                await ledger.outbox.arun_once("book", session.add, booking, session=session)
            seen.append("written")
            await session.commit()
            return seen

    result = pay.delay()
    flows.work()
    assert flows.result(result) == ["written", "before_commit", "after_commit"]
    assert ledger.count() == 1


def test_the_objects_of_a_failed_function_are_undone(flows, ledger, server):
    def book(session, old, new):
        old.amount = 2
        ledger.outbox.run_once("inner", session.add, new, session=session)
        raise KeyError

    def pay(_task):
        with closing(connect("session", server.url)) as session:
            seen = hooks_of(session)
            old = Booking(amount=1)
            new = Booking()
            session.add(old)
            with suppress(KeyError):
                ledger.outbox.run_once("book", book, session, old, new, session=session)
            assert (old.amount, new in session, seen) == (1, False, [])
            session.commit()

    outcome(flows, pay)
    assert ledger.admin.execute("SELECT amount FROM bookings").fetchall() == [(1,)]


def test_a_saved_object_is_known_by_its_key(flows, ledger, server):
    install(flows.app, allow="run-once-repeated")

    def double(booking):
        booking.amount *= 2

    def transact(number):
        with closing(connect("session", server.url)) as session, session.begin():
            ledger.outbox.run_once("double", double, session.get(Booking, number), session=session)
        flows.do(number)

    ledger.admin.execute("INSERT INTO bookings VALUES (1, 1), (2, 1)")
    with pytest.raises(InvalidInputError, match="its own name"):
        outcome(flows, lambda _: [transact(number) for number in (1, 1, 2)])
    assert flows.ran("value") == [1, 1]


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_a_function_that_ends_the_transaction_stores_no_result(flows, ledger, connection, end):
    def pay(_task):
        with pytest.raises(InvalidInputError, match="must not commit"):
            ledger.outbox.run_once("book", getattr(connection, end), session=connection)
        connection.commit()

    outcome(flows, pay)
    assert ledger.results() == ([None] if end == "commit" else [])


@pytest.mark.parametrize("scan", ["enable_seqscan", "enable_indexscan"])
def test_serializable_transactions_of_different_tasks_do_not_conflict(flows, ledger, server, scan):
    sessions = []

    def pay(task):
        session = stack.enter_context(closing(psycopg.connect(server.url, options=f"-c {scan}=off")))
        session.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        ledger.outbox.run_once("read", int, session=session)
        if not task.request.retries:
            session.commit()
            task.retry(countdown=0)
        ledger.outbox.run_once("written", int, session=session)
        sessions.append(session)

    task = flows.flow(pay)
    with ExitStack() as stack:
        for _ in range(3):
            task.delay()
        flows.work()
        assert ledger.admin.execute("SELECT FROM pg_locks WHERE mode = 'SIReadLock'").rowcount == 0
        for session in sessions:
            session.commit()
    assert len(ledger.results()) == 6


def test_a_write_sends_two_statements_in_a_savepoint_and_a_read_three(flows, ledger, connection):
    install(flows.app, allow="run-once-repeated")

    def pay(_task):
        ledger.outbox.run_once("first", int, session=connection)
        with mock.patch.object(Caller, "run", autospec=True, side_effect=Caller.run) as run:
            ledger.book_once()
            ledger.book_once()
        return [call.args[1].split()[0] for call in run.call_args_list]

    assert outcome(flows, pay) == [
        "SAVEPOINT",
        "INSERT",
        "INSERT",
        "RELEASE",
        "SAVEPOINT",
        "INSERT",
        "SELECT",
        "INSERT",
        "RELEASE",
    ]


def book_or_refuse(session, number):
    session.add(Booking(id=number))
    if number == 3:
        session.flush()
    if number in {2, 3}:
        raise TimeoutError


def booked(ledger):
    return [number for (number,) in ledger.admin.execute("SELECT id FROM bookings ORDER BY id")]


@pytest.mark.parametrize("given", ["connection", "driver"])
@pytest.mark.parametrize("has_binds", [False, True])
def test_a_sessions_objects_are_undone_if_its_connection_is_given(flows, ledger, server, given, has_binds):
    def pay(_task):
        engine = connect("session", server.url).bind
        with orm.Session(binds={Base: engine}) if has_binds else orm.Session(engine) as session, session.begin():
            seen = hooks_of(session)
            connection = session.connection({"mapper": Booking})
            within = connection if given == "connection" else connection.connection.driver_connection
            session.add(Booking(id=1))
            for number in (2, 3, 4):
                with suppress(TimeoutError):
                    ledger.outbox.run_once("book", book_or_refuse, session, number, session=within)
            return list(seen)

    assert (outcome(flows, pay), booked(ledger)) == ([], [1, 4])


def test_the_objects_of_a_session_that_is_bound_to_the_connection_are_undone(flows, ledger, server):
    def pay(_task):
        with connect("connection", server.url) as connection, connection.begin(), orm.Session(connection) as session:
            for number in (2, 3, 4):
                with suppress(TimeoutError):
                    ledger.outbox.run_once("book", book_or_refuse, session, number, session=connection)
            session.commit()

    outcome(flows, pay)
    assert booked(ledger) == [4]


@pytest.mark.parametrize("kind", ["session+psycopg", "session+asyncpg"])
def test_an_asynchronous_sessions_objects_are_undone_if_its_connection_is_given(flows, ledger, server, kind):
    @flows.app.task(shared=False)
    async def pay():
        async with async_sessions.opened(kind, server.url) as session:
            connection = await session.connection()
            session.add(Booking(id=1))
            for number in (2, 3, 4):
                with suppress(TimeoutError):
                    await ledger.outbox.arun_once("book", session.run_sync, book_or_refuse, number, session=connection)
            await session.commit()

    result = pay.delay()
    flows.work()
    assert (flows.result(result), booked(ledger)) == (None, [1, 4])
