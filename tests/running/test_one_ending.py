"""On real workers, a stop and the run's own ending race, and every report follows the one that is stored."""

import time

import pytest

from outbox_core.worker.celery.stopping import TERMINATE_GRACE_S
from tests.tasks.stopped import prepared
from tests.waiting import wait_until
from tests.workflows.releases import OPERATOR

pytestmark = [pytest.mark.long, pytest.mark.promise("T18", "T32")]

_UNTIL_SEEN_S = 2.5
"""A worker has read a stored termination by then. Nothing shows that it has chosen not to interrupt a run."""


@pytest.fixture
def shop(deploy):
    return prepared(deploy())


def reaching(shop, result, what):
    wait_until(lambda: what in shop.notes(result), 60)
    return result


def ended(shop, result):
    wait_until(lambda: shop.row(result)["state"] in {"done", "failed"}, 60)
    assert shop.add.delay(1, 2).get(30) == 3  # A further claim would have been made by now.
    signals = [what for what in shop.notes(result) if what.startswith("revoked, ")]
    return shop.row(result).get("outcome"), shop.app.AsyncResult(result.id).state, signals


def terminate(shop, result, how):
    if how == "revoke":
        result.revoke(terminate=True)
    else:
        assert shop.app.outbox.find_tasks(result.id).change("terminate", **OPERATOR).settled


@pytest.mark.parametrize("how", ["revoke", "operator"])
def test_a_step_in_finally_does_not_repeat_the_signal(shop, how):
    shop.worker()
    result = reaching(shop, shop.tidy.delay(), "work")
    terminate(shop, result, how)
    assert ended(shop, result) == ("revoked", "REVOKED", ["revoked, terminated=True"])
    assert shop.row(result)["claims"] == 1


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_task_that_has_returned_is_not_terminated_in_its_handler(shop, pool):
    shop.worker("-P", pool)
    result = reaching(shop, shop.report.delay(), "on_success")
    terminate(shop, result, "revoke")
    time.sleep(0.3)
    (shop.folder / "on_success").touch()
    assert ended(shop, result) == ("delivered", "SUCCESS", [])
    assert "on_success ended" in shop.notes(result)


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_handler_that_hangs_is_interrupted_and_the_success_stands(shop, pool):
    shop.worker("-P", pool)
    result = reaching(shop, shop.report.delay(), "on_success")
    terminate(shop, result, "revoke")
    assert ended(shop, result) == ("delivered", "SUCCESS", [])


def test_a_run_that_is_killed_in_its_handler_leaves_no_success_in_redis(shop):
    shop.worker()
    result = reaching(shop, shop.stubborn.delay(), "on_success")
    terminate(shop, result, "revoke")
    assert ended(shop, result) == ("revoked", "REVOKED", ["revoked, terminated=True"])


def test_a_run_that_is_killed_after_its_commit_has_succeeded(shop):
    shop.worker()
    result = reaching(shop, shop.app.tasks["committed"].delay(), "on_success")
    terminate(shop, result, "revoke")
    wait_until(lambda: not any(shop.app.control.inspect().active().values()), 60)
    assert ended(shop, result) == ("delivered", "SUCCESS", [])


def test_no_worker_reports_a_run_as_revoked_that_its_pool_cannot_end(shop):
    for name in ("first", "second"):
        shop.worker("-Pthreads", f"-n{name}")
    result = reaching(shop, shop.charge.delay(), "charge")
    terminate(shop, result, "revoke")
    wait_until(lambda: [*shop.app.control.inspect().revoked().values()] == [[result.id]] * 2)
    assert not result.ready()
    (shop.folder / "charge").touch()
    assert ended(shop, result) == ("delivered", "SUCCESS", [])


@pytest.mark.parametrize(
    ("pool", "how", "stop"),
    [
        ("threads", "to_thread", "terminate"),
        ("threads", "own executor", "time limit"),
        ("threads", "anyio", "terminate"),
        ("gevent", "to_thread", "terminate"),
        ("prefork", "timeout", None),
    ],
)
def test_an_undo_follows_the_thread_of_its_step(shop, pool, how, stop):
    shop.worker("-P", pool)
    result = reaching(shop, shop.rent.apply_async((how,), time_limit=1 if stop == "time limit" else None), "rent")
    if stop == "terminate":
        terminate(shop, result, "operator")
    time.sleep(_UNTIL_SEEN_S + (TERMINATE_GRACE_S if pool == "gevent" else 0))
    assert shop.row(result)["state"] == "claimed"
    (shop.folder / "rent").touch()
    wait_until(lambda: "undo" in shop.notes(), 60)
    assert [what for what in shop.notes() if what in {"rent ended", "undo"}] == ["rent ended", "undo"]


def test_a_worker_fails_only_the_wait_that_is_inside_a_timeout(shop):
    shop.worker("-Pthreads")
    inside, outside = (shop.limited.delay(around_wait=one) for one in (True, False))
    assert [ended(shop, one)[1] for one in (inside, outside)] == ["FAILURE", "SUCCESS"]
    assert "[wait-in-timeout:limited]" in str(inside.result)
    assert shop.row(inside)["claims"] == 1


def test_thread_outlives_run_fires(shop):
    worker = shop.worker("-Pthreads")
    assert ended(shop, shop.impatient.delay(0.1))[1] == "FAILURE"
    (shop.folder / "impatient").touch()
    assert "[thread-outlives-run:impatient]" in worker.log.read_text()


def test_thread_outlives_run_passes(shop):
    worker = shop.worker("-Pthreads")
    (shop.folder / "impatient").touch()
    assert ended(shop, shop.impatient.delay(60))[1] == "SUCCESS"
    assert "thread-outlives-run" not in worker.log.read_text()


def test_the_time_limit_ends_a_thread_for_which_an_undo_waits(shop):
    shop.worker()
    result = reaching(shop, shop.rent.apply_async(("timeout",), time_limit=2), "rent")
    wait_until(lambda: "undo" in shop.notes(), 60)
    assert (shop.row(result)["error_class"], "rent ended" in shop.notes()) == ("TimeLimitExceeded", False)


def test_a_termination_by_tag_stops_what_the_error_link_of_a_chord_starts(shop):
    shop.worker("-c3")
    shop.restart.apply_async(tags={"user": 42})
    wait_until(lambda: shop.notes().count("charge") == 2, 60)
    assert not shop.app.outbox.find_tasks(tags={"user": 42}).change("terminate", **OPERATOR).failed
    tasks = shop.database["trigger_effects"]
    wait_until(lambda: not tasks.count_documents({"state": {"$ne": "done"}}), 30)


def test_a_termination_by_tag_stops_a_task_that_calls_itself_at_once(shop):
    for name in ("first", "second"):
        shop.worker(f"-n{name}")
    shop.sync.apply_async((0,), tags={"user": 42})
    shop.sync.apply_async((0,), tags={"user": 7})
    wait_until(lambda: shop.notes().count("page") > 20, 60)
    tasks = shop.database["trigger_effects"]
    report = shop.app.outbox.find_tasks(tags={"user": 42}).change("terminate", **OPERATOR)
    stored = {user: tasks.count_documents({"tags": f"user={user}"}) for user in (42, 7)}
    assert (report.failed, report.settled > 0) == (0, True)
    wait_until(lambda: tasks.count_documents({"tags": "user=7"}) > stored[7] + 20, 60)
    assert tasks.count_documents({"tags": "user=42"}) == stored[42]
