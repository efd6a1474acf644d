"""Steps on real workers with default settings, and without beat."""

import os
import signal
import threading
from contextlib import contextmanager

import pytest
from celery.exceptions import SoftTimeLimitExceeded, TaskRevokedError, TimeLimitExceeded

from tests.tasks.deployment import pids
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T12")]


@pytest.fixture
def shop(deploy):
    shop = deploy(imports=["tests.tasks.stepping"])
    shop.use_default_limits()
    return shop


def send(shop, name, *args, **options):
    return shop.app.send_task(name, args, durable=True, **options)


def await_wait(shop, result, name):
    wait_until(lambda: name in (shop.row(result).get("waits_for") or ""))


@contextmanager
def captured_events(app):
    events = []
    consuming = threading.Event()
    with app.connection_for_read() as connection:
        receiver = app.events.Receiver(connection, handlers={"*": events.append})
        receiver.on_consume_ready = lambda *_, **__: consuming.set()
        thread = threading.Thread(target=receiver.capture, daemon=True)
        thread.start()
        try:
            assert consuming.wait(30)
            yield events
        finally:
            receiver.should_stop = True
            thread.join(30)


def test_time_limits_apply_to_each_run_and_not_to_waits(shop):
    shop.worker("--soft-time-limit=2", "--time-limit=3")
    within, beyond = send(shop, "slow_runs", 1.1, 1.1, 1.1), send(shop, "slow_runs", 0, 60)
    assert within.get(90) == "finished"
    with pytest.raises(SoftTimeLimitExceeded):
        beyond.get(30)
    assert [shop.row(result)["claims"] for result in (within, beyond)] == [3, 2]


@pytest.mark.parametrize(
    ("pool", "other"), [("prefork", "slow_runs"), ("prefork", "ordinary"), ("threads", "slow_runs")]
)
def test_a_run_learns_that_a_durable_or_an_ordinary_call_wants_its_process(shop, pool, other):
    shop.worker(f"--pool={pool}")
    holder = send(shop, "until_wanted")
    wait_until(lambda: "has room" in shop.notes(holder))
    for _ in range(2):
        shop.app.send_task(other, (3,), durable=other != "ordinary")
    holder.get(60)


def test_a_busy_prefork_pool_shares_writes_although_members_are_killed_revoked_and_interrupted(shop):
    killed, revoked, *others = [send(shop, "many_steps", 400, tenant=f"t{number % 3}") for number in range(11)]
    interrupted = send(shop, "many_steps", 40_000, soft_time_limit=2)
    shop.worker("-c12")

    def steps(result):
        return [note for note in shop.notes(result) if isinstance(note, dict)]

    wait_until(lambda: sum(any(step["is_shared"] for step in steps(result)) for result in others) > 1, 60)
    wait_until(lambda: steps(killed))
    os.kill(steps(killed)[0]["pid"], signal.SIGKILL)
    revoked.revoke()
    assert [result.get(120) for result in (killed, *others)] == [sum(range(400))] * 10
    assert [len(steps(result)) for result in others] == [400] * 9
    assert len(steps(killed)) <= 401
    assert isinstance(revoked.get(30, propagate=False), TaskRevokedError)
    assert isinstance(interrupted.get(30, propagate=False), SoftTimeLimitExceeded)


def test_a_later_run_gets_results_of_many_megabytes(shop):
    shop.worker()
    result = send(shop, "large_results")
    await_wait(shop, result, "go")
    shop.app.outbox.signal(result.id, "go")
    assert result.get(60) == [3_000_000, 2_000_000]
    assert [shop.notes(result).count(name) for name in ("first", "second")] == [1, 1]


def test_the_hard_time_limit_ends_a_resumed_run(shop):
    shop.worker()
    result = send(shop, "slow_runs", 0, 60, time_limit=2)
    with pytest.raises(TimeLimitExceeded):
        result.get(60)
    assert shop.row(result)["claims"] == 2


