"""The plays of dead letters, of every kind, that an operator replays or discards."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.engine.model.dead_letters import Settling
from outbox_core.errors import DefinitiveError
from outbox_core.operations.dead_letters import DeadLetters, dead_filter
from tests.harness.surroundings import as_observed
from tests.oracle import Rest
from tests.simulation.crash.lifecycle_plays import LETTERS
from tests.simulation.crash.plays import THING, Play, drained, logged, nothing, rules, says
from tests.simulation.play import run_whole

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tests.simulation.crash.scene import Actor, Scene

DISCARDED = Rest("done", "discarded")
EVENT_LETTER = "{tenant}|#event|{tenant}|broken"


def _fail(_run: object) -> None:
    raise DefinitiveError("no luck")


def _given_up(*event_ids: str) -> Callable[[Scene], None]:
    """Prepare a dead letter of a launch for each event."""

    def prepare(scene: Scene) -> None:
        logged(*event_ids)(scene)
        drained(scene)
        run_whole(scene.store, scene.harness.runtime({"bot": _fail}))
        scene.lapse()

    return prepare


def _died_and_mended(scene: Scene) -> None:
    """Prepare the letter of an event that could not be read when it was drained, and can be by now."""
    logged("a", "broken", "b")(scene)
    key = join_key(scene.tenant, "broken")
    (before,) = [event for event in scene.raw("board_events") if event["_id"] == key]
    scene.harness.change("board_events", key, type=17)
    drained(scene)
    scene.harness.change("board_events", key, type=before["type"])


def _settles(settling: Settling) -> Callable[[Scene, Actor], None]:
    def act(scene: Scene, actor: Actor) -> None:
        letters = DeadLetters(as_observed(actor.faulty), actor.runtime, scene.tenant, dead_filter())
        settle = letters.replay if settling is Settling.REPLAY else letters.discard
        # Two letters a page.
        settle(by=actor.name, why="mended", rate=2)

    return act


def _once_each(code: str, *keys: str) -> Callable[[Scene], Iterable[str]]:
    """Check that each letter was settled by one command alone: audited once, with one entry in its history."""

    def check(scene: Scene) -> Iterable[str]:
        letters = [key.format(tenant=scene.tenant) for key in keys]
        audited = {row["subject"]: row["by"] for row in scene.raw("run_audit")}
        found = Counter((row["code"], row["subject"]) for row in scene.raw("run_audit"))
        if found != Counter((code, letter) for letter in letters):
            yield f"what is audited is {found}, where {letters} were settled"
        for row in scene.raw("trigger_effects"):
            if row["_id"] not in letters:
                continue
            told = [entry["by"] for entry in row["history"] if entry.get("by")]
            if told != [audited.get(row["_id"])]:
                yield f"{row['_id']} is audited as settled by {audited.get(row['_id'])}, and itself tells of {told}"
            if row["_id"] == EVENT_LETTER.format(tenant=scene.tenant) and row["state"] != "done":
                yield f"the letter of the event is {row['state']} still"

    return check


_LAUNCHES = ("{tenant}|a|s", "{tenant}|b|s", "{tenant}|c|s")
_OF_ROWS = Play(
    name="replay dead letters",
    promises=("O01",),
    prepare=_given_up("a", "b", "c"),
    act=_settles(Settling.REPLAY),
    rules=rules(THING),
    bots=says(nothing),
    check=_once_each("dead-letter:replayed", *_LAUNCHES),
    sent_again=True,
    must_be_sent=True,
)
(_OF_DELIVERIES,) = [play for play in LETTERS if play.name == "an operator settles letters"]


def _settle_deliveries(scene: Scene, actor: Actor) -> None:
    """Ask for the replay, and be content without it."""
    journal = scene.journal
    journal.ask("consumer-replayed", lambda: _settles(Settling.REPLAY)(scene, actor), sure=False)
    journal.ask("letter-resolved", lambda: _settles(Settling.DISCARD)(scene, actor), sure=False)


OF_LETTERS = (
    _OF_ROWS,
    replace(
        _OF_ROWS,
        name="discard dead letters",
        act=_settles(Settling.DISCARD),
        rules=rules(replace(THING, rests=frozenset({DISCARDED}))),
        check=_once_each("dead-letter:discarded", *_LAUNCHES),
    ),
    replace(
        _OF_ROWS,
        name="match a dead event again",
        prepare=_died_and_mended,
        check=_once_each("dead-letter:rematched", EVENT_LETTER),
        rematched=(EVENT_LETTER,),
        lost=("{tenant}|broken|s",),
    ),
    replace(
        _OF_DELIVERIES,
        name="settle dead letters of deliveries",
        promises=("O01", "L11"),
        act=_settle_deliveries,
    ),
)
