"""The contract of `MetricsStore`, on both stores."""

from __future__ import annotations

from datetime import timedelta
from math import isfinite
from typing import TYPE_CHECKING

import pytest

from outbox_core.engine.model import states as lifecycle
from outbox_core.engine.telemetry.meters import REST, Raised, Target, TargetKind
from outbox_core.events.model import Poison
from outbox_core.events.store.log import MongoDrainProgress
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.upkeep.ticks import dispatch_drains
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.telemetry.metrics import ALARM_ACTIVE_FOR
from tests.harness.examples import (
    append,
    by_edge,
    claim,
    dead_event,
    done,
    ids_of,
    materialize,
    settle_claim,
    subscription,
)
from tests.harness.lifecycle import CURSORS, begun, tell_many
from tests.harness.surroundings import as_observed
from tests.simulation.play import drain_whole

if TYPE_CHECKING:
    from tests.harness.base import Harness

pytestmark = pytest.mark.promise("O04")

LEASE = timedelta(seconds=60)
TOP = 20


def hold(harness: Harness, consumer_id: str) -> None:
    (row,) = harness.raw(CURSORS, consumer_id=consumer_id)
    harness.change(CURSORS, row["_id"], paused_at=harness.now())


def test_counts_add_up_by_name_and_label(harness: Harness) -> None:
    figures = harness.store.part(MongoMetricsStore)
    figures.add({("settled", "done"): 3, ("fenced_out", ""): 1, ("runs", "a|b"): 2.5})
    figures.add({("settled", "done"): 4})
    assert figures.read(TOP).counts == {("settled", "done"): 7.0, ("fenced_out", ""): 1.0, ("runs", "a|b"): 2.5}
    figures.add({})


def test_an_alarm_stays_active_for_a_while_after_it_was_last_raised(harness: Harness) -> None:
    figures = harness.store.part(MongoMetricsStore)
    figures.raised([Raised(alarm="dead_event", subject="acme", text="$one"), Raised(alarm="x", subject="a", text="")])
    harness.advance(ALARM_ACTIVE_FOR / 2)
    figures.raised([Raised(alarm="dead_event", subject="acme", text="$two")])
    assert figures.read(TOP).alarms == {"dead_event": 1, "x": 1}
    harness.advance(ALARM_ACTIVE_FOR * 0.75)
    assert figures.read(TOP).alarms == {"dead_event": 1}
    assert (figures.alarm_subjects("dead_event"), figures.alarm_subjects("x")) == ({"acme"}, set())
    (standing,) = figures.read(TOP).conditions
    (condition,) = harness.raw("alarms", alarm="dead_event")
    assert (standing.alarm, standing.subject, standing.text) == ("dead_event", "acme", "$two")
    assert standing.since == condition["first_at"]
    assert (condition["text"], condition["times"]) == ("$two", 2)
    assert condition["last_at"] - condition["first_at"] >= ALARM_ACTIVE_FOR / 2


def alarm_target(harness: Harness) -> Target | None:
    (condition,) = harness.store.part(MongoMetricsStore).read(TOP).conditions
    return condition.target


def test_an_alarm_has_the_target_that_it_was_last_raised_with_whatever_its_text(harness: Harness) -> None:
    for target in (Target(TargetKind.TASK, "$a", "acme"), Target(TargetKind.EXAMPLE, "b"), None):
        harness.store.part(MongoMetricsStore).raised(
            [Raised(alarm="x", subject="a", text="effect c waits for it", target=target)]
        )
        assert alarm_target(harness) == target


@pytest.mark.parametrize("stored", [5, {}, {"kind": "later", "id": "a", "tenant_id": ""}])
def test_an_alarm_with_an_unreadable_target_is_still_reported(harness: Harness, stored: object) -> None:
    harness.store.part(MongoMetricsStore).raised([Raised(alarm="x", subject="a", text="")])
    harness.change("alarms", "x|a", target=stored)
    assert alarm_target(harness) is None