@pytest.mark.parametrize("pool", ["prefork", "threads"])
@pytest.mark.parametrize("name", ["every_step", "every_step_awaited"])
def test_more_tasks_than_the_pool_holds_take_every_kind_of_step(shop, name, pool):
    shop.worker(f"--pool={pool}")
    results = [send(shop, name) for _ in range(6)]
    for result in results:
        await_wait(shop, result, "go")
    for number, result in enumerate(results):
        shop.app.outbox.signal(result.id, "go", number)
    assert [result.get(60) for result in results] == [["first", "second", number + 1] for number in range(6)]
    assert [shop.notes(result).count("first") for result in results] == [1] * 6
    assert sorted(one["task"] for one in shop.database["written"].find()) == sorted(result.id for result in results)


@pytest.mark.soak_variants
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_suspension_is_neither_a_failure_nor_a_retry_in_events_and_signals(shop, pool):
    worker = shop.worker("--task-events", f"--pool={pool}")
    with captured_events(shop.app) as events:
        result = send(shop, "every_step")

        def kinds():
            return [event["type"] for event in events if event.get("uuid") == result.id]

        await_wait(shop, result, "go")
        assert not result.ready()
        shop.app.outbox.signal(result.id, "go", 1)
        wait_until(lambda: "task-succeeded" in kinds())
    assert [kind for kind in kinds() if kind not in {"task-received", "task-started"}] == ["task-succeeded"]
    assert [note for note in shop.notes(result) if note.startswith("task_") and "run" not in note] == ["task_success"]
    assert "Traceback" not in worker.log.read_text()


@pytest.mark.promise("T13")
@pytest.mark.parametrize("child_state", ["scheduled", "waiting"])
def test_revoking_a_waiting_parent_revokes_its_child(shop, child_state):
    shop.worker()
    child = shop.add.s(1, 2).set(countdown=3600) if child_state == "scheduled" else shop.app.signature("every_step")
    result = send(shop, "parent", child)
    await_wait(shop, result, "child")
    row = shop.database["trigger_effects"].find_one({"bot_id": child.task})
    child_result = shop.app.AsyncResult(row["event_id"])
    if child_state == "waiting":
        await_wait(shop, child_result, "go")
    result.revoke()
    for one in (result, child_result):
        with pytest.raises(TaskRevokedError):
            one.get(30)
        wait_until(lambda one=one: shop.row(one).get("outcome") == "revoked")
    assert "resumed" not in shop.notes(result)


@pytest.mark.promise("T13")
def test_a_parent_stays_revoked_when_its_running_child_ends(shop):
    shop.worker()
    result = send(shop, "parent", shop.sleep.s(3))
    await_wait(shop, result, "child")
    child = shop.app.AsyncResult(shop.database["trigger_effects"].find_one({"bot_id": "sleep"})["event_id"])
    wait_until(lambda: pids(shop, child))
    result.revoke()
    wait_until(lambda: not shop.database["trigger_effects"].count_documents({"state": {"$ne": "done"}}))
    assert (shop.row(result)["outcome"], result.state) == ("revoked", "REVOKED")
    assert "resumed" not in shop.notes(result)


LINGERING = """
import pathlib, time
from outbox_core import DurableTask

@app.task(name="linger", base=DurableTask, bind=True)
def linger(self):
    self.step.run("work", int)
    while not pathlib.Path("signalled").exists():
        time.sleep(0.05)
"""


def test_a_signal_that_arrives_during_the_only_run_and_is_never_read_is_logged(shop):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(LINGERING)
    worker = shop.worker()
    result = send(shop, "linger")
    wait_until(lambda: shop.row(result).get("steps"))
    shop.app.outbox.signal(result.id, "late")
    (shop.folder / "signalled").touch()
    wait_until(lambda: "without reading 1 of its signals: 'late'" in worker.log.read_text())
