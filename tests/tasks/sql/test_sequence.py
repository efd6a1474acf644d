"""SQL calls and direct calls are one sequence."""

import time
from contextlib import closing, suppress

import psycopg
import pytest
from celery import Celery

from outbox_core import DurableTask, InvalidInputError, OutboxWarning, StepTimeoutError, install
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


def test_relay_not_checked_passes_while_postgres_answers(flows):
    flows.value.apply_async(("paid",), ordering_key="k")
    Flows.work(flows)
    assert flows.ran("value") == ["paid"]


def test_relay_not_checked_fires_without_postgres_and_the_call_succeeds(flows):
    with refusing_port() as port:
        other = sender(flows.app, f"postgresql://127.0.0.1:{port}/shop")
        with closing(other.app.outbox), pytest.warns(OutboxWarning, match="relay-not-checked"):
            other.value.apply_async(("paid",), ordering_key="k")
    flows.work()
    assert flows.ran("value") == ["paid"]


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
