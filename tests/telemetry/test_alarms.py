"""Conditions that somebody must see to, on both stores: one Error log each, and a figure while they are met."""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.engine.telemetry.context import LogThrottle
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.telemetry.metrics import ALARM_ACTIVE_FOR
from outbox_core.telemetry.stored_meters import StoredMeters
from tests.harness.base import ACME
from tests.harness.examples import subscription
from tests.simulation.play import append, drain, drain_whole, rows_of

if TYPE_CHECKING:
    from outbox_core.subscriptions.runtime import Runtime
    from tests.harness.base import Harness

pytestmark = pytest.mark.promise("O04")


@pytest.fixture
def meters(harness: Harness) -> StoredMeters:
    return StoredMeters(lambda: harness.store.part(MongoMetricsStore), harness.clock, every_s=None)


@pytest.fixture
def runtime(harness: Harness, meters: StoredMeters) -> Runtime:
    return replace(harness.runtime({}), meters=meters, log_throttle=LogThrottle())


def standing(harness: Harness, meters: StoredMeters) -> dict[str, int]:
    meters.flush()
    return dict(harness.store.part(MongoMetricsStore).read(20).alarms)


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


def test_an_unreadable_subscription_is_logged_once_and_its_alarm_lasts_while_events_are_drained(
    harness: Harness, runtime: Runtime, meters: StoredMeters, caplog: pytest.LogCaptureFixture
) -> None:
    store = harness.acme
    for sub_id in ("good", "bad"):
        add_subscription(store, subscription(sub_id))
    harness.change("trigger_subscriptions", "acme|bad", match={"labels": "x"})
    for event_id in ("a", "b"):
        append(store, runtime, event_id)
        drain_whole(store, runtime)
        harness.advance(timedelta(minutes=2))
    assert {row["sub_id"] for row in rows_of(harness, ACME).values()} == {"good"}
    (told,) = errors(caplog)
    assert "tenant acme: a subscription cannot be read, so it matches nothing" in told
    assert standing(harness, meters) == {"unreadable_rule": 1}
    harness.change("trigger_subscriptions", "acme|bad", match={"labels": ["x"]})
    harness.advance(ALARM_ACTIVE_FOR)
    append(store, runtime, "c")
    drain_whole(store, runtime)
    assert standing(harness, meters) == {}


@pytest.mark.promise("E08")
def test_a_dead_event_is_logged_once_and_its_alarm_lasts_for_a_while(
    harness: Harness, runtime: Runtime, meters: StoredMeters, caplog: pytest.LogCaptureFixture
) -> None:
    store = harness.acme
    append(store, runtime, "a")
    (stored,) = harness.raw("board_events")
    harness.change("board_events", stored["_id"], snapshot=7)
    drain_whole(store, runtime)
    assert len(errors(caplog)) == 1
    assert standing(harness, meters) == {"dead_event": 1}
    assert harness.store.part(MongoMetricsStore).read(20).dead["event"] == 1
    harness.advance(ALARM_ACTIVE_FOR)
    drain_whole(store, runtime)
    assert standing(harness, meters) == {}
    assert harness.store.part(MongoMetricsStore).read(20).dead["event"] == 1, "it waits for an operator all the same"


def test_the_alarm_for_a_counter_below_its_cursor_lasts_until_the_counter_is_raised(
    harness: Harness, runtime: Runtime, meters: StoredMeters
) -> None:
    store = harness.acme
    append(store, runtime, "a", "b", "c")
    drain_whole(store, runtime)
    harness.change("event_sequences", "acme", last_seq=1, undrained=True)
    for _ in range(3):
        drain(store, runtime)
        harness.advance(ALARM_ACTIVE_FOR / 2)
    drain(store, runtime)
    assert standing(harness, meters) == {"counter_below_cursor": 1}
    harness.change("event_sequences", "acme", last_seq=3)
    harness.advance(ALARM_ACTIVE_FOR)
    drain(store, runtime)
    assert standing(harness, meters) == {}
