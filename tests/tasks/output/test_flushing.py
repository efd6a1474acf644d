"""Output is stored once and in order, although inserts fail and runs lose their claims."""

import threading
import time

import pytest

from outbox_core import AccessDeniedError, TransientError
from outbox_core.schema.steps import MongoSchema
from outbox_core.tasks.output.store.pages import MongoOutput
from tests.tasks.output.reading import pages, shown, values
from tests.tasks.output.writing import claimed, write
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T35")


def intercept(app, monkeypatch, insert):
    """Replace the store's insert by a function that also gets the original."""
    store = app.outbox.store.part(MongoOutput)
    original = store.insert
    monkeypatch.setattr(store, "insert", lambda given: insert(original, given))


def stored(app, result, **options):
    return [item.value for item in app.outbox.output_page(result.id, **options).items]


@pytest.mark.parametrize("is_stored", [False, True])
def test_an_insert_whose_response_is_lost_repeats_no_item(app, flows, say, monkeypatch, is_stored):
    failures = [TransientError("lost")] * 2

    def insert(original, given):
        if not failures:
            return original(given)
        if is_stored:
            original(given)
        raise failures.pop()

    intercept(app, monkeypatch, insert)
    result = say.delay(*range(700))
    flows.work()
    assert values(app, result) == list(range(700))


@pytest.mark.usefixtures("flows")
@pytest.mark.parametrize("has_written", [False, True])
def test_an_old_claim_adds_nothing_after_the_new_one(app, say, has_written):
    result = say.delay()
    old = claimed(app, result)
    if has_written:
        write(app, old, 1)
    new = claimed(app, result)
    write(app, new, 2)
    write(app, old, 3)
    write(app, new, 4)
    write(app, old, 5)
    assert stored(app, result) == ([1, 2, 4] if has_written else [2, 4])


@pytest.mark.usefixtures("flows")
def test_runs_share_an_insert_and_writing_does_not_wait_for_it(app, say, monkeypatch):
    sizes = []
    may_answer = threading.Event()

    def insert(original, given):
        sizes.append(len(given))
        may_answer.wait(10)
        return original(given)

    intercept(app, monkeypatch, insert)
    buffers = [claimed(app, say.delay()) for _ in range(20)]
    write(app, buffers[0], 0, waits=False)
    wait_until(lambda: sizes)
    for buffer in buffers[1:] * 3:
        write(app, buffer, 0, waits=False)
    may_answer.set()
    wait_until(lambda: pages(app).count_documents({}) == 20)
    assert sizes == [1, 19]


@pytest.mark.usefixtures("flows")
def test_a_tenant_whose_inserts_fail_does_not_stop_another(app, say, monkeypatch):
    down = {"acme"}

    def insert(original, given):
        if any(page.start.key.split("|")[0] in down for page in given):
            raise TransientError("its shard is down")
        return original(given)

    intercept(app, monkeypatch, insert)
    results = {tenant: say.apply_async(tenant=tenant) for tenant in ("acme", "globex")}
    buffers = {tenant: claimed(app, result, tenant) for tenant, result in results.items()}
    write(app, buffers["acme"], 1, waits=False)
    write(app, buffers["globex"], 2)
    assert (stored(app, results["acme"]), stored(app, results["globex"])) == ([], [2])
    down.clear()
    write(app, buffers["acme"], 3)
    assert stored(app, results["acme"]) == [1, 3]


@pytest.mark.usefixtures("flows")
def test_a_page_that_always_fails_holds_only_its_own_run(app, say, monkeypatch):
    bad, good = say.delay(), say.delay()
    refused = {bad.id}

    def insert(original, given):
        others = [page for page in given if page.task_id not in refused]
        if others == given:
            return original(given)
        if others:
            original(others)
        raise TransientError("an unknown write error")

    intercept(app, monkeypatch, insert)
    held, other = claimed(app, bad), claimed(app, good)
    try:
        held.retry_at = other.retry_at = time.monotonic() + 0.2  # They share an insert.
        write(app, held, 1, waits=False)
        write(app, other, 2, waits=False)
        wait_until(lambda: other.has_handled(1))
        assert (stored(app, bad), stored(app, good)) == ([], [2])
    finally:
        refused.clear()
    write(app, held, 3)
    assert stored(app, bad) == [1, 3]


@pytest.mark.parametrize(("lasting_s", "alarms"), [(60, []), (0.01, [("failing_write", "output")])])
def test_a_lasting_failure_raises_an_alarm(app, flows, say, monkeypatch, lasting_s, alarms):
    failures = [TransientError("its shard is down")] * 2

    def insert(original, given):
        if failures:
            raise failures.pop()
        return original(given)

    raised = []
    monkeypatch.setattr("outbox_core.tasks.output.buffers.LASTING_FAILURE_S", lasting_s)
    monkeypatch.setattr(app.outbox.runtime.meters, "alarm", lambda alarm, subject, _: raised.append((alarm, subject)))
    intercept(app, monkeypatch, insert)
    result = say.delay("kept")
    flows.work()
    assert (raised, values(app, result)) == (alarms, ["kept"])


def test_a_role_without_the_privilege_fails_only_the_tasks_that_write(app, flows, say, monkeypatch):
    def insert(_original, _given):
        raise AccessDeniedError("MongoDB did not authorize insert on task_output")

    intercept(app, monkeypatch, insert)
    writing, silent = say.delay("lost"), say.delay()
    flows.work()
    assert "did not authorize" in app.outbox.task(writing.id).task.error
    assert silent.successful()


def test_output_works_before_its_schema_step(app, work, say):
    pages(app).drop()
    result = say.delay("early")
    work()
    assert app.outbox.store.part(MongoOutput).sweep(10) == 0
    app.outbox.store.part(MongoSchema).ensure_schema()
    assert "check" in pages(app).index_information()
    assert values(app, result) == ["early"]


@pytest.mark.parametrize("starts_durable", [False, True])
def test_the_stream_continues_after_an_ordinary_task_in_a_replacement(app, flows, say, starts_durable):
    @app.task(name="shop.agent", bind=True)
    def agent(self):
        self.output.write("before")
        rest = flows.plain.si(1) | say.si("after")
        raise self.replace(say.si() | rest if starts_durable else rest)

    result = agent.delay()
    while app.outbox.run_slice("default").claimed:
        pass
    assert not app.outbox.output_page(result.id).has_ended
    flows.work()
    assert shown(app, result) == ["before", "after"]
