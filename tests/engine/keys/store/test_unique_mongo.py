"""Merging never delays or loses a call, and its cost does not grow."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from outbox_core.errors import ContentionError
from outbox_core.events.transaction import OutboxTransaction
from tests.stores.profiling import profiled
from tests.tasks.flows import Flows

pytestmark = pytest.mark.promise("T14")


@pytest.mark.parametrize("batched", [False, True])
def test_a_call_for_now_does_not_wait_for_a_scheduled_one(flows, batched):
    sync = flows._task("sync", flows._value, unique_key="k")
    sync.apply_async((1,), countdown=86_400)
    with flows.app.outbox.batch():
        for _ in range(1 + batched):
            sync.delay(2)
    flows.work()
    assert (flows.ran("value"), flows.unfinished()) == ([1], {})


def test_a_tasks_call_to_itself_is_a_new_task(flows):
    def crawl(self, page):
        flows.do(page)
        if page < 2:
            self.delay(page + 1)

    flows.flow(crawl, unique_key="site", unique_until="finished").delay(0)
    flows.work()
    assert flows.ran("value") == [0, 1, 2]


def test_the_retry_of_a_debounced_task_has_the_newest_arguments(timed, kit):
    reindex = timed._task(
        "reindex", timed._value, debounce=1, unique_key="all", autoretry_for=(OSError,), default_retry_delay=60
    )
    timed.broken.add("old")
    reindex.delay("old")
    kit.run_for(2)
    timed.broken.clear()
    reindex.delay("new")
    kit.run_to_the_end()
    assert timed.ran("value") == ["new", "new"]


@pytest.mark.parametrize("third", ["revoked", "scheduled"])
def test_a_debounced_retry_passes_over_a_call_that_will_not_run_now(timed, kit, third):
    reindex = timed._task(
        "reindex", timed._value, debounce=1, unique_key="all", autoretry_for=(OSError,), default_retry_delay=60
    )
    timed.broken.add(1)
    for version in (1, 2):
        reindex.delay(version)
        kit.run_for(2)
    result = reindex.apply_async((3,), countdown=86_400 * (third == "scheduled"))
    if third == "revoked":
        timed.app.outbox.revoke(result.id)
    kit.run_for("1h")
    assert timed.ran("value") == [2, 2]


def test_a_debounced_task_keeps_the_arguments_that_it_passes_to_retry(timed, kit):
    def export(self, job):
        if timed.do(job) == "start":
            raise self.retry(args=("collect",), countdown=60)

    task = timed.flow(export, debounce=1, unique_key="all")
    for job in ("start", "newer"):
        task.delay(job)
        kit.run_for(2)
    kit.run_to_the_end()
    assert timed.ran("value") == ["start", "newer", "collect"]


@pytest.mark.parametrize(("fails", "written"), [(True, ["new"]), (False, ["old", "new"])])
def test_a_newer_debounced_call_supersedes_a_retry_with_steps_but_not_a_sleep(timed, kit, fails, written):
    def save(self, version):
        self.step.sleep("load", 0 if fails else 60)
        self.step.run("write", timed.do, version)

    task = timed.flow(save, debounce=1, unique_key="all", autoretry_for=(OSError,), default_retry_delay=60)
    timed.broken.update(["old"] * fails)
    task.delay("old")
    kit.run_for(2)
    timed.broken.clear()
    task.delay("new")
    kit.run_to_the_end()
    assert (timed.ran("value"), timed.unfinished()) == (written, {})


def test_senders_on_one_debounced_key_need_no_transaction(app, monkeypatch):
    flows = Flows(app)
    reindex = flows._task("reindex", flows._value, debounce=60, unique_key="all")
    first = reindex.delay(0)
    monkeypatch.delattr(OutboxTransaction, "commit")
    with ThreadPoolExecutor(8) as pool:
        assert {result.id for result in pool.map(reindex.delay, range(80))} == {first.id}
    assert flows.row(first)["merged_calls"] == 80


def test_a_sender_that_loses_the_race_for_the_first_task_needs_no_further_transaction(app, monkeypatch):
    flows = Flows(app)
    reindex = flows._task("reindex", flows._value, debounce=60, unique_key="all")
    effects = type(app.outbox.store.writer(["default"]))
    enqueue = effects.enqueue
    first = []

    def conflict(*_):
        monkeypatch.setattr(effects, "enqueue", enqueue)
        with ThreadPoolExecutor(1) as pool:
            first.append(pool.submit(reindex.delay, 1).result())
        monkeypatch.setattr(effects, "enqueue", None)
        raise ContentionError("another transaction has written the key")

    monkeypatch.setattr(effects, "enqueue", conflict)
    assert reindex.delay(2).id == first[0].id
    assert flows.row(first[0])["merged_calls"] == 1


@pytest.mark.parametrize("until", ["started", "finished"])
def test_a_call_does_not_read_its_keys_other_tasks(app, mongo_harness, until):
    flows = Flows(app)
    sync = flows._task("sync", flows._value, unique_key="k", autoretry_for=(OSError,), default_retry_delay=3_600)
    flows.broken.add("down")
    for _ in range(12):
        sync.delay("down")
        flows.work()
    found = []
    with profiled(mongo_harness.database, found):
        sync.apply_async(("down",), unique_until=until)
    assert max(operation.get("docsExamined", 0) for operation in found) == 2  # The key and its newest task.
