"""SQL calls and direct calls are one sequence."""

import time
from contextlib import closing, contextmanager, suppress
from unittest.mock import patch

import psycopg
import pytest
from celery import Celery

from outbox_core import DurableTask, InvalidInputError, OutboxWarning, StepTimeoutError, install
from outbox_core.events.store.log import MongoEventLog
from outbox_core.settings import Settings
from outbox_core.tasks.sql.rows import texts_about
from tests.acceptance.stack import refusing_port
from tests.harness.workers import report
from tests.tasks.flows import Flows
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T15")

WITHOUT_INDEX = "DROP FUNCTION outbox.has_call, outbox.call_keys CASCADE"


@pytest.mark.parametrize("schema", ["SELECT", WITHOUT_INDEX])
@pytest.mark.parametrize("key", ["order 17", 'a "quoted" \\ é'])
def test_a_direct_call_follows_a_committed_one_with_its_ordering_key(flows, connection, admin, key, schema):
    admin.execute(schema)
    with connection.transaction():
        flows.value.apply_async(("created",), ordering_key=key, session=connection)
    flows.value.apply_async(("paid",), ordering_key=key)
    flows.value.apply_async(("other",), ordering_key="other")
    Flows.work(flows)
    flows.work()
    assert flows.ran("value") == ["other", "created", "paid"]


def test_a_direct_debounced_call_is_newer_than_a_committed_one(flows, connection):
    reindex = flows._task("reindex", flows._value, debounce=0.01, unique_key="all")
    with connection.transaction():
        reindex.apply_async(("old",), session=connection)
    reindex.apply_async(("new",), debounce=0)
    flows.work()
    assert flows.ran("value") == ["new"]


def sender(app, postgres_url):
    settings = app.outbox.settings
    other = Celery("other", broker="memory://", task_cls=DurableTask, set_as_current=False)
    install(other, Settings(mongo_url=settings.mongo_url, mongo_db=settings.mongo_db, postgres_url=postgres_url))
    return Flows(other)


def test_a_role_that_may_only_insert_keeps_the_order(flows, connection, admin, server):
    with suppress(psycopg.errors.DuplicateObject):
        admin.execute("CREATE ROLE inserting LOGIN")
    admin.execute("GRANT USAGE ON SCHEMA outbox TO inserting; GRANT INSERT ON outbox.calls TO inserting")
    with connection.transaction():
        flows.value.apply_async(("created",), ordering_key="k", session=connection)
    assert "//postgres@" in server.url
    other = sender(flows.app, server.url.replace("//postgres@", "//inserting@"))
    with closing(other.app.outbox):
        other.value.apply_async(("paid",), ordering_key="k")
    flows.work()
    assert flows.ran("value") == ["created", "paid"]


def test_a_direct_call_by_name_follows_a_committed_one(flows, connection):
    flows._task("book", flows._value, ordering_key=lambda _what: "account")
    other = sender(flows.app, flows.app.outbox.settings.postgres_url).app
    with closing(other.outbox):
        with connection.transaction():
            other.send_task("book", ("created",), session=connection)
        other.send_task("book", ("paid",), durable=True)
    Flows.work(flows)
    flows.work()
    assert flows.ran("value") == ["created", "paid"]


def test_a_call_by_name_to_a_task_without_keys_does_not_ask_postgres(flows):
    flows.app.outbox.store.workers.record(report(tasks=("remote",)))
    with refusing_port() as port:
        other = sender(flows.app, f"postgresql://127.0.0.1:{port}/shop").app
        with closing(other.outbox):
            result = other.send_task("remote", durable=True)
    assert flows.row(result)["state"] == "pending"


@contextmanager
def cut_off(flows):
    """Yield the tasks of a sender that cannot reach PostgreSQL."""
    with refusing_port() as port:
        other = sender(flows.app, f"postgresql://127.0.0.1:{port}/shop")
        with closing(other.app.outbox):
            yield other


def test_relay_not_checked_passes_while_postgres_answers(flows):
    flows.app.outbox.publish("order.paid", event_id="paid")
    assert list(flows.app.outbox.tenant("default").part(MongoEventLog).find(["paid"])) == ["paid"]


