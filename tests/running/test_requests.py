"""Celery's worker features, applied to durable tasks in real workers with `install`."""

import time

import pytest
from celery.exceptions import TaskRevokedError, TimeLimitExceeded

from tests.tasks.deployment import pids
from tests.tasks.processes import has_ended
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T08")


def ask(shop, command):
    (reply,) = getattr(shop.app.control.inspect(timeout=30, limit=1), command)().values()
    return reply


@pytest.mark.quick
def test_a_task_is_inspected_terminated_and_limited_like_any_other(deploy):
    shop = deploy()
    shop.worker()
    running, waiting = shop.sleep.delay(600), shop.add.apply_async((1, 2), countdown=600)
    wait_until(lambda: pids(shop, running) and ask(shop, "active"))
    assert [(one["id"], one["name"], one["args"]) for one in ask(shop, "active")] == [(running.id, "sleep", [600])]
    wait_until(lambda: ask(shop, "scheduled"))
    assert [(one["request"]["id"], one["request"]["args"]) for one in ask(shop, "scheduled")] == [(waiting.id, [1, 2])]

    running.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        running.get(30)
    wait_until(lambda: shop.row(running).get("outcome") == "revoked" and has_ended(pids(shop, running)[0]))

    alert = shop.add.si(2, 3)
    alerted = alert.freeze()
    stuck = shop.hold_gil.apply_async((600,), time_limit=1, link_error=alert)
    with pytest.raises(TimeLimitExceeded):
        stuck.get(30)
    assert alerted.get(30) == 5
    assert shop.row(stuck)["state"] == "failed"
    wait_until(lambda: {"request accepted", "request timeout False", "request failure"} <= set(shop.notes(stuck)))

    alert = shop.add.si(3, 4)
    alerted = alert.freeze()
    refused = shop.refuse.apply_async(link_error=alert)
    assert (alerted.get(30), refused.state) == (7, "FAILURE")


@pytest.mark.long
def test_a_request_class_is_notified_of_termination_and_as_in_celery_not_of_success(deploy):
    shop = deploy()
    shop.worker("-c1")
    quick, stuck = shop.hold_gil.delay(0), shop.hold_gil.delay(600)
    wait_until(lambda: pids(shop, stuck) and "request accepted" in shop.notes(stuck))
    stuck.revoke(terminate=True, signal="SIGKILL")
    wait_until(lambda: "request failure" in shop.notes(stuck))
    assert quick.get(30) == "held"
    assert not {"request success", "request failure"} & set(shop.notes(quick))


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "spawn", "threads", "solo", "gevent"])
@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_each_pool_runs_chains_retries_and_ordinary_tasks(deploy, pool, broker):
    shop = deploy(rabbit=broker == "rabbitmq")
    if pool == "spawn":
        shop.spawn_pool_processes()
    worker = shop.worker(*([] if pool in {"prefork", "spawn"} else ["-P", pool]))
    ordinary = [shop.ordinary.delay(0.05) for _ in range(10)]
    assert (shop.add.s(1, 2) | shop.add.s(3)).delay().get(60) == 6
    assert shop.flaky.delay(2).get(60) == [0, 1]
    assert [result.get(60) for result in ordinary] == [None] * 10
    if pool in {"prefork", "spawn", "gevent"}:
        with pytest.raises(TimeLimitExceeded):
            shop.sleep.apply_async((600,), time_limit=0.5).get(60)
        running = shop.sleep.delay(600)
        wait_until(lambda: pids(shop, running))
        running.revoke(terminate=True)
        wait_until(lambda: shop.row(running).get("outcome") == "revoked")
    last = shop.sleep.delay(2)
    wait_until(lambda: pids(shop, last))
    claims = shop.row(last)["claims"]  # A claim is released if a new pool process is slow to start.
    assert worker.stop() == 0
    assert (shop.row(last)["state"], shop.row(last)["claims"], len(pids(shop, last))) == ("done", claims, 1)


@pytest.mark.soak_variants
@pytest.mark.parametrize("option", ["--max-tasks-per-child=1", "--max-memory-per-child=1"])
def test_processes_are_recycled_after_each_task(deploy, option):
    shop = deploy()
    results = [shop.sleep.delay(0) for _ in range(4)]
    shop.worker("-c1", option)
    assert [result.get(60) for result in results] == ["slept"] * 4
    assert len({pid for result in results for pid in pids(shop, result)}) == 4


@pytest.mark.long
def test_the_pool_scales_up_for_durable_tasks(deploy):
    shop = deploy()
    shop.worker("--autoscale=4,0")
    results = [shop.sleep.delay(600) for _ in range(4)]
    wait_until(lambda: len({pid for result in results for pid in pids(shop, result)}) == 4)


@pytest.mark.long
def test_queues_are_added_and_cancelled_while_the_worker_runs(deploy):
    shop = deploy()
    shop.worker()
    first = shop.routed.delay()
    shop.app.control.add_consumer("mail.eu", reply=True, limit=1, timeout=30)
    assert first.get(30)[0] == "mail.eu"
    shop.app.control.cancel_consumer("mail.eu", reply=True, limit=1, timeout=30)
    wait_until(lambda: "mail.eu" not in [queue["name"] for queue in ask(shop, "active_queues")])
    second = shop.routed.delay()
    assert shop.add.apply_async((1, 2), countdown=3).get(30) == 3
    assert shop.row(second)["claims"] == 0


@pytest.mark.long
def test_a_stamp_revokes_running_and_waiting_tasks(deploy):
    shop = deploy()
    shop.worker("-c1")
    calls = [shop.sleep.s(600), shop.sleep.s(600)]
    for call in calls:
        call.stamp(order="17")
    results = [call.delay() for call in calls]
    wait_until(lambda: ask(shop, "active"))
    shop.app.control.revoke_by_stamped_headers({"order": "17"}, terminate=True)
    wait_until(lambda: [shop.row(result).get("outcome") for result in results] == ["revoked"] * 2)
    assert shop.add.delay(1, 2).get(30) == 3


@pytest.mark.soak
@pytest.mark.parametrize("prefetch", [True, False])
@pytest.mark.parametrize(("count", "seconds"), [(300, 0.2), (9_000, 0.002)])
def test_ordinary_tasks_progress_beside_a_durable_backlog(deploy, prefetch, count, seconds):
    shop = deploy(worker_disable_prefetch=not prefetch)
    with shop.app.outbox.batch():
        for _ in range(count):
            shop.sleep.apply_async((seconds,), ignore_result=True)
    shop.worker()
    wait_until(shop.notes)
    assert [result.get(30) for result in [shop.ordinary.delay(0) for _ in range(10)]] == [None] * 10
    assert shop.database["trigger_effects"].count_documents({"state": "pending"}) > count * 2 / 3


@pytest.mark.long
def test_an_idle_worker_logs_nothing_and_names_an_unknown_task(deploy):
    shop = deploy()
    worker = shop.worker()
    shop.beat()
    assert shop.add.apply_async((1, 2), countdown=2).get(30) == 3
    wait_until(lambda: "succeeded" in worker.log.read_text())
    logged = worker.log.read_text()
    time.sleep(4)
    assert worker.log.read_text() == logged
    shop.app.task(name="newer", shared=False)(has_ended).delay(1)
    wait_until(lambda: "has no durable task 'newer'" in worker.log.read_text())