def test_each_alarm_reports_its_longest_standing_conditions(harness: Harness) -> None:
    figures = harness.store.part(MongoMetricsStore)
    for subject in ("c", "b", "a"):
        figures.raised([Raised(alarm=alarm, subject=subject, text="") for alarm in ("x", "y")])
        harness.advance(timedelta(seconds=1))
    seen = figures.read(2)
    assert seen.alarms == {"x": 3, "y": 3}
    assert [(one.alarm, one.subject) for one in seen.conditions] == [("x", "c"), ("x", "b"), ("y", "c"), ("y", "b")]


def test_effects_are_counted_by_state_and_dead_letters_by_kind_and_class(harness: Harness) -> None:
    store = harness.acme
    materialize(store, 6, now=harness.now())
    held = claim(store, 4, LEASE)
    first, second, third, _ = ids_of(held)
    settle_claim(store.effects, held, {first: done(), second: by_edge(lifecycle.FAIL), third: by_edge(lifecycle.PAUSE)})
    materialize(harness.other, 2, now=harness.now())
    store.effects.materialize([dead_event()], harness.now())
    tell_many(store, 1)
    (told,) = tell_many(store, 1, first=2)
    lease = begun(store)
    assert as_observed(store).consumers.acknowledge(lease, read=0, sequence=1)
    assert as_observed(store).consumers.dead_letter(lease, told, read=1, attempts=10, failure_class="KeyError")
    seen = harness.store.part(MongoMetricsStore).read(TOP)
    assert seen.rows == {
        ("pending", "acme"): 2,
        ("claimed", "acme"): 1,
        ("paused", "acme"): 1,
        ("failed", "acme"): 2,
        ("pending", "other"): 2,
    }
    assert seen.dead == {"effect": 1, "event": 1, "delivery": 1}
    assert seen.dead_by_class == {"Class": 1, "unknown": 1, "KeyError": 1}


def test_the_longest_due_tenants_have_names_and_ages(harness: Harness) -> None:
    materialize(harness.acme, 1, now=harness.now())
    harness.advance(timedelta(minutes=3))
    materialize(harness.other, 1, now=harness.now())
    harness.advance(timedelta(minutes=1))
    seen = harness.store.part(MongoMetricsStore).read(1)
    assert seen.due_tenants == 2
    assert set(seen.oldest_due) == {"acme"}
    assert timedelta(minutes=4) <= seen.oldest_due["acme"] < timedelta(minutes=5)
    claim(harness.acme, 1, LEASE)
    assert set(harness.store.part(MongoMetricsStore).read(TOP).oldest_due) == {"other"}
    harness.advance(LEASE * 2)
    late = harness.store.part(MongoMetricsStore).read(TOP).oldest_due["acme"]
    assert LEASE <= late < LEASE + timedelta(seconds=30), "a lease that is over is due from its end on"


def test_effects_of_a_lost_worker_are_not_hidden_by_many_tenants_with_fresh_ones(harness: Harness) -> None:
    materialize(harness.acme, 1, now=harness.now())
    claim(harness.acme, 1, LEASE)
    harness.advance(LEASE * 10)
    for number in range(4):
        materialize(harness.store.tenant(f"t{number}"), 1, now=harness.now())
    harness.advance(timedelta(seconds=1))
    seen = harness.store.part(MongoMetricsStore).read(1)
    assert (set(seen.oldest_due), seen.due_tenants) == ({"acme"}, 5)
    assert seen.oldest_due["acme"] >= LEASE * 9


def test_undrained_events_are_counted_with_the_age_of_the_first(harness: Harness) -> None:
    runtime = harness.runtime()
    append(harness.acme, "e1", "e2")
    drain_whole(harness.acme, runtime)
    append(harness.acme, "e3")
    harness.advance(timedelta(minutes=2))
    append(harness.acme, "e4")
    append(harness.other, "f1")
    seen = harness.store.part(MongoMetricsStore).read(TOP)
    assert (seen.undrained, seen.undrained_tenants) == ({"acme": 2, "other": 1}, 2)
    assert timedelta(minutes=2) <= seen.oldest_undrained["acme"] < timedelta(minutes=3)
    drain_whole(harness.acme, runtime)
    drain_whole(harness.other, runtime)
    seen = harness.store.part(MongoMetricsStore).read(TOP)
    assert (seen.undrained, seen.oldest_undrained, seen.undrained_tenants) == ({}, {}, 0)


