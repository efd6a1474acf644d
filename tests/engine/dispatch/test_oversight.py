"""Real workers list themselves, and terminate tasks for an operator who has only MongoDB."""

import signal
import time

import pytest
from celery import chord
from celery.exceptions import ChordError, TaskRevokedError

from tests.engine.dispatch.helpers import terminate
from tests.tasks.deployment import pids
from tests.tasks.processes import has_ended
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("O12")]


def test_a_worker_reports_its_start_its_queues_its_load_and_its_shutdown(deploy):
    shop = deploy()
    shop.use_default_limits()
    outbox = shop.app.outbox
    process = shop.worker("-n", "one@here", "-c1")
    wait_until(outbox.workers)
    (worker,) = outbox.workers()
    assert (worker.name, worker.queues, worker.default_queue) == ("one@here", ("celery",), "celery")
    assert (worker.pool, worker.concurrency, worker.running, worker.alive) == ("prefork", 1, 0, True)
    assert "sleep" in worker.tasks
    assert "ordinary" not in worker.tasks

    routed = shop.add.apply_async((1, 2), queue="reports")
    assert "no live worker consumes its queue reports; they consume celery" in outbox.task(routed.id).reasons[0]
    shop.app.control.add_consumer("reports")
    wait_until(lambda: outbox.workers()[0].queues == ("celery", "reports"))
    assert routed.get(30) == 3

    running = shop.sleep.delay(600)
    wait_until(lambda: pids(shop, running) and outbox.workers()[0].running == 1)
    assert outbox.task(running.id).status.startswith("running on one@here for ")
    assert "the only process of one@here is busy" in outbox.task(shop.add.delay(1, 1).id).reasons[0]

    terminate(outbox, running.id)
    wait_until(lambda: shop.row(running)["state"] == "done")
    assert process.stop() == 0
    (worker,) = outbox.workers()
    assert (worker.alive, worker.stopped, worker.queues) == (False, True, ())


@pytest.mark.parametrize(("pool", "backend"), [("prefork", {}), ("prefork", {"backend": "outbox"}), ("gevent", {})])
def test_a_terminated_task_is_revoked_and_fails_its_chord(deploy, pool, backend):
    shop = deploy(**backend)
    shop.use_default_limits()
    outbox = shop.app.outbox
    shop.worker("-P", pool)
    member = shop.sleep.s(600)
    running = member.freeze()
    body = chord([member, shop.add.s(1, 2)], shop.describe.s()).delay()
    wait_until(lambda: pids(shop, running))
    asked_at = time.monotonic()
    assert terminate(outbox, running.id)
    wait_until(lambda: shop.row(running).get("outcome") == "revoked")
    assert time.monotonic() - asked_at < 5
    with pytest.raises(TaskRevokedError):
        running.get(30)
    with pytest.raises(ChordError):
        shop.app.AsyncResult(body.id).get(30)
    if pool == "prefork":
        wait_until(lambda: has_ended(pids(shop, running)[0]))
    detail = outbox.task(running.id)
    assert detail.status.startswith("terminated ")
    assert [(one.what, one.by, one.why) for one in detail.explanation.asked] == [("terminated", "ann", "it is stuck")]
    assert shop.add.delay(2, 3).get(30) == 5
    assert len(pids(shop, running)) == 1


def test_a_terminated_transactional_task_commits_nothing(deploy):
    shop = deploy()
    shop.use_default_limits()
    shop.database.create_collection("inserted")
    shop.worker()
    running = shop.insert.delay(15)
    wait_until(lambda: pids(shop, running))
    assert terminate(shop.app.outbox, running.id)
    wait_until(lambda: shop.row(running).get("outcome") == "revoked")
    assert shop.database["inserted"].count_documents({}) == 0
    assert len(pids(shop, running)) == 1


def test_a_pool_that_cannot_terminate_lets_the_run_finish(deploy):
    shop = deploy()
    outbox = shop.app.outbox
    shop.worker("-P", "threads")
    running = shop.sleep.delay(4)
    wait_until(lambda: pids(shop, running) and outbox.workers())
    assert terminate(outbox, running.id)
    assert "the threads pool cannot terminate a task" in outbox.task(running.id).reasons[0]
    assert running.get(30) == "slept"
    assert "this pool cannot terminate it" in (shop.folder / "0.log").read_text()


def test_a_task_whose_worker_died_before_terminating_it_does_not_run_again(deploy):
    shop = deploy()
    first = shop.worker()
    running = shop.sleep.delay(600)
    wait_until(lambda: pids(shop, running))
    first.kill()
    assert terminate(shop.app.outbox, running.id)
    shop.worker()
    with pytest.raises(TaskRevokedError):
        running.get(90)
    assert len(pids(shop, running)) == 1


def test_terminating_a_task_ends_the_warm_shutdown_that_waits_for_it(deploy):
    shop = deploy()
    shop.use_default_limits()
    outbox = shop.app.outbox
    process = shop.worker("-c2")
    running = shop.sleep.delay(600)
    wait_until(lambda: pids(shop, running))
    process.signal(signal.SIGTERM)
    wait_until(lambda: outbox.workers() and not outbox.workers()[0].queues)
    assert "is shutting down" in outbox.task(shop.add.delay(1, 1).id).reasons[0]
    assert outbox.find_tasks(running.id).change("terminate", by="ann", why="deploy").settled == 1
    wait_until(lambda: process.poll() is not None)
    assert shop.row(running)["outcome"] == "revoked"
    with pytest.raises(TaskRevokedError):
        running.get(10)
