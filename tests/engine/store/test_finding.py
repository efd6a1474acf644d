"""A worker's polls read a few index keys for each tenant, whatever the size of the backlog and the history."""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import pytest

from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.pauses.scopes import Unrunnable
from outbox_core.engine.store.finding import WorkFinder
from outbox_core.subscriptions.store.group import MongoGroup
from tests.simulation.play import append
from tests.stores.profiling import profiled

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.harness.on_mongo import MongoHarness

pytestmark = pytest.mark.promise("E16")

_T = TypeVar("_T")

HORIZON = timedelta(seconds=1)
HOUR = timedelta(hours=1)
TENANTS = ("t0", "t1", "t2")
QUEUES = ("", "mail", "video")
EACH = 200
FEW_KEYS = 120
"""Fewer than the rows of any one tenant, queue and state."""


def insert(
    harness: MongoHarness, tenant: str, queue: str, state: str, due_in: timedelta, *, count: int = EACH, **fields: Any
) -> None:
    """Store rows with distinct due times that start at `due_in`."""
    due = harness.now() + due_in
    shared = {"tenant_id": tenant, "state": state, **({"queue": queue} if queue else {}), **fields}
    rows = [{**shared, "not_before": due + timedelta(milliseconds=number)} for number in range(count)]
    harness.database["trigger_effects"].insert_many(rows, ordered=False)


@pytest.fixture
def finder(mongo_harness: MongoHarness) -> WorkFinder:
    """Each tenant has, in each queue, a backlog, delayed and running effects, and a history."""
    for tenant in TENANTS:
        for queue in QUEUES:
            for state, due_in in (("pending", -HOUR), ("pending", HOUR), ("claimed", HOUR), ("done", -HOUR)):
                insert(mongo_harness, tenant, queue, state, due_in)
    insert(mongo_harness, "delayed", "", "pending", HOUR)
    insert(mongo_harness, "finished", "retired", "done", -HOUR)
    return WorkFinder(mongo_harness.database, timedelta(seconds=10))


def cheaply(harness: MongoHarness, call: Callable[[], _T], commands: int = 1) -> _T:
    found: list[dict[str, Any]] = []
    with profiled(harness.database, found):
        result = call()
    reads = [one for one in found if one["ns"].endswith(".trigger_effects")]
    plans = [(one["planSummary"], one["keysExamined"], one["docsExamined"]) for one in reads]
    assert len(plans) == commands
    assert sum(keys for _, keys, _ in plans) <= FEW_KEYS, plans
    assert sum(documents for _, _, documents in plans) <= 2 * len(TENANTS), plans
    return result


@pytest.mark.parametrize("queue", ["", "mail"])
def test_due_tenants_are_found_without_reading_their_backlog(mongo_harness, finder, queue):
    insert(mongo_harness, "t1", queue, "pending", -HOUR, rank=-5)
    insert(mongo_harness, "t2", queue, "pending", HOUR, rank=-5)
    polled = cheaply(mongo_harness, lambda: finder.polling.poll([queue], HORIZON, HORIZON))
    due = cheaply(mongo_harness, lambda: finder.polling.poll_rest(polled, [queue], HORIZON), commands=2)
    assert sorted(one.tenant_id for one in due) == list(TENANTS)
    assert all(one.queue == queue and one.delay_s <= 0 for one in due)


def test_a_backlog_hides_no_other_queue(mongo_harness, finder):
    for queue in ("#limit:a", "#limit:b", "mail#limit:a"):
        insert(mongo_harness, "limited", queue, "pending", -HOUR)
    insert(mongo_harness, "few", "#limit:c", "pending", -HOUR, count=1)
    insert(mongo_harness, "few", "zip.*", "pending", -HOUR, count=1)
    queues = ["", "mail", "zip.*"]
    polled = finder.polling.poll(queues, HORIZON, HORIZON)
    found = {(one.queue, one.tenant_id) for one in finder.polling.poll_rest(polled, queues, HORIZON)}
    backlogs = {(queue, tenant) for queue in ("", "mail") for tenant in TENANTS}
    limited = {("#limit:a", "limited"), ("#limit:b", "limited"), ("mail#limit:a", "limited")}
    assert found == backlogs | limited | {("#limit:c", "few"), ("zip.*", "few")}