def test_relay_not_checked_fires_without_postgres_and_the_event_is_stored(flows):
    with cut_off(flows) as other, pytest.warns(OutboxWarning, match="relay-not-checked"):
        other.app.outbox.publish("order.paid", event_id="paid")
    assert list(flows.app.outbox.tenant("default").part(MongoEventLog).find(["paid"])) == ["paid"]


def test_a_call_in_an_outage_waits_for_the_relay_and_keeps_its_place(flows, connection):
    def commit(*values):
        with connection.transaction():
            for value in values:
                flows.value.apply_async((value,), ordering_key="k", session=connection)

    commit(0, 1)
    with cut_off(flows) as other:
        waiting = other.value.apply_async((2,), ordering_key="k")
        other.value.apply_async((3,), ordering_key="k")
        other.value.delay("without a key")
        other.work()  # Its worker cannot reach PostgreSQL either.
        assert other.ran("value") == ["without a key"]
        time.sleep(0.1)
        commit(4)
        time.sleep(0.1)
        other.value.apply_async((5,), ordering_key="k")
    flows.value.apply_async((6,), ordering_key="k")
    flows.value.apply_async(("other tenant",), ordering_key="k", tenant="acme")
    Flows.work(flows)  # PostgreSQL is back, but nothing has been relayed.
    assert flows.ran("value") == []
    assert "PostgreSQL" in str(flows.app.outbox.explain("default", effect=flows.effect_id(waiting.id)))
    wait_until(lambda: flows.work() or len(flows.ran("value")) == 7)
    assert flows.ran("value") == list(range(7))


def test_later_rows_of_a_key_do_not_hold_back_a_call_from_an_outage(flows, connection):
    with cut_off(flows) as other:
        other.value.apply_async(("first",), ordering_key="k")
    time.sleep(0.1)
    with connection.transaction():
        flows.value.apply_async(("later",), ordering_key="k", session=connection)
    Flows.work(flows)
    assert flows.ran("value") == ["first"]


@pytest.mark.parametrize("by_name", ["committed", "direct", "both"])
def test_a_call_in_an_outage_follows_a_committed_one_if_either_is_called_by_name(flows, connection, by_name):
    book = flows._task("book", flows._value, ordering_key=lambda _what: "account")
    web = sender(flows.app, flows.app.outbox.settings.postgres_url).app
    with closing(web.outbox), connection.transaction():
        (flows.app if by_name == "direct" else web).send_task(book.name, ("created",), session=connection)
    with cut_off(flows) as other:
        if by_name == "committed":
            other._task("book", other._value, ordering_key=lambda _what: "account")
        other.app.send_task(book.name, ("paid",), durable=True)
    Flows.work(flows)
    wait_until(lambda: flows.work() or len(flows.ran("value")) == 2)
    assert flows.ran("value") == ["created", "paid"]


@pytest.mark.parametrize("way", ["transaction", "chain"])
def test_a_call_in_a_mongodb_transaction_follows_a_committed_one(flows, connection, way):
    with connection.transaction():
        flows.value.apply_async(("created",), ordering_key="k", session=connection)
    paid = flows.value.si("paid").set(ordering_key="k")
    if way == "chain":
        (flows.value.si("first") | paid).delay()
    else:
        client = flows.app.outbox.store.database.client
        with client.start_session() as session, session.start_transaction():
            paid.apply_async(session=session)
    Flows.work(flows)
    wait_until(lambda: flows.work() or "paid" in flows.ran("value"))
    assert flows.ran("value")[-2:] == ["created", "paid"]


@pytest.mark.parametrize("has_run", [False, True])
def test_a_debounced_call_in_an_outage_is_newer_than_a_committed_one(flows, connection, has_run):
    options = {"debounce": 0, "unique_key": "all"}
    with connection.transaction():
        flows.value.apply_async(("old",), session=connection, **options)
    time.sleep(0.05)
    with cut_off(flows) as other:
        other.value.apply_async(("new",), **options)
    if has_run:
        Flows.work(flows)
    flows.work()
    assert flows.ran("value") == ["new"] * (1 + has_run)


