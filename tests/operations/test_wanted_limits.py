"""Autoscaling, metrics and alarms under several limits, keys and costs. A parked call counts once its key is due."""

from dataclasses import replace
from datetime import timedelta
from unittest import mock

import pytest

from outbox_core import Limit
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.lines import line_id
from outbox_core.engine.model.workers import limit_fields
from outbox_core.operations.health.doctor import Doctor
from outbox_core.operations.limits.store.waiting import MongoLimitedCalls
from outbox_core.operations.metrics.prometheus import exported, families
from outbox_core.operations.upkeep.ticks import dispatch_slices
from tests.harness.workers import report
from tests.operations.parking import WHO, crawler, mongo_crawler  # noqa: F401 - fixtures
from tests.stores.profiling import profiled

# ruff: noqa: F811 - the imported fixtures

pytestmark = [pytest.mark.usefixtures("own_limits"), pytest.mark.quick, pytest.mark.promise("O19")]

MINUTE = timedelta(minutes=1)


def wanted(crawler):
    return sum(crawler.outbox.overview().wanted.values())


def test_parked_calls_want_one_process_for_each_due_key(crawler):
    crawler.define()
    crawler.park("a", 5)
    crawler.clock.advance(4 * MINUTE)
    crawler.park("b", 5)
    assert wanted(crawler) == 0
    crawler.clock.advance(7 * MINUTE)
    assert wanted(crawler) == 1
    crawler.clock.advance(4 * MINUTE)
    assert wanted(crawler) == 2
    crawler.outbox.pause_tenant("default", **WHO)
    assert wanted(crawler) == 0


def test_a_changed_limit_wants_a_worker_until_one_has_read_the_lines(crawler):
    crawler.define()
    crawler.park()
    crawler.outbox.store.workers.record(report(**limit_fields(crawler.outbox.runtime.declared_quotas()), stopped=True))
    assert wanted(crawler) == 0
    crawler.outbox.set_limit("hosts", rate_limit="12/h", **WHO)
    assert wanted(crawler) == 1
    crawler.work()
    assert (wanted(crawler), crawler.fetched) == (0, ["a"])


def test_due_keys_are_capped_by_the_other_limits(crawler):
    crawler.define(Limit("all", concurrency=2))
    for host in "abcd":
        crawler.park(host)
    crawler.clock.advance(11 * MINUTE)
    assert wanted(crawler) == 2
    crawler.outbox.hold_limit("all", "1h", **WHO)
    assert wanted(crawler) == 0


def test_calls_that_are_not_parked_are_capped_by_their_keys_with_the_running_ones(crawler):
    fetch = crawler.define(concurrency=3)
    for host in "aaaaaaab":
        fetch.delay(host)
    assert wanted(crawler) == 4
    outbox = crawler.outbox
    assert len(Admission.of(outbox.store, outbox.runtime, "#keyed:#limit:job").claim(["default"], 2).claim.effects) == 2
    assert wanted(crawler) == 4


def test_the_override_and_the_hold_of_one_key_count(crawler):
    fetch = crawler.define(concurrency=1)
    for host in "aaaabbcc":
        fetch.delay(host)
    crawler.outbox.set_limit("hosts", key="a", concurrency=3, **WHO)
    assert wanted(crawler) == 5
    crawler.outbox.hold_limit("hosts", "1h", key="b", **WHO)
    assert wanted(crawler) == 4


def test_the_override_and_the_hold_of_one_tenant_count(crawler):
    job = crawler.app.task(name="job", concurrency=1, per_tenant=True)(lambda: None)
    for tenant in ("a", "b", "c") * 4:
        job.apply_async(tenant=tenant)
    crawler.outbox.set_limit("job", "a", concurrency=3, **WHO)
    assert wanted(crawler) == 5
    crawler.outbox.hold_limit("job", "1h", "b", **WHO)
    assert wanted(crawler) == 4


@pytest.mark.parametrize(("cost", "processes"), [(2_000, 5), (0, 20), (1e-320, 20)])
def test_a_rate_keeps_fewer_processes_busy_with_costly_calls(crawler, cost, processes):
    """Before a run has ended, it is assumed to take ten seconds."""
    job = crawler.app.task(name="job", limit=Limit("tokens", rate_limit="1000/s").using(cost=cost))(lambda: None)
    for _ in range(20):
        job.delay()
    assert wanted(crawler) == processes