def test_a_stuck_tenant_is_not_hidden_by_many_recently_active_ones(harness: Harness) -> None:
    append(harness.acme, "e1")
    harness.advance(timedelta(minutes=10))
    read = harness.acme.part(MongoDrainProgress).load()
    assert harness.acme.part(MongoDrainProgress).commit(
        read, seq=0, marks=(), poison=Poison({1: 3}, read.now), entry=None
    )
    for number in range(1_100):
        document = {"tenant_id": f"t{number}", "undrained": True, "last_seq": 1, "numbered_at": harness.now()}
        harness.put_raw("event_sequences", {"_id": f"t{number}", **document})
    append(harness.other, "f1")
    seen = harness.store.part(MongoMetricsStore).read(2)
    assert set(seen.oldest_undrained) == {"acme", "other"}
    assert seen.oldest_undrained["acme"] >= timedelta(minutes=10)
    assert (seen.undrained_tenants, sum(seen.undrained.values())) == (1_102, 1_102)


def test_a_tick_that_nobody_takes_is_overdue(harness: Harness) -> None:
    dispatch_drains(harness.store, harness.runtime())
    assert harness.store.part(MongoMetricsStore).read(TOP).ticks_overdue["drain"] == timedelta(0)
    harness.advance(timedelta(minutes=1))
    overdue = harness.store.part(MongoMetricsStore).read(TOP).ticks_overdue["drain"]
    assert timedelta(seconds=50) < overdue < timedelta(seconds=70)


def test_a_tick_of_observers_that_nobody_knows_any_more_is_not_overdue_for_ever(harness: Harness) -> None:
    assert harness.store.maintenance.tick_due("consumers.one", timedelta(seconds=5))
    harness.advance(timedelta(days=1))
    assert harness.store.part(MongoMetricsStore).read(TOP).ticks_overdue["consumers"] > timedelta(hours=23)
    assert harness.store.maintenance.tick_due("consumers.two", timedelta(seconds=5))
    assert harness.store.part(MongoMetricsStore).read(TOP).ticks_overdue == {"consumers": timedelta(0)}


def test_consumers_that_lag_stop_or_pause_are_seen(harness: Harness) -> None:
    store = harness.acme
    tell_many(store, 3)
    lease = begun(store, "slow")
    assert as_observed(store).consumers.acknowledge(lease, read=0, sequence=1)
    harness.advance(timedelta(minutes=2))
    assert as_observed(store).consumers.stop(begun(store, "stopped"), "because")
    seen = harness.store.part(MongoMetricsStore).read(TOP)
    assert seen.lags == {("acme", "slow"): 2, ("acme", "stopped"): 3}
    assert seen.waiting["acme", "slow"] >= timedelta(minutes=2)
    assert (seen.consumers_stopped, seen.paused["consumer"]) == (1, 0)


def test_a_consumer_stuck_at_one_event_is_not_hidden_by_those_with_more_lag(harness: Harness) -> None:
    stuck, busy = harness.acme, harness.other
    tell_many(stuck, 1)
    begun(stuck, "stuck")
    harness.advance(timedelta(minutes=20))
    tell_many(busy, 3)
    begun(busy, "busy")
    seen = harness.store.part(MongoMetricsStore).read(1)
    assert seen.lags == {("other", "busy"): 3, (REST, REST): 1}
    assert set(seen.waiting) == {("acme", "stuck")}
    assert timedelta(minutes=20) <= seen.waiting["acme", "stuck"] < timedelta(minutes=21)


