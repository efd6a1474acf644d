"""Operators' changes, pauses, erasure, restores and clock steps strand no parked call, and exceed no limit."""

from datetime import timedelta

import pytest

from outbox_core import Limit
from outbox_core.engine.limits.claiming.upkeep import sweep_limits
from outbox_core.engine.limits.limiters import Ticket
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import Unrunnable
from outbox_core.operations.health.store.deployment import MongoRestore
from outbox_core.operations.restore import declare_restore
from outbox_core.operations.tasks.pausing import task_scope
from outbox_core.operations.tasks.sweeping import sweep_tasks
from outbox_core.worker.upkeep.clock_steps import ClockSteps
from tests.harness.examples import said
from tests.operations.parking import WHO, crawler, mongo_crawler  # noqa: F401 - fixtures

# ruff: noqa: F811 - the imported fixtures

pytestmark = [pytest.mark.quick, pytest.mark.usefixtures("own_limits")]

TURN = timedelta(minutes=10, seconds=1)
HOUR = timedelta(hours=1)


def test_a_moved_call_leaves_its_line_and_still_obeys_its_key(crawler):
    crawler.define()
    (moved,) = crawler.park()
    assert crawler.change("move", moved, to="slow").settled == 1
    row = crawler.row(moved)
    assert (row["queue"], "line" in row) == ("slow#keyed:#limit:job", False)
    crawler.work()
    assert crawler.fetched == ["a"]
    crawler.after(TURN)
    assert crawler.fetched == ["a", "a"]


def test_parked_calls_are_listed_and_counted_in_their_queue(crawler):
    crawler.define()
    parked = crawler.park(count=2, queue="web")
    found = crawler.outbox.find_tasks(queue="web", state="waiting")
    assert {task.task_id for task in found} == {result.id for result in parked}
    assert {task.queue for task in found} == {"web"}
    assert list(crawler.outbox.find_tasks(queue="celery", state="waiting")) == []
    assert {row.key for row in crawler.outbox.task_summary().by_queue} == {"web"}


@pytest.mark.parametrize("stop", ["cancel", "terminate", "revoke", "deadline"])
def test_a_parked_call_ends_without_waiting_for_its_key_or_using_it(crawler, stop):
    fetch = crawler.define()
    crawler.park(count=0)
    stopped = fetch.apply_async(["a"], **({"deadline": "1m"} if stop == "deadline" else {}))
    following = fetch.delay("a")
    crawler.work()
    assert "line" in crawler.row(stopped)
    if stop == "revoke":
        stopped.revoke()
    elif stop != "deadline":
        crawler.change(stop, stopped)
    crawler.clock.advance(timedelta(minutes=2))
    sweep_tasks(crawler.outbox.store, crawler.outbox.runtime)
    crawler.work()
    assert crawler.row(stopped)["state"] in {"done", "failed"}
    assert "line" not in crawler.row(stopped)
    crawler.after(timedelta(minutes=8, seconds=1))
    assert (crawler.row(following)["outcome"], len(crawler.fetched)) == ("delivered", 2)


def test_an_expired_call_does_not_use_the_turn_of_the_next(crawler):
    fetch = crawler.define()
    crawler.park(count=0)
    expired, following = fetch.apply_async(["a"], expires=60), fetch.delay("a")
    crawler.work()
    crawler.after(TURN)
    assert (crawler.row(following)["outcome"], len(crawler.fetched)) == ("delivered", 2)
    assert crawler.row(expired)["state"] != "pending"


def test_running_a_parked_call_now_does_not_pass_its_limit(crawler):
    crawler.define()
    (parked,) = crawler.park()
    crawler.change("run", parked)
    crawler.work()
    assert crawler.fetched == ["a"]
    crawler.after(TURN)
    assert crawler.fetched == ["a", "a"]


def test_a_parked_call_keeps_its_signal_and_its_ordering_key(app, kit):
    seen = []
    limit = Limit("hosts", rate_limit="6/h", per_key=True).using(key=lambda _name: "a")

    @app.task(name="job", bind=True, limit=limit, ordering_key=lambda _name: "order")
    def job(self, name):
        seen.append((name, self.step.wait_for("go") if name == "second" else None))

    _first, second, _third = (job.delay(name) for name in ("first", "second", "third"))
    kit.drain_and_run_all()
    app.outbox.signal(second.id, "go", 7)
    kit.run_to_the_end()
    assert seen == [("first", None), ("second", 7), ("third", None)]


def test_the_parked_calls_of_a_paused_tenant_block_no_key(crawler):
    fetch = crawler.define()
    paused = crawler.park(count=12, tenant="acme")
    other = fetch.apply_async(["a"], tenant="beta")
    crawler.work()
    crawler.outbox.pause_tenant("acme", **WHO)
    crawler.after(TURN)
    assert (crawler.row(other)["state"], len(crawler.fetched)) == ("done", 2)
    crawler.outbox.resume_tasks(tenant="acme", **WHO)
    crawler.after(TURN)
    assert [crawler.row(result)["state"] for result in paused].count("done") == 1


def test_a_paused_task_leaves_its_keys_to_other_tasks_and_continues_when_resumed(app, kit):
    limit = Limit("hosts", rate_limit="6/h", per_key=True).using(key=lambda: "a")
    paused, other = (app.task(name=name, limit=limit)(lambda: None) for name in ("paused", "other"))
    for task in (paused, paused, paused, other):
        task.delay()
        kit.drain_and_run_all()
    app.outbox.pause_tasks("paused", **WHO)
    kit.run_for("11m")
    kit.assert_delivered(paused)
    kit.assert_delivered(other)
    app.outbox.resume_tasks("paused", **WHO)
    kit.run_to_the_end()
    kit.assert_delivered(paused, 3)