def test_a_parked_call_is_old_only_from_when_its_key_was_due(crawler, echo):
    crawler.define()
    crawler.park("ann@example.com", tenant="acme")
    echo.apply_async(tenant="beta", queue="mail")
    crawler.clock.advance(9 * MINUTE)
    overview = crawler.outbox.overview()
    assert (list(overview.oldest_due), overview.due_tenants, overview.due) == (["beta"], 1, {"mail": 1})
    crawler.clock.advance(8 * MINUTE)
    assert round(crawler.outbox.overview().oldest_due["acme"] / MINUTE) == 7
    samples = [sample for family in families(exported(crawler.outbox, 20)) for sample in family.samples]
    assert not [one for one in samples if "example.com" in str(one.labels) or "#" in str(one.labels)]


def test_a_queue_of_parked_calls_needs_no_worker_until_a_key_is_due(crawler):
    crawler.define()
    crawler.park(queue="web")
    hints = mock.Mock(unconsumed=lambda queues: queues, **{"tasks.return_value": True})
    runtime = replace(crawler.outbox.runtime, hints=hints, meters=mock.Mock(), log_throttle=mock.Mock())
    crawler.clock.advance(9 * MINUTE)
    dispatch_slices(crawler.outbox.store, runtime)
    runtime.meters.alarm.assert_not_called()
    crawler.clock.advance(3 * MINUTE)
    dispatch_slices(crawler.outbox.store, runtime)
    assert runtime.meters.alarm.call_args.args[:2] == ("unconsumed_queue", "web")


def overdue(crawler, **worker):
    crawler.outbox.store.workers.record(report(**limit_fields(crawler.outbox.runtime.declared_quotas()), **worker))
    return dict(Doctor(crawler.outbox, "worker", lambda _: []).results())["overdue calls"]


@pytest.mark.long
def test_doctor_reports_a_key_that_is_overdue_behind_one_that_must_wait(mongo_crawler):
    crawler = mongo_crawler
    crawler.define()
    crawler.outbox.set_limit("hosts", key="slow", rate_limit="1/h", **WHO)
    crawler.park("slow")
    (late,) = crawler.park("a")
    crawler.clock.advance(9 * MINUTE)
    assert overdue(crawler, queues=("other",)).text.endswith("as its limit requires")
    crawler.clock.advance(9 * MINUTE)
    unconsumed = overdue(crawler, queues=("other",))
    assert (unconsumed.status, late.id in unconsumed.fix) == ("error", True)
    assert overdue(crawler, running=2).status == "warning"


@pytest.mark.long
def test_keys_that_must_wait_add_no_reads_to_demand_alarms_and_explanations(mongo_crawler):
    crawler = mongo_crawler
    crawler.define()
    (parked,) = crawler.park()
    call = crawler.row(parked)
    line = crawler.database["limiters"].find_one({"limiter": call["line"]})
    keys = [f"#limit:hosts|{number:024x}" for number in range(3_000)]
    copies = [{**call, "_id": f"default|#task|{key[-8:]}", "event_id": key[-8:], "line": key} for key in keys]
    crawler.database["trigger_effects"].insert_many({**one, "limit_keys": [one["line"]]} for one in copies)
    crawler.database["limiters"].insert_many(
        {**line, "_id": line_id(key, line["of_queue"]), "limiter": key} for key in keys
    )
    crawler.clock.advance(9 * MINUTE)
    store = crawler.outbox.store
    commands = []
    with profiled(crawler.database, commands):
        assert wanted(crawler) == 0
        assert store.part(MongoLimitedCalls).needing_workers(store.maintenance.due_queues()) == []
        assert overdue(crawler).status == "ok"
        assert crawler.outbox.task(parked.id).reasons
    costly = [one for one in commands if max(one.get("keysExamined", 0), one.get("docsExamined", 0)) > 300]
    reads = [one.get("originatingCommand", one["command"]) for one in costly]
    assert [read for read in reads if read.get("hint") != "live"] == [], "only `outbox_rows` counts every call"