def test_delayed_effects_of_many_tenants_and_queues_are_polled_and_swept_without_reading_them(mongo_harness):
    finder = WorkFinder(mongo_harness.database, timedelta(seconds=10))
    queues = [f"later{number}" for number in range(20)]
    due = mongo_harness.now() + HOUR
    rows = [
        {"tenant_id": f"t{n}", "queue": queues[n % 20], "state": "pending", "not_before": due} for n in range(1_000)
    ]
    mongo_harness.database["trigger_effects"].insert_many(rows)
    polled = cheaply(mongo_harness, lambda: finder.polling.poll(queues, HORIZON, HORIZON))
    assert (polled.waiting, polled.cut_at) == ([], None)
    assert cheaply(mongo_harness, lambda: mongo_harness.store.maintenance.due_queues(with_default=True)) == {}


def test_a_damaged_due_time_does_not_stop_a_poll(mongo_harness):
    insert(mongo_harness, "intact", "", "pending", -HOUR, count=1)
    damaged = {"tenant_id": "damaged", "state": "pending", "not_before": [mongo_harness.now() - HOUR]}
    mongo_harness.database["trigger_effects"].insert_one(damaged)
    polled = WorkFinder(mongo_harness.database, timedelta(seconds=10)).polling.poll([""], HORIZON, HORIZON)
    assert [one.tenant_id for one in polled.waiting] == ["intact"]


def test_queues_are_listed_without_reading_their_effects(mongo_harness, finder):
    assert sorted(cheaply(mongo_harness, finder.queues)) == ["mail", "video"]


@pytest.mark.usefixtures("finder")
def test_expired_leases_are_found_without_reading_the_backlog_or_live_leases(mongo_harness):
    overdue = partial(mongo_harness.store.maintenance.leases.overdue, HORIZON)
    assert cheaply(mongo_harness, overdue) == []
    insert(mongo_harness, "t1", "mail", "claimed", -HOUR, count=1, _id="t1|#task|t")
    assert [lease.tenant_id for lease in cheaply(mongo_harness, overdue)] == ["t1"]


@pytest.mark.parametrize("queue", ["", "mail"])
def test_without_a_backlog_one_command_reports_each_tenants_due_times(mongo_harness, queue):
    insert(mongo_harness, "soon", queue, "pending", HOUR / 4, count=2)
    insert(mongo_harness, "urgent", queue, "pending", HOUR / 4, count=2, rank=-5)
    insert(mongo_harness, "urgent", queue, "pending", -HOUR, count=2)
    insert(mongo_harness, "later", queue, "pending", HOUR, count=2)
    insert(mongo_harness, "elsewhere", "video", "pending", -HOUR, count=2)
    finder = WorkFinder(mongo_harness.database, timedelta(seconds=10))
    polled = cheaply(mongo_harness, lambda: finder.polling.poll([queue], HOUR / 2, HORIZON))
    quarters = [(one.tenant_id, round(one.delay_s / (HOUR / 4).total_seconds())) for one in polled.waiting]
    assert list(dict.fromkeys(quarters)) == [("urgent", -4), ("soon", 1), ("urgent", 1)]


def test_a_groups_events_are_read_by_id(mongo_harness):
    tenants, found = ["a", "b", "c"], []
    for tenant in tenants:
        append(mongo_harness.store.tenant(tenant), mongo_harness.runtime(), *(f"e{n}" for n in range(200)))
    with profiled(mongo_harness.database, found):
        read = (
            mongo_harness.store.group(tenants)
            .part(MongoGroup)
            .launches({tenant: ["e7", "e99"] for tenant in tenants}, {})
        )
    assert [len(read[tenant].events) for tenant in tenants] == [2, 2, 2]
    assert 0 < max(one.get("keysExamined", 0) for one in found) < 20


def test_a_claim_skips_a_long_backlog_without_reading_all_of_it(mongo_harness):
    effects, found = mongo_harness.acme.effects, []
    insert(mongo_harness, "acme", "", "pending", -HOUR, count=8_000, kind="task", bot_id="gone", rank=0)
    effects.enqueue([NewTask(tenant_id="acme", task_id="live", bot_id="live", message="{}")])
    with profiled(mongo_harness.database, found):
        claim = effects.claim_due(2, worker="worker", lease=HOUR, skipped=[Unrunnable("", "gone")])
    assert [effect.event_id for effect in claim.effects] == ["live"]
    assert sum(one.get("docsExamined", 0) for one in found) < 4_100