def test_a_worker_pauses_a_parked_backlog_in_bulk(mongo_crawler):
    mongo_crawler.define()
    parked = mongo_crawler.park(count=3)
    queue = str(StoredQueue.parse(mongo_crawler.row(parked[0])["queue"]).unparked)
    assert mongo_crawler.outbox.finder.set_aside(Unrunnable(queue, "job", task_scope("job", None, None)), 10) == 3
    rows = list(map(mongo_crawler.row, parked))
    assert {(row["state"], row["queue"], "line" in row) for row in rows} == {("paused", queue, False)}


def test_an_erased_task_has_no_key_left(crawler):
    crawler.define()
    (parked,) = crawler.park("ann@example.com")
    crawler.change("cancel", parked)
    crawler.work()
    assert crawler.outbox.find_tasks(name="job").change("erase", **WHO).settled == 2
    for name in ("trigger_effects", "limiters"):
        assert "ann@example.com" not in str(list(crawler.database[name].find({})))
    assert not crawler.row(parked).keys() & {"limits", "limit_keys", "line"}


@pytest.mark.long
def test_an_erased_tenant_leaves_nothing_in_limiters_and_the_other_calls_run(mongo_crawler, cli):
    crawler = mongo_crawler
    outbox = crawler.outbox
    plan = Limit("plan", rate_limit="1/h", per_tenant=True)
    fetch = crawler.define(plan, Limit("all", concurrency=5))
    (erased,) = crawler.park(tenant="acme")
    survivor = fetch.apply_async(["a"], tenant="beta")
    crawler.work()
    outbox.set_limit("plan", "acme", rate_limit="2/h", **WHO)
    outbox.hold_limit("plan", "1h", "acme", **WHO)
    later = outbox.store.maintenance.now() + HOUR
    shared_key = crawler.row(survivor)["line"]
    outbox.store.limiters.set_waiting({}, {shared_key: Ticket(crawler.row(erased)["_id"], *[later] * 4)})
    crawler.change("cancel", erased)
    crawler.work()
    cli("erase-tenant", "acme", "--yes", "--why", "test")
    assert "acme" not in str(list(crawler.database["limiters"].find({})))
    crawler.after(TURN)
    assert crawler.row(survivor)["outcome"] == "delivered"


@pytest.mark.long
def test_a_restored_parked_call_is_held_for_review_and_then_obeys_its_key(mongo_crawler):
    crawler = mongo_crawler
    crawler.define()
    (parked,) = crawler.park()
    outbox = crawler.outbox
    declare_restore(outbox.store, MongoRestore(crawler.database), outbox.runtime, said())
    assert (crawler.row(parked)["state"], "line" in crawler.row(parked)) == ("failed", False)
    crawler.change("retry", parked)
    crawler.work()
    assert crawler.fetched == ["a"]
    crawler.after(TURN)
    assert crawler.fetched == ["a", "a"]


@pytest.mark.long
def test_the_audit_finds_no_fault_in_parked_calls(mongo_crawler, cli):
    mongo_crawler.define()
    mongo_crawler.park(count=2)
    mongo_crawler.clock.advance(timedelta(minutes=9))
    assert cli("audit", "--json")["proven"]


@pytest.mark.parametrize("is_noticed", [True, False], ids=["seen by a worker", "found at a start"])
def test_a_parked_call_waits_no_longer_after_the_clock_has_gone_back(crawler, is_noticed):
    crawler.define()
    crawler.park()
    crawler.clock.step_server_clock_back(5 * HOUR)
    steps = ClockSteps(crawler.outbox.store, crawler.outbox.runtime)
    steps.note_polled(tick_is_ahead=is_noticed)
    steps.correct()
    crawler.work()
    assert crawler.fetched == ["a"]
    crawler.after(TURN)
    assert crawler.fetched == ["a", "a"]
    for _ in range(3):
        crawler.after(TURN)
        crawler.outbox.run_slice("default", queue="celery#parked:#keyed:#limit:job")
        crawler.outbox.store.limiters.delete_idle()
    assert [one["_id"] for one in crawler.database["limiters"].find({})] in ([], ["#limit:hosts"])


@pytest.mark.parametrize(
    ("change", "outcome"),
    [
        pytest.param({"queue": "celery#parked:#keyed:", "revoked": True}, "revoked", id="revoke"),
        pytest.param({"queue": "slow#limit:job"}, "delivered", id="move"),
        pytest.param({"queue": "celery#parked:#keyed:#large:#limit:job"}, "delivered", id="large result"),
        pytest.param({}, "delivered", id="retry after the line has ended"),
    ],
)
def test_a_call_that_release_0_6_has_changed_is_not_stranded(crawler, change, outcome):
    """That release takes the marks for a part of the queue's name, and keeps the field `line`."""
    crawler.define()
    (parked,) = crawler.park()
    store = crawler.outbox.store
    crawler.database["limiters"].delete_many({"of_queue": {"$exists": True}})
    if change:
        crawler.database["trigger_effects"].update_one({"event_id": parked.id}, {"$set": change})
    assert crawler.outbox.overview().wanted.keys() <= {"", "slow"}
    assert sum(crawler.outbox.overview().wanted.values()) == 1, "an autoscaler starts the worker that sweeps"
    sweep_limits(store, crawler.outbox.runtime, store.maintenance.due_queues())
    crawler.work()
    assert crawler.fetched == ["a"]
    crawler.after(TURN)
    assert crawler.row(parked)["outcome"] == outcome
