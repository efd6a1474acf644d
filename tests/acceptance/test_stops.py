"""Workers are told to stop in turn while there is more to do than they can: nothing is lost, and nothing waits."""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING

import psutil
import pytest

from outbox_core.events.append import new_event
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.acceptance.stack import STOP_GRACE, children
from tests.waiting import wait_until

if TYPE_CHECKING:
    from outbox_core.dev import Process
    from tests.acceptance.stack import Stack

pytestmark = pytest.mark.long

TENANTS = ("acme", "apex", "zeta")
EACH = 300


def claimed(stack: Stack) -> list[dict[str, object]]:
    found = []
    for tenant in TENANTS:
        found += [
            dict(row)
            for row in stack.outbox.tenant(tenant).part(MongoAdministeredEffects).list(state="claimed", limit=2_000)
        ]
    return found


def await_work(stack: Stack, pool: list[int]) -> None:
    """Return when one of these processes starts another bot."""
    seen = len(stack.starts)
    wait_until(lambda: any(pid in pool for *_, pid in stack.starts[seen:]), 20, "it works")


def await_end(worker: Process) -> None:
    wait_until(lambda: worker.poll() is not None, STOP_GRACE.total_seconds(), "it ended by itself")


def await_all_done(stack: Stack) -> None:
    wait_until(lambda: all(stack.all_done(tenant, EACH) for tenant in TENANTS), 60, "the rest")


def told(worker: Process, word: str) -> int:
    return worker.log.read_text("utf-8").count(word)


def tell(worker: Process, pool: list[int], whom: str) -> None:
    for pid in pool if whom == "the whole group" else ():
        os.kill(pid, signal.SIGTERM)
    worker.signal(signal.SIGTERM)


@pytest.mark.alone
@pytest.mark.soak_variants
@pytest.mark.promise("C05", "E41")
@pytest.mark.scenario(44)
@pytest.mark.parametrize("whom", ["the parent", "the whole group"])
def test_workers_asked_to_stop_in_turn_under_load_spend_no_attempt_and_leave_no_effect_to_its_lease(
    stack: Stack, whom: str
) -> None:
    workers = [stack.worker(processes=2) for _ in range(3)]
    pools = [children(worker) for worker in workers]
    stack.beat()
    for tenant in TENANTS:
        stack.subscribe(tenant, "note-it", seconds=0.03)
        entropy = stack.outbox.runtime.entropy
        stack.outbox.append_many(tenant, [new_event(entropy, type="order") for _ in range(EACH)])
    for worker, pool in zip(workers, pools, strict=True):
        await_work(stack, pool)
        tell(worker, pool, whom)
        await_end(worker)
        left = [row for row in claimed(stack) if int(str(row["claimed_by"]).split(":")[1]) == worker.pid]
        assert left == []
    assert claimed(stack) == []
    rows = [
        row
        for tenant in TENANTS
        for row in stack.outbox.tenant(tenant).part(MongoAdministeredEffects).list(limit=2_000)
    ]
    assert {row["attempts"] for row in rows} == {0}
    assert len(stack.starts) == sum(stack.runs.values())
    done = sum(row["state"] == "done" for row in rows)
    assert 0 < done == len(stack.runs) < len(TENANTS) * EACH
    stack.worker(processes=2)
    await_all_done(stack)
    assert set(stack.runs.values()) == {1}


@pytest.mark.promise("C05")
def test_a_shutdown_just_as_a_task_starts_does_not_hang_the_worker(stack: Stack) -> None:
    """Its parent has handed the task over, and forgets it before the child says that it began."""
    worker = stack.worker(processes=1)
    (child,) = children(worker)
    stack.subscribe("acme", "note-it")
    stack.append("acme")
    wait_until(lambda: stack.all_done("acme", 1), 20, "a first effect has run")
    wait_until(lambda: psutil.Process(child).status() == psutil.STATUS_SLEEPING, 20, "the child is idle")
    os.kill(child, signal.SIGSTOP)
    stack.append("acme")
    wait_until(lambda: told(worker, " received") > told(worker, " succeeded"), 20, "a task is handed over")
    parent = psutil.Process(worker.pid)
    wait_until(lambda: parent.status() == psutil.STATUS_SLEEPING, 20, "the task is written to the child's pipe")
    threads = {thread.id for thread in parent.threads()}
    worker.signal(signal.SIGTERM)
    wait_until(lambda: {thread.id for thread in parent.threads()} - threads, 20, "it waits for its pool, with a thread")
    os.kill(child, signal.SIGCONT)
    await_end(worker)
    assert "claimed" not in stack.states("acme")
