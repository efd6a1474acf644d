"""The crash matrix on both stores: whatever dies, stalls or wakes wherever, the oracle finds every promise kept.

`make test` runs a sample in memory. `make test-long` runs every point in memory, and on MongoDB one point for each
call of a quarter of the plays. `make soak` runs every point of every play on MongoDB.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING
from zlib import crc32

import pytest

from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.limits.store.lines_mongo import MongoLines
from outbox_core.engine.limits.store.survey_mongo import MongoSurveys
from outbox_core.engine.store.maintenance import MongoMaintenance
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.store.schedules import MongoSchedules
from outbox_core.events.store.undrained import MongoUndrained
from outbox_core.observers.store.maintenance import MongoLifecycleMaintenance
from outbox_core.operations.limits.store.changes import MongoLimitAdmin
from outbox_core.operations.retention.store.pruning import MongoRetention
from outbox_core.schema.steps import MongoSchema
from outbox_core.subscriptions.store.group import MongoGroup
from tests.harness.faults import PORTS, When, port_methods
from tests.simulation.crash.every_play import PLAYS
from tests.simulation.crash.matrix import READS, Covered, Mode, MongoStage, Point, TwinStage, chosen, points_of, strike
from tests.simulation.crash.plays import MEMORY, MONGO, Play
from tests.simulation.crash.scene import RUN, SETTLE
from tests.simulation.crash.summary import note
from tests.tiers import SOAK

if TYPE_CHECKING:
    from tests.harness.on_mongo import MongoHarness
    from tests.simulation.crash.matrix import Stage

ALWAYS_ON_MONGO = {"a caller's session", "delete a card", "park"}
"""The first cannot run in memory, and the others detect mutants."""

FOR_PEOPLE = "for people: nothing is decided by it"
NOT_STRUCK = {
    "maintenance.cache_bytes": "a read before any write of a very wide chord",
    "transactions.is_conflict": "it sends no command",
    "transactions.relay_session": "it sends no command, and only the relay uses it, which needs PostgreSQL",
    "transactions.begin_async": "it needs an async client; tests on real workers are killed around its commit",
    "surveys.with_live_work": "it precedes a claim with no write between, and only orders the tenants",
    "effects.is_uncommitted": "it only decides how long a revocation waits for live workers",
    "effects.overtaking_call": "it precedes a run with no write between, and only chooses that run's arguments",
    "effects.count_waiting": "only `waiting_amount`, which is struck, decides anything by it",
    "effects.line_start": "only `calls_for_unread`, which is struck, calls it",
    "effects.left_signal": "it only tells the sender of an `ask` where to look for the reply",
    "effects.unique_task": "it only keeps an entity from asking itself",
    "effects.arrivals": "only a run in a worker's pool lingers, and it has stored its steps by then",
    "effects.next_due": FOR_PEOPLE,
    "effects.key_holder": FOR_PEOPLE,
    "effects.limiter": FOR_PEOPLE,
    "effects.remaining_hold": FOR_PEOPLE,
    "limiters.read": FOR_PEOPLE,
    "limiters.permitted": FOR_PEOPLE,
    "surveys.of_newest_keys": "it precedes a claim with no write between, and only adds to the calls that it considers",
    "surveys.newest": "only `of_newest_keys` uses its result",
    "surveys.many_limiters": "it precedes a claim with no write between, and only chooses the calls that it considers",
    "limit_admin.with_permits": FOR_PEOPLE,
    "limit_admin.in_progress": FOR_PEOPLE,
    "limit_admin.overrides_below": FOR_PEOPLE,
    "limit_admin.queues": FOR_PEOPLE,
    "limit_admin.starts": FOR_PEOPLE,
    "limit_admin.starts_below": FOR_PEOPLE,
    "limit_admin.sample": FOR_PEOPLE,
    "limit_admin.use": FOR_PEOPLE,
    "limit_admin.key_texts": "it only keeps the text that an override shows",
    "limit_admin.charges": "it only finds the text that an override shows",
    "effects.next_in_queue": FOR_PEOPLE,
    "effects.get": FOR_PEOPLE,
    "effects.list": FOR_PEOPLE,
    "effects.page": FOR_PEOPLE,
    "effects.runs": FOR_PEOPLE,
    "effects.runs_of": FOR_PEOPLE,
    "log.read_before": FOR_PEOPLE,
    "log.of_card": FOR_PEOPLE,
    "effects.counts": FOR_PEOPLE,
    "effects.dead_counts": FOR_PEOPLE,
    "consumers.dead_counts": FOR_PEOPLE,
    "maintenance.dead_tenants": "names the tenants of a filter that names none: each is settled by itself",
    "subscriptions.all": FOR_PEOPLE,
    "subscriptions.versions": FOR_PEOPLE,
    "progress.entries": FOR_PEOPLE,
    "maintenance.tenants": FOR_PEOPLE,
    "boards.all": FOR_PEOPLE,
    "cards.listed": FOR_PEOPLE,
    "stream.floor": FOR_PEOPLE,
    "consumers.letter": FOR_PEOPLE,
    "consumers.lags": FOR_PEOPLE,
    "consumers.oldest_unacknowledged": FOR_PEOPLE,
    "audit.rows": FOR_PEOPLE,
    "maintenance.has_audited": FOR_PEOPLE,
    "maintenance.pending_schema": FOR_PEOPLE,
}
"""The reading calls that no play makes, and why that is right."""

REPEAT_POINTS = {
    f"{When.BEFORE.value} {RUN}",  # That of a neighbour in its batch, or of one who is about to begin.
    f"{When.AFTER.value} {RUN}",
    f"{When.BEFORE.value} {SETTLE}",
    # A worker is asked to stop while it holds an outcome.
    *(f"{when.value} effects.mark_shutdown" for when in When),
    # While a neighbour still runs, its lease is renewed and the waiting rows are released.
    *(f"{when.value} effects.{call}" for when in When for call in ("renew_claims", "release")),
}
"""Where a plain bot may be repeated: after it ended and before its settle landed, or while a stalled one was at it."""


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    """Of thousands of deaths the log tells thousands of lines, which would hide what a failure says."""
    caplog.set_level(logging.CRITICAL, "outbox")


@pytest.fixture(scope="module")
def twin_stage() -> TwinStage:
    """One for all plays: what a play begins with is made once."""
    return TwinStage()


def played(stage: Stage, play: Play, points: list[Point]) -> Covered:
    covered = Covered()
    for point in points:
        covered.add(point, strike(stage, play, point))
    unnamed = covered.repeated.keys() - REPEAT_POINTS
    assert not unnamed, f"{play.name}: repeated at a point that no promise names"
    return covered


def each(store: str) -> list[object]:
    cases = []
    for play in PLAYS:
        is_sampled = store == MEMORY or play.name in ALWAYS_ON_MONGO or crc32(play.name.encode()) % 4 == 0
        marks = [play.mark] if is_sampled else [play.mark, pytest.mark.soak]
        if store in play.stores:
            cases.append(pytest.param(play, id=f"{store}-{play.name}".replace(" ", "-"), marks=marks))
    return cases


@pytest.mark.parametrize("play", each(MEMORY)[::8])
def test_a_fixed_sample_of_crash_points_in_memory(request, twin_stage, play):
    covered = played(twin_stage, play, chosen(play, points_of(twin_stage, play))[::4])
    assert covered.points.total() >= 1
    note(request, MEMORY, covered)


@pytest.mark.long
@pytest.mark.parametrize("play", each(MEMORY))
def test_a_crash_or_stall_at_any_call_keeps_every_guarantee_in_memory(
    request: pytest.FixtureRequest, twin_stage: TwinStage, play: Play
) -> None:
    points = points_of(twin_stage, play)
    covered = played(twin_stage, play, points)
    assert covered.points.keys() == {mode.name.lower() for mode in Mode if play.claims or mode is not Mode.FENCED}
    # What an operator does is one call or two.
    assert points[-1].number >= (4 if play.watchers is None else 1)
    note(request, MEMORY, covered)


@pytest.mark.varied
@pytest.mark.timeout(3_600 if SOAK else 600)
@pytest.mark.parametrize("play", each(MONGO))
def test_a_crash_or_stall_at_a_call_keeps_every_guarantee_on_mongodb(
    request: pytest.FixtureRequest, mongo_harness: MongoHarness, play: Play
) -> None:
    stage = MongoStage(mongo_harness)
    points = points_of(stage, play)
    covered = played(stage, play, points if SOAK else chosen(play, points))
    assert covered.points.total() >= (2 if play.watchers is None else 1)
    note(request, MONGO, covered)


@pytest.mark.long
@pytest.mark.parametrize("store", [MEMORY, MONGO])
def test_every_store_method_gets_a_fault_or_has_a_reason_for_its_exemption(
    request: pytest.FixtureRequest, store: str, twin_stage: TwinStage
) -> None:
    """A store's new method that no play calls fails here, and counts as one that writes."""
    struck = set()
    for play in PLAYS:
        if store in play.stores:
            only_mongo = MEMORY not in play.stores
            stage: Stage = MongoStage(request.getfixturevalue("mongo_harness")) if only_mongo else twin_stage
            points = points_of(stage, play)
            struck |= {point.call for point in (points if store == MEMORY else chosen(play, points))}
    calls = {f"{port}.{name}" for port, protocol in PORTS.items() for name in port_methods(protocol)}
    of_maintenance = (MongoMaintenance, MongoLifecycleMaintenance, MongoSchema, MongoUndrained)
    calls |= {f"maintenance.{name}" for port in of_maintenance for name in port_methods(port)} | {"transaction.commit"}
    calls |= {f"group.{name}" for name in port_methods(MongoGroup)}
    calls |= {f"retention.{name}" for name in port_methods(MongoRetention)}
    of_limits = {
        "limiters": MongoLimiters,
        "surveys": MongoSurveys,
        "lines": MongoLines,
        "limit_admin": MongoLimitAdmin,
    }
    for port, protocol in {"pauses": MongoPauses, "schedules": MongoSchedules, **of_limits}.items():
        calls |= {f"{port}.{name}" for name in port_methods(protocol)}
    if store == MEMORY:
        calls -= {"transactions.adopt"}  # The twin has no sessions.
    assert calls >= READS, "READS names a call that no port has"
    assert NOT_STRUCK.keys() <= READS, "only what writes nothing may be left out"
    assert calls - struck == NOT_STRUCK.keys()


@pytest.mark.parametrize("call", sorted({SETTLE, "progress.commit", "log.insert"}))
def test_a_nondeterministic_scenario_is_reported(twin_stage: TwinStage, call: str) -> None:
    with pytest.raises(AssertionError, match="not the same each time"):
        strike(twin_stage, PLAYS[0], Point(1_000, call, When.AFTER, Mode.ALONE))
