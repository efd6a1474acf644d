"""Casts of dead letters: operators who replay and discard them against one another, and against workers."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.dead_letters import DeadFilter, Settling
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.run.slice import run_slice
from outbox_core.errors import DefinitiveError
from outbox_core.operations.dead_letters import settle_dead_letters
from outbox_core.operations.replay import RateLimiter
from tests.harness.surroundings import as_observed
from tests.oracle import DELIVERED, Rest, Rule
from tests.simulation.interleave.cast import LEASE, cast
from tests.simulation.interleave.casts import materialized, rule
from tests.simulation.interleave.scheduler import Budget
from tests.simulation.play import run_whole

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.engine.store.store import Tenant
    from outbox_core.subscriptions.runtime import Runtime
    from tests.simulation.interleave.cast import Judge, Play
    from tests.simulation.interleave.stage import Stage

LETTERS = ("a", "b")
BECAME = {"delivered": ("replay", "dead-letter:replayed"), "discarded": ("discard", "dead-letter:discarded")}


def _fail(_run: object) -> None:
    raise DefinitiveError("no luck")


def _given_up(stage: Stage, *rests: Rest) -> datetime:
    """Have a dead letter of a launch for each event; return a time after their parking."""
    rule(stage, promised=Rule(sub_id="s", rests=frozenset(rests)))
    materialized(stage, *LETTERS)
    stage.at_first(lambda first: run_whole(first.store, first.harness.runtime({"bot": _fail})))
    return stage.harness.now() + LEASE / 2


def _settles(name: str, settling: Settling, until: datetime) -> Play:
    """Return an operator who settles the letters one by one."""
    said = OperatorRequest(by=name, why="mended", operation=name)

    def play(store: Tenant, runtime: Runtime) -> None:
        # A letter a page.
        settle_dead_letters(
            as_observed(store), runtime, settling, said, DeadFilter(until=until), limiter=RateLimiter(runtime, 1)
        )

    return play


def _settled(stage: Stage, until: datetime) -> Judge:
    def judge() -> None:
        # Whoever died on the way has left letters: the same again goes on with these.
        _settles("last", Settling.REPLAY, until)(stage.store, replace(stage.runtime(), stopping=lambda: False))
        stage.come_to_rest()
        stage.judge()
        audited = Counter(row["subject"] for row in stage.read("run_audit"))
        assert audited == Counter(f"acme|{letter}|s" for letter in LETTERS)
        codes = {row["subject"]: row["code"] for row in stage.read("run_audit")}
        for row in stage.read("trigger_effects"):
            edge, code = BECAME[row["outcome"]]
            assert codes[row["_id"]] == code, f"{row['_id']} is {row['outcome']}, and audited as {codes[row['_id']]}"
            assert [one["edge"] for one in row["history"]][:2] == ["fail", edge]

    return judge


@cast(Budget(waits=0), transient=True)
def two_operators_replay_and_a_worker_runs(stage: Stage) -> Judge:
    """Each letter is replayed by one of them and runs once, whoever comes late with what it has read (O01)."""
    until = _given_up(stage, DELIVERED)
    for name in ("ann", "bob"):
        stage.actor(name, _settles(name, Settling.REPLAY, until))
    stage.actor("worker", run_slice)
    return _settled(stage, until)


@cast(Budget(waits=0), transient=True)
def one_operator_replays_what_another_discards(stage: Stage) -> Judge:
    """Each letter comes to one of the two, and the audit says which (O01)."""
    until = _given_up(stage, DELIVERED, Rest("done", "discarded"))
    stage.actor("ann", _settles("ann", Settling.REPLAY, until))
    stage.actor("bob", _settles("bob", Settling.DISCARD, until))
    stage.actor("worker", run_slice)
    return _settled(stage, until)
