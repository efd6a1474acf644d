"""Operators hold things still under a real worker, beat and broker: nothing is requested, and all of it runs later."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from outbox_core.engine.model.outcomes import DELIVERED
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from tests.acceptance.stack import await_ticks, received
from tests.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

    from outbox_core.dev import Process
    from tests.acceptance.stack import Stack

pytestmark = [pytest.mark.long, pytest.mark.promise("O09")]

SEEN_S = 30.0
"""How long a busy machine may take for what takes a second or two."""


def await_quiet(worker: Process, beat: Process) -> None:
    """Wait until the worker makes no request over several ticks."""

    def quiet() -> bool:
        before = received(worker)
        await_ticks(beat, 4)
        return received(worker) == before

    wait_until(quiet, SEEN_S, "no more work")


@pytest.fixture
def beat(stack: Stack) -> Process:
    return stack.beat()


@pytest.fixture
def worker(stack: Stack) -> Process:
    """A worker that runs; one event of `acme` is done already."""
    started = stack.worker(processes=1)
    stack.subscribe("acme", "note-it")
    stack.append("acme")
    wait_until(lambda: stack.all_done("acme", 1), SEEN_S, "the first row is done")
    return started


def test_a_paused_tenant_costs_no_request_and_all_of_it_runs_once_when_it_resumes(
    stack: Stack, worker: Process, beat: Process
) -> None:
    assert stack.outbox.pause_tenant("acme", by="ann", why="its bots flood the forge") is True
    await_quiet(worker, beat)
    stack.append("acme", 30)
    before = received(worker)
    await_ticks(beat)
    assert received(worker) == before
    assert stack.states("acme") == {f"done:{DELIVERED}": 1}
    stack.subscribe("apex", "note-it")
    stack.append("apex", 2)
    wait_until(lambda: stack.all_done("apex", 2), SEEN_S, "another tenant goes on")
    assert stack.states("acme") == {f"done:{DELIVERED}": 1}
    assert stack.outbox.resume_tenant("acme", by="bob", why="mended").changed is True
    wait_until(lambda: stack.all_done("acme", 31), SEEN_S, "all of it ran")
    assert sorted(stack.runs.values()) == [1] * 33


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "scope",
    [
        Scope(PauseKind.SUBSCRIPTION, "acme", "rule"),
        Scope(PauseKind.BOT, "acme", "note-it"),
        Scope(PauseKind.BOT, "", "note-it"),
    ],
    ids=str,
)
def test_effects_of_a_paused_subscription_wait_and_run_once_after_it_is_resumed(
    stack: Stack, worker: Process, beat: Process, scope: Scope
) -> None:
    stack.subscribe("acme", "count-it", sub_id="other")
    assert stack.outbox.pause(scope, by="ann", why="a bad release") is True
    stack.append("acme", 20)
    made = {"paused": 20, f"done:{DELIVERED}": 21}
    wait_until(lambda: stack.states("acme") == made, SEEN_S, "the rows wait, and the other rule's are done")
    await_quiet(worker, beat)
    before = received(worker)
    await_ticks(beat)
    assert received(worker) == before
    assert stack.states("acme") == made
    resumed = stack.outbox.resume(scope, by="bob", why="mended")
    # A sweep that comes between its two writes lets some of the rows go on itself.
    assert resumed.changed
    assert resumed.rows <= 20
    wait_until(lambda: stack.all_done("acme", 41), SEEN_S, "all of it ran")
    assert sorted(stack.runs.values()) == [1] * 41


def test_effects_that_wait_in_a_queue_when_their_subscription_is_paused_spend_no_attempt(
    stack: Stack, worker: Process
) -> None:
    stack.subscribe("acme", "hold-it", sub_id="first")
    stack.append("acme")
    wait_until(lambda: len(stack.starts) == 2, SEEN_S, "a bot is in hand")
    stack.append("acme", 5)
    stack.outbox.pause_bot("note-it", by="ann", why="a bad release")
    stack.outbox.pause_bot("hold-it", by="ann", why="a bad release")
    # An effect that was claimed ahead before the pause may start until the worker releases it.
    wait_until(lambda: stack.states("acme")["claimed"] == 1, SEEN_S, "only the running bot is claimed")
    stack.release()

    def waits() -> bool:
        states = stack.states("acme")
        # The bot that was in hand ends, and so may what was claimed with it.
        return states.keys() == {"paused", f"done:{DELIVERED}"} and states["paused"] >= 10

    wait_until(waits, SEEN_S, "the rest waits")
    for bot_id in ("note-it", "hold-it"):
        stack.outbox.resume_bot(bot_id, by="bob", why="mended")
    wait_until(lambda: stack.all_done("acme", 13), SEEN_S, "all of it ran")
    assert {attempt for _, attempt, _ in stack.starts} == {1}
    assert sorted(stack.runs.values()) == [1] * 13
    del worker


def test_a_paused_consumer_resumes_from_its_cursor(stack: Stack, tmp_path: Path) -> None:
    names = {"OUTBOX_BOTS": "tests.acceptance.observers", "OUTBOX_CONSUMER_POLL": "250ms"}
    names |= {"OUTBOX_CONSUMER_IDLE_STEP": "100ms", "OUTBOX_CONSUMER_IDLE_CAP": "1s", "OUTBOX_CONSUMER_LEASE": "3500ms"}
    boards, consumers = stack.outbox.boards("acme"), stack.outbox.consumers("acme")
    boards.create_board("bugs", ["todo"])
    for number in range(4):
        boards.create_card("bugs", "A card", card_id=f"c{number}")
    consumers.register("plain", start="beginning")
    stack.worker(processes=1, **names)
    beat = stack.beat(**names)
    trace = tmp_path / "plain.returns"

    def told() -> int:
        return len(trace.read_text("utf-8").splitlines()) if trace.exists() else 0

    boards.delete_card("c0")
    wait_until(lambda: told() == 1, SEEN_S, "the first is told")
    assert stack.outbox.pause_consumer("acme", "plain", by="ann", why="its cache is rebuilt") is True
    for number in range(1, 4):
        boards.delete_card(f"c{number}")
    await_ticks(beat)
    assert told() == 1
    assert [(one.scope.name, one.by) for one in stack.outbox.paused()] == [("plain", "ann")]
    assert stack.outbox.resume_consumer("acme", "plain", by="bob", why="it is rebuilt").changed is True
    wait_until(lambda: told() == 4, SEEN_S, "all are told")
    assert stack.outbox.paused() == []
