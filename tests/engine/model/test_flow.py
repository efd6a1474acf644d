"""Retries, queues, priorities, delays and the validation of options."""

from dataclasses import replace
from datetime import timedelta
from itertools import pairwise
from unittest import mock

import pytest

from outbox_core import ConfigurationError, InvalidInputError, Outbox, bot
from outbox_core.engine.run.slice import run_slice
from outbox_core.events.subscriptions import Subscription
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.upkeep.ticks import dispatch_slices
from outbox_core.subscriptions import bots
from outbox_core.testing import OutboxTest
from outbox_core.webhook import STANDARD_BACKOFF
from tests.engine.world import first_letter
from tests.harness.workers import report

HOUR = timedelta(hours=1)


@pytest.fixture(autouse=True)
def _own_registry():
    with mock.patch.dict(bots.registry._handlers, clear=True):
        yield


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("options", "delays"),
    [
        ({"max_attempts": 1}, []),
        ({"max_attempts": 8}, [15, 30, 60, 120, 240, 480, 600]),
        ({"max_attempts": 4, "backoff": "10h"}, [36_000, 72_000, 86_400]),
        ({"max_attempts": 4, "backoff": [0.5, HOUR]}, [0.5, 3600, 3600]),
        ({"backoff": STANDARD_BACKOFF}, [5, 300, 1800, 7200, 18_000, 36_000, 50_400, 72_000, 86_400]),
    ],
)
def test_a_bots_own_retry_policy(options, delays):
    test, times = OutboxTest(), []
    bot("work", **options)(lambda _: times.append(test.now) or 1 / 0)
    test.subscribe("s", "work")
    test.append(type="t")
    test.run_for(timedelta(days=5))
    assert [(later - earlier).total_seconds() for earlier, later in pairwise(times)] == delays
    test.assert_dead("work", says="ZeroDivisionError")


def test_a_worker_without_the_bot_does_not_apply_the_default_attempts(world):
    world.append("a")
    world.harness.change("trigger_effects", "acme|a|s", attempts=7)
    world.runtime = world.harness.runtime()
    world.work()
    assert world.row("a")["state"] == "pending"


@pytest.mark.parametrize(
    "options",
    [
        *({"rate_limit": value} for value in ("10 per second", "10/d", "-1/s", "nan", True, "99999999/s")),
        *({"concurrency": value} for value in (0, "2", True)),
        {"per_tenant": True},
        {"ordering_key": "subject"},
        {"on_dead_letter": "skip"},
    ],
)
def test_bots_and_tasks_refuse_an_invalid_option(app, options):
    expected = rf"{next(iter(options))}: .*(use|example|must be)"
    with pytest.raises(ConfigurationError, match=f"bot 'work': {expected}"):
        bot("work", **options)
    with pytest.raises(ConfigurationError, match=f"task work: {expected}"):
        app.task(name="work", lazy=False, **options)(lambda: None)


@pytest.mark.parametrize(
    "options", [{"max_attempts": 0}, {"backoff": []}, {"backoff": [-1]}, {"queue": "a#limit:b"}, {"priority": 256}]
)
def test_bots_refuse_an_invalid_option(options):
    with pytest.raises(ConfigurationError, match=f"{next(iter(options))}: .*example"):
        bot("work", **options)


def test_local_mode_runs_urgent_bots_first_and_serves_every_queue():
    ran = []
    options = {"a": {"priority": -1}, "b": {}, "c": {"priority": 5}, "d": {"queue": "q", "ordering_key": first_letter}}
    outbox = Outbox.local()
    for name, own in options.items():
        bot(name, **own)(lambda _, name=name: ran.append(name))
        outbox.subscribe("acme", name, name)
    outbox.append_many("acme", [{"type": "t"}] * 2)
    assert "".join(ran) == "ccbbaadd"


def test_only_its_queue_runs_a_bot_and_no_worker_raises_an_alarm(world, caplog):
    world.define(queue="reports")
    world.append("a")
    assert run_slice(world.harness.acme, world.runtime).claimed == 0
    world.harness.hints.unconsumed = lambda queues: queues
    runtime = replace(world.runtime, meters=mock.Mock())
    dispatch_slices(world.store, runtime)
    runtime.meters.alarm.assert_not_called()
    world.harness.advance(HOUR)
    dispatch_slices(world.store, runtime)
    assert runtime.meters.alarm.call_args.args[:2] == ("unconsumed_queue", "reports")
    assert "start a worker with -Q reports" in caplog.text
    runtime.meters.alarm.reset_mock()
    world.harness.advance(HOUR)
    world.store.workers.record(report(queues=("reports",)))
    dispatch_slices(world.store, runtime)
    runtime.meters.alarm.assert_not_called()
    assert world.work() == ["a"]


def test_a_delayed_effect_waits_and_can_be_cancelled():
    test = OutboxTest(bots={"work": lambda _: None})
    test.subscribe("s", "work", delay="2h")
    for event_id in "ab":
        test.append(type="t", event_id=event_id)
    test.advance(HOUR)
    assert test.run_for(HOUR - timedelta(seconds=1)) == []
    assert test.outbox.cancel("test|a|s", by="me", why="paid")
    assert [one.event_id for one in test.run_for(timedelta(seconds=1))] == ["b"]
    assert test.outbox.audit("test").proven
    with pytest.raises(InvalidInputError, match="delay is 2h, not 1h"):
        test.subscribe("s", "work", delay=HOUR)
    with pytest.raises(InvalidInputError, match="delay: -1 is not a duration"):
        test.outbox.update_subscription("test", "s", delay=-1)
    assert test.outbox.update_subscription("test", "s", delay="1h").delay == HOUR


def test_a_delay_is_part_of_the_version_only_if_set():
    plain = Subscription(tenant_id="acme", sub_id="s", bot_id="work")
    assert replace(plain, delay=HOUR).version != plain.version == "345a7576a2c630cf3a17c501"


def test_a_crash_before_the_only_attempt_does_not_dead_letter():
    test = OutboxTest()
    bot("work", max_attempts=1)(lambda _: None)
    test.subscribe("s", "work")
    test.append(type="t")
    test.outbox.drain_tenant("test")
    assert test.outbox.tenant("test").effects.claim_due(1, worker="dead", lease=HOUR).effects
    test.run_to_the_end()
    test.assert_delivered("work")


def test_the_due_backlog_counts_only_what_more_workers_would_start(world):
    for name, options in {
        "a": {},
        "b": {"queue": "slow", "ordering_key": first_letter},
        "c": {"concurrency": 1},
    }.items():
        world.define(**options)
        world.append(f"{name}1 {name}2")
    world.define()
    world.append("later", "other", delay=HOUR)
    assert world.store.part(MongoMetricsStore).read(5).due == {"": 2, "slow": 1}
