"""Real workers that divide new work among them, alone and beside workers of the previous release."""

import os
from collections import Counter

import pytest

from tests.acceptance.last_release import extract_release
from tests.tasks.deployment import pids
from tests.waiting import wait_until

pytestmark = pytest.mark.long


def start(shop, new, old=0, processes=1):
    """Start workers with default limits, and wait until each has run a task."""
    shop.use_default_limits()
    workers = [shop.worker(f"-nnew{number}", f"-c{processes}") for number in range(new)]
    if old:
        path = f"{shop.folder}{os.pathsep}{extract_release(shop.folder)}"
        workers += [shop.worker(f"-nold{number}", f"-c{processes}", PYTHONPATH=path) for number in range(old)]
    wait_until(lambda: sum(bool(one.topics) for one in shop.app.outbox.workers()) == len(workers), 30)
    for result in occupy(shop, len(workers) * processes, 3):
        result.get(30)
    return workers


def occupy(shop, count, seconds):
    results = [shop.sleep.delay(seconds) for _ in range(count)]
    wait_until(lambda: all(pids(shop, result) for result in results), 30)
    return results


def claimed(shop, results):
    """Return the tasks' rows in the order of their claims, once all are done."""
    rows, query = shop.database["trigger_effects"], {"event_id": {"$in": [result.id for result in results]}}
    wait_until(lambda: rows.count_documents({**query, "state": "done"}) == len(results), 90)
    return list(rows.find(query).sort("claimed_at"))


def waited_s(row):
    return (row["claimed_at"] - row["due_at"]).total_seconds()


@pytest.mark.alone
@pytest.mark.promise("E51")
def test_a_burst_reaches_every_free_process_without_a_poll(deploy):
    shop = deploy()
    start(shop, 4, processes=2)
    for _ in range(3):
        wait_until(lambda: not any(one.full for one in shop.app.outbox.workers()))
        rows = claimed(shop, [shop.sleep.delay(2) for _ in range(8)])
        assert set(Counter(row["claimed_by"] for row in rows).values()) == {2}
        assert max(map(waited_s, rows)) < 0.5


@pytest.mark.soak
@pytest.mark.promise("E51")
def test_tasks_and_etas_are_divided_among_the_workers_and_claimed_once(deploy):
    shop = deploy()
    start(shop, 3, processes=4)
    for options in ({}, {"countdown": 2}):
        results = [shop.add.apply_async((1, 1), **options) for _ in range(60)]
        rows = claimed(shop, results)
        assert len({row["claimed_by"] for row in rows}) == 3
        assert {row["claims"] for row in rows} == {1}
        assert min(map(waited_s, rows)) >= 0


@pytest.mark.alone
@pytest.mark.promise("E51")
def test_the_share_of_a_killed_worker_waits_for_one_poll(deploy):
    shop = deploy()
    start(shop, 2, processes=2)[0].kill()
    for _ in range(8):
        (row,) = claimed(shop, [shop.add.delay(1, 1)])
        assert waited_s(row) < 1.5


@pytest.mark.alone
def test_a_worker_that_is_full_of_ordinary_tasks_leaves_durable_ones_to_a_free_worker(deploy):
    shop = deploy()
    start(shop, 2, processes=2)
    assert shop.app.control.add_consumer("ordinary", destination=["celery@new0"], reply=True, timeout=10)
    for _ in range(6):
        shop.ordinary.apply_async((60,), queue="ordinary")
    wait_until(lambda: [one.name for one in shop.app.outbox.workers() if one.full] == ["celery@new0"], 30)
    (free,) = [one.worker_id for one in shop.app.outbox.workers() if not one.full]
    for _ in range(10):
        (row,) = claimed(shop, [shop.add.delay(1, 1)])
        assert row["claimed_by"] == free
        assert waited_s(row) < 3  # The full worker may not have learned yet that the other is free.


@pytest.mark.soak_variants
@pytest.mark.promise("E30", "E42", "O08", "O09")
@pytest.mark.parametrize(("new", "old"), [(2, 1), (3, 0)])
def test_priority_tenants_and_pauses_apply_across_workers(deploy, new, old):
    shop = deploy()
    outbox = shop.app.outbox
    start(shop, new, old)

    occupy(shop, 3, 4)
    low = [shop.sleep.apply_async((0.3,), priority=9) for _ in range(12)]
    high = [shop.sleep.apply_async((0.3,), priority=0) for _ in range(6)]
    # One claim can take calls of both priorities, which then have the same time.
    assert claimed(shop, high)[-1]["claimed_at"] <= claimed(shop, low)[0]["claimed_at"]

    occupy(shop, 3, 4)
    busy = [shop.sleep.apply_async((0.3,), tenant="busy") for _ in range(30)]
    quiet = shop.sleep.apply_async((0.3,), tenant="quiet")
    assert [row["tenant_id"] for row in claimed(shop, [*busy, quiet])].index("quiet") < 9

    assert outbox.pause_bot("add", by="ann", why="a bad release")
    assert outbox.pause_tenant("acme", by="ann", why="it floods us")
    by_name = [shop.add.delay(1, 1) for _ in range(12)]
    by_tenant = [shop.now.apply_async(tenant="acme") for _ in range(12)]
    wait_until(lambda: {shop.row(result)["state"] for result in by_name} == {"paused"}, 30)
    claimed(shop, [shop.now.delay() for _ in range(12)])
    assert {shop.row(result)["claims"] for result in by_tenant} == {0}
    outbox.resume_bot("add", by="bob", why="mended")
    outbox.resume_tenant("acme", by="bob", why="mended")
    assert {row["attempts"] for row in claimed(shop, by_name + by_tenant)} == {0}