def test_paused_work_is_counted_as_paused_and_not_as_late(harness: Harness) -> None:
    materialize(harness.acme, 1, now=harness.now())
    append(harness.acme, "e1")
    tell_many(harness.acme, 1)
    begun(harness.acme, "held")
    hold(harness, "held")
    at = harness.now()
    harness.put_raw("pauses", {"_id": "tenant|acme", "kind": "tenant", "tenant_id": "acme", "name": "", "at": at})
    harness.advance(timedelta(hours=1))
    append(harness.other, "f1")
    seen = harness.store.part(MongoMetricsStore).read(TOP)
    assert (seen.paused, seen.oldest_due, seen.due_tenants) == (
        {"tenant": 1, "subscription": 0, "bot": 0, "consumer": 1},
        {},
        0,
    )
    assert seen.oldest_pause >= timedelta(hours=1)
    assert (set(seen.oldest_undrained), seen.waiting) == ({"other"}, {})
    assert (seen.undrained, seen.rows["pending", "acme"], seen.lags) == (
        {"acme": 1, "other": 1},
        1,
        {("acme", "held"): 1},
    )


def test_a_consumers_pause_has_an_age(harness: Harness) -> None:
    begun(harness.acme, "held")
    hold(harness, "held")
    harness.advance(timedelta(hours=2))
    assert timedelta(hours=2) <= harness.store.part(MongoMetricsStore).read(TOP).oldest_pause < timedelta(hours=3)


def test_tenant_labels_are_bounded_and_totals_stay_complete(harness: Harness) -> None:
    for number in range(30):
        store = harness.store.tenant(f"t{number:02d}")
        materialize(store, 1 + number % 3, now=harness.now())
        append(store, "e1")
    seen = harness.store.part(MongoMetricsStore).read(5)
    assert sum(rows for (state, _), rows in seen.rows.items() if state == "pending") == 60
    assert len({tenant for _, tenant in seen.rows}) == 6
    assert (seen.rows["pending", REST], sum(seen.undrained.values()), len(seen.undrained)) == (45, 30, 6)
    assert (len(seen.oldest_due), len(seen.oldest_undrained), seen.due_tenants) == (5, 5, 30)


def test_a_damaged_document_hides_no_other_metric(harness: Harness) -> None:
    append(harness.acme, "e1")
    add_subscription(harness.acme, subscription())
    harness.put_raw("counters", {"_id": "settled|done", "value": "many"})
    harness.put_raw("ticks", {"_id": "drain", "next_at": 7})
    harness.put_raw("event_sequences", {"_id": "bad", "tenant_id": "bad", "last_seq": "x", "undrained": True})
    seen = harness.store.part(MongoMetricsStore).read(TOP)
    assert seen.undrained == {"acme": 1}
    assert ("settled", "done") not in seen.counts


@pytest.mark.parametrize("number", [float("nan"), float("inf"), float("-inf"), 1e300])
def test_an_invalid_number_hides_no_other_metric(harness: Harness, number: float) -> None:
    append(harness.acme, "e1")
    append(harness.other, "e1")
    tell_many(harness.acme, 1)
    begun(harness.acme, "cache")
    harness.put_raw("counters", {"_id": "settled|done", "value": number})
    harness.put_raw("event_sequences", {"_id": "bad", "tenant_id": "bad", "last_seq": number, "undrained": True})
    harness.put_raw("trigger_cursors", {"_id": "other", "tenant_id": "other", "seq": number})
    harness.put_raw("lifecycle_sequences", {"_id": "other", "tenant_id": "other", "last_sequence": number})
    begun(harness.other, "cache")
    for consumer in harness.raw(CURSORS):
        harness.change(CURSORS, consumer["_id"], last_acked_sequence=number)
    seen = harness.store.part(MongoMetricsStore).read(TOP)
    assert seen.undrained == {"acme": 1, "other": 1}
    assert set(seen.oldest_undrained) == {"acme", "other"}
    assert all(isfinite(value) for value in seen.counts.values())


def test_a_tick_that_is_taken_only_when_needed_is_never_overdue(harness):
    for name in ("deadlines", "undone", "sweep"):
        assert harness.store.maintenance.tick_due(name, timedelta(seconds=1))
    harness.advance(timedelta(hours=1))
    assert list(harness.store.part(MongoMetricsStore).read(TOP).ticks_overdue) == ["sweep"]