def test_a_signal_to_an_entity_in_an_outage_follows_a_committed_one(flows, connection):
    def cart(self):
        for _ in range(2):
            self.step.run("add", flows.do, self.step.receive("next", "add", timeout=600).value)

    options = {"unique_key": "ann", "unique_until": "finished"}
    task = flows.flow(cart, **options)
    with connection.transaction():
        flows.app.outbox.signal(task.s(), "add", "tea", session=connection)
    with cut_off(flows) as other:
        other.app.outbox.signal(other.flow(cart, **options).s(), "add", "jam")
    Flows.work(flows)
    wait_until(lambda: flows.work() or len(flows.ran("value")) == 2)
    assert flows.ran("value") == ["tea", "jam"]


def test_a_signal_that_waits_for_the_relay_is_in_time(flows, connection):
    def approve(self):
        with suppress(StepTimeoutError):
            return flows.do(self.step.wait_for("approved", timeout=3))

    result = flows.flow(approve).delay()
    flows.work()
    with connection.transaction():
        flows.app.outbox.signal(result.id, "approved", "yes", session=connection)
    time.sleep(3)
    Flows.work(flows)
    flows.work()
    assert flows.ran("value") == ["yes"]


def test_only_a_revocation_after_the_call_applies_to_it(flows, connection):
    flows.app.outbox.revoke("before")
    time.sleep(0.2)
    with connection.transaction():
        for task_id in ("before", "after"):
            flows.value.apply_async((task_id,), task_id=task_id, session=connection)
    flows.app.outbox.revoke("after")
    flows.work()
    assert flows.ran("value") == ["before"]


def test_waiting_for_an_uncommitted_call_raises_and_for_a_committed_one_does_not(flows, connection):
    with connection.transaction():
        result = flows.value.apply_async((1,), session=connection)
        with pytest.raises(InvalidInputError, match="before the transaction that called it commits"):
            result.get(5)
    assert result.get(5, interval=0.01, on_interval=flows.work) == 1


def test_a_lookup_reads_only_its_own_rows(flows, connection, admin):
    with connection.transaction():
        for number in range(300):
            flows.value.apply_async((number,), task_id=f"t{number}", session=connection)
    read = "SELECT seq_tup_read, idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'calls'"
    lookup = "SELECT outbox.has_call(ARRAY(SELECT hashtextextended(one, 0) FROM unnest(%s::text[]) one))"
    admin.execute("ANALYZE outbox.calls")
    with admin.transaction():
        before = sum(admin.execute(read).fetchone())
        asked = [("t299", None), ("t299", "default"), ("t299", "other"), ("missing", None)]
        found = [admin.execute(lookup, [texts_about(*one)]).fetchone()[0] for one in asked]
        assert (found, sum(admin.execute(read).fetchone()) - before) == ([True, True, False, False], 2)


def test_a_direct_signal_looks_for_its_call_and_for_earlier_signals_in_one_query(flows):
    def order(self):
        return self.step.receive("payment", "paid").value

    started = flows.flow(order).delay()
    flows.work()
    outbox = flows.app.outbox
    with patch.object(outbox, "_rows_wait", wraps=outbox._rows_wait) as lookup:
        outbox.signal(started.id, "paid", 17)
    flows.work()
    assert (lookup.call_count, started.get(5)) == (1, 17)


def test_signals_to_an_entity_follow_one_that_waits_for_the_relay_and_hold_back_its_timeout(flows, connection):
    def cart(self):
        while signal := self.step.receive("next", "add", timeout=0):
            self.step.run("add", flows.do, signal.value)

    task = flows.flow(cart, unique_key="ann", unique_until="finished")
    started = task.delay()
    with connection.transaction():
        flows.app.outbox.signal(task.s(), "add", "tea", session=connection)
    flows.app.outbox.signal(task.s(), "add", "jam")
    Flows.work(flows)
    wait_until(lambda: flows.work() or started.ready())
    assert flows.ran("value") == ["tea", "jam"]
    assert len(list(flows.app.outbox.find_tasks(name=task.name))) == 1
