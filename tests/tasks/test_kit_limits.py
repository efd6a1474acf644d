"""The test kit and local mode start parked calls when their keys, costs and other limits allow."""

from datetime import timedelta

import pytest

from outbox_core import Limit, bot
from outbox_core.local import LocalOutbox
from outbox_core.local.memory.clock import MemoryClock
from outbox_core.testing import OutboxTest

pytestmark = pytest.mark.usefixtures("own_limits")

RUNS = {"to the end": OutboxTest.run_to_the_end, "for a time": lambda kit: kit.run_for("1d")}


@pytest.fixture(params=RUNS)
def starts(request, app, kit):
    """Make calls of a task with some limits, and return the second at which each has started."""

    def run(limit, calls, **options):
        began_at = kit.now
        started = []
        job = app.task(name="job", limit=limit, **options)(
            lambda key, *_cost: started.append((key, round((kit.now - began_at).total_seconds())))
        )
        for call in calls:
            job.apply_async(call, tenant=call[0] if options.get("per_tenant") else "default")
        RUNS[request.param](kit)
        kit.assert_quiet()
        return sorted(started)

    return run


def by_key(name="users", **values):
    return Limit(name, per_key=True, **values).using(key=lambda key, *_cost: key)


def test_each_key_starts_at_its_own_rate(starts):
    expected = [("a", 0), ("a", 60), ("a", 120), ("b", 0), ("b", 60)]
    assert starts(by_key(rate_limit="1/m"), [[key] for key in "aaabb"]) == expected


@pytest.mark.long
def test_each_tenant_starts_at_its_own_rate(starts):
    calls = [[f"t{number:02}"] for number in range(15)] * 2
    expected = sorted((call[0], second) for call in calls[:15] for second in (0, 60))
    assert starts(None, calls, rate_limit="1/m", per_tenant=True) == expected


def test_a_wait_of_several_hours_ends_on_time(starts):
    assert starts(by_key(rate_limit="0.2/h"), [["a"]] * 2) == [("a", 0), ("a", 18_000)]


def test_a_call_waits_for_the_cost_of_the_one_before_it(starts):
    tokens = Limit("tokens", rate_limit="1/s", per_key=True).using(key=lambda key, _: key, cost=lambda _, cost: cost)
    calls = [["a", 600], ["a", 30], ["a", 1], ["b", 5], ["b", 1]]
    assert starts(tokens, calls) == [("a", 0), ("a", 600), ("a", 630), ("b", 0), ("b", 5)]


def test_a_call_starts_once_all_its_limits_allow(starts):
    limits = [by_key(rate_limit="1/m"), Limit("all", rate_limit="6/m"), by_key("busy", concurrency=1)]
    assert starts(limits, [[key] for key in "aabb"]) == [("a", 0), ("a", 60), ("b", 10), ("b", 70)]


@pytest.mark.long
def test_a_backlog_of_one_key_hides_no_other(starts):
    started = starts(by_key(rate_limit="1/m"), [["a"]] * 35 + [["b"]])
    assert started == [*(("a", 60 * number) for number in range(35)), ("b", 0)]


@pytest.mark.long
def test_a_concurrency_for_each_key_takes_no_time(starts):
    assert {second for _key, second in starts(by_key(concurrency=1), [[key] for key in "ab" * 25])} == {0}


def test_a_reported_cost_moves_the_next_start(app, kit):
    tokens = Limit("tokens", rate_limit="1/s", per_key=True)
    began_at = kit.now
    started = []

    @app.task(name="job", bind=True, limit=tokens.using(key=lambda _used: "a", cost=100))
    def job(self, used):
        started.append(round((kit.now - began_at).total_seconds()))
        self.report_cost(tokens, used)

    for used in (20, 500, 1):
        job.delay(used)
    kit.run_to_the_end()
    assert started == [0, 20, 520]


@pytest.mark.long
def test_the_parked_calls_of_a_paused_tenant_hide_no_other(app, kit):
    job = app.task(name="job", limit=by_key(rate_limit="1/m"))(lambda _key: None)
    for tenant, count in {"acme": 15, "beta": 2}.items():
        for _ in range(count):
            job.apply_async([tenant], tenant=tenant)
        kit.run_for("1s")
    app.outbox.pause_tenant("acme", by="ann", why="test")
    assert [one.tenant for one in kit.run_for("2m")] == ["beta"]


def test_a_fault_takes_no_time_under_keys_and_costs(app):
    limits = [by_key(rate_limit="1/m"), Limit("tokens", rate_limit="1/s").using(cost=10)]
    done = []

    @app.task(name="job", bind=True, limit=limits, autoretry_for=(ConnectionError,))
    def job(self, key):
        self.step.run("fetch", lambda: key)
        done.append((key, round((test.now - began_at).total_seconds())))

    faults = []
    for test in OutboxTest.with_faults(app=app, bots={}):
        with test:
            done.clear()
            began_at = test.now
            for key in "aab":
                job.delay(key)
            test.run_to_the_end()
            assert sorted(done) == [("a", 0), ("a", 60), ("b", 10)]
            faults.append(test.fault)
    assert len(faults) > 2


def test_local_mode_runs_a_parked_call_once_it_may_start():
    ran = []
    bot("parked-mail", rate_limit="1/m", per_tenant=True)(lambda _: ran.append(1))
    clock = MemoryClock()
    outbox = LocalOutbox(clock=clock)
    outbox.subscribe("acme", "mail", "parked-mail")
    outbox.append_many("acme", [{"type": "placed"}] * 3)
    outbox.settle_all()
    assert len(ran) == 1
    for expected in (2, 3):
        clock.advance(timedelta(seconds=61))
        outbox.settle_all()
        assert len(ran) == expected


def test_a_slice_of_the_usual_queue_runs_a_tenants_parked_calls(app, kit):
    """A program written for release 0.6.0 knows only that queue."""
    job = app.task(name="job", rate_limit="1/m", per_tenant=True)(lambda: None)
    for _ in range(3):
        job.delay()
    for _ in range(3):
        assert app.outbox.run_slice("default", queue="celery#limit:job").claimed == 1
        kit.advance("61s")
