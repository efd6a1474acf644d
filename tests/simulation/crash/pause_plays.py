"""The plays of what an operator pauses and resumes, and of drains and slices that meet it."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.pauses.scopes import AUDIT_PAUSED, AUDIT_RESUMED, PauseKind, Scope
from outbox_core.engine.run.slice import run_slice
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.operations.upkeep.ticks import repair_undrained
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.subscriptions.pausing import pause_work, resume_work, sweep_lifted
from tests.harness.examples import said
from tests.simulation.crash.plays import THING, Play, logged, nothing, owed, rules, says

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tests.simulation.crash.scene import Actor, Scene


def _rule(scene: Scene) -> Scope:
    return Scope(PauseKind.SUBSCRIPTION, scene.tenant, "s")


def _bot(scene: Scene) -> Scope:
    return Scope(PauseKind.BOT, scene.tenant, "bot")


def _tenant(scene: Scene) -> Scope:
    return Scope(PauseKind.TENANT, scene.tenant)


def _paused(scope: Callable[[Scene], Scope], before: Callable[[Scene], None]) -> Callable[[Scene], None]:
    """Prepare what stands `before`, and pause it."""

    def prepare(scene: Scene) -> None:
        before(scene)
        assert scene.harness.store.part(MongoPauses).pause(scope(scene), said())

    return prepare


def _paused_and_resumed(scope: Callable[[Scene], Scope]) -> Callable[[Scene, Actor], None]:
    """Hold still, see that nothing runs, and let go on."""

    def act(scene: Scene, actor: Actor) -> None:
        pause_work(actor.faulty, actor.runtime, scope(scene), said(by=actor.name))
        drain_tenant(actor.store, actor.runtime)
        run_slice(actor.store, actor.runtime)
        resume_work(actor.faulty, actor.runtime, scope(scene), said(by=actor.name))
        actor.take_messages()

    return act


def _resumes(scope: Callable[[Scene], Scope]) -> Callable[[Scene, Actor], None]:
    def act(scene: Scene, actor: Actor) -> None:
        resume_work(actor.faulty, actor.runtime, scope(scene), said(by=actor.name))

    return act


def _drains(_scene: Scene, actor: Actor) -> None:
    drain_tenant(actor.store, actor.runtime)


def _runs(_scene: Scene, actor: Actor) -> None:
    run_slice(actor.store, actor.runtime)


def _sweeps(_scene: Scene, actor: Actor) -> None:
    sweep_lifted(actor.faulty, actor.runtime)


def _repairs(_scene: Scene, actor: Actor) -> None:
    repair_undrained(actor.faulty, actor.runtime)
    actor.tick()


def _stranded(scene: Scene) -> None:
    """Prepare rows that a drain made for a paused rule when the pause had been lifted already."""
    _paused(_rule, logged("a", "b", "c"))(scene)
    drain_tenant(scene.store, scene.harness.runtime())
    scene.lapse()
    assert scene.harness.store.part(MongoPauses).resume(_rule(scene), said())


def _long_ago(scene: Scene) -> None:
    """Prepare such rows, of a pause that was lifted so long ago that it is to be forgotten."""
    _stranded(scene)
    scene.harness.change("pauses", _rule(scene).key, lifted_at=scene.harness.now() - timedelta(hours=1))


def _orphaned(scene: Scene) -> None:
    """Prepare such rows where nothing tells any more that there was a pause."""
    _stranded(scene)
    scene.harness.remove_raw("pauses", _rule(scene).key)


def _goes_on(scope: Callable[[Scene], Scope]) -> Callable[[Scene], Iterable[str]]:
    """Check that nothing is paused, and that each pause has one end: each was written with its audit row, or not."""

    def check(scene: Scene) -> Iterable[str]:
        if standing := [one for one in scene.raw("pauses") if one.get("lifted_at") is None]:
            yield f"{standing} still stands"
        told = [row["code"] for row in scene.raw("run_audit") if row["subject"] == scope(scene).subject]
        if told.count(AUDIT_PAUSED) != told.count(AUDIT_RESUMED):
            yield f"pauses and their ends do not match: {told}"
        for collection in ("trigger_subscriptions", "trigger_cursors"):
            for document in scene.raw(collection):
                if marks := [name for name in document if name.endswith("paused_at")]:
                    yield f"{document['_id']} of {collection} is marked by {marks}"

    return check


_OPERATOR = Play(
    name="pause and resume a rule",
    promises=("O09",),
    prepare=logged("a", "b", "c"),
    act=_paused_and_resumed(_rule),
    rules=rules(THING),
    bots=says(nothing),
    check=_goes_on(_rule),
    by_ticks=True,
    sent_again=True,
    must_be_sent=True,
)

OF_PAUSES = (
    _OPERATOR,
    replace(
        _OPERATOR,
        name="pause and resume a rule with more rows in line than a claim takes",
        prepare=owed("a", "b", "c"),
        limits={"claim_batch": 1},
    ),
    replace(
        _OPERATOR,
        name="pause and resume a bot",
        prepare=owed("a", "b", "c"),
        act=_paused_and_resumed(_bot),
        check=_goes_on(_bot),
    ),
    replace(
        _OPERATOR,
        name="pause and resume a tenant",
        act=_paused_and_resumed(_tenant),
        check=_goes_on(_tenant),
    ),
    replace(
        _OPERATOR,
        name="a drain while its rule is resumed",
        prepare=_paused(_rule, logged("a", "b", "c")),
        act=_drains,
        meanwhile=_resumes(_rule),
        finish=_resumes(_rule),
        sent_again=False,
        must_be_sent=False,
    ),
    replace(
        _OPERATOR,
        name="a slice while its rule is resumed",
        prepare=_paused(_rule, owed("a", "b", "c")),
        act=_runs,
        limits={"claim_batch": 1},
        meanwhile=_resumes(_rule),
        finish=_resumes(_rule),
        sent_again=False,
        must_be_sent=False,
    ),
    replace(
        _OPERATOR,
        name="a sweep of what a lifted pause left",
        prepare=_long_ago,
        act=_sweeps,
        sent_again=False,
        must_be_sent=False,
    ),
    replace(
        _OPERATOR,
        name="a repair of what a forgotten pause left",
        prepare=_orphaned,
        act=_repairs,
    ),
)
