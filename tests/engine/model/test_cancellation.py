"""On real workers, `terminate` cancels a coroutine in every pool, and a thread can notice that it should stop."""

import asyncio

import pytest
from celery.exceptions import TimeLimitExceeded

from tests.tasks.cancelled import prepared
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T22")]


def started(shop, result):
    wait_until(lambda: "started" in shop.notes(result))
    return result


@pytest.mark.soak_variants
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_terminate_cancels_a_coroutine_and_a_shutdown_leaves_the_lifespan(deploy, pool):
    shop = prepared(deploy(backend="outbox"))
    worker = shop.worker("-P", pool)
    result = started(shop, shop.coroutine.delay(600))
    asyncio.run(result.arevoke(terminate=True))
    wait_until(lambda: shop.row(result).get("outcome") == "revoked")
    notes = shop.notes(result)
    assert "cleaned up, is_cancelled=True" in notes
    assert not {"on_failure", "on_success", "task_retry"} & set(notes)
    later = shop.coroutine.delay(0)
    pid = asyncio.run(later.aget(timeout=30))
    worker.stop()
    assert (shop.folder / f"left-{pid}").exists()
    assert f"coroutine[{later.id}]: in a coroutine" in (shop.folder / "0.log").read_text()


def test_a_thread_notices_a_termination_a_time_limit_and_a_lost_claim(deploy):
    shop = prepared(deploy(backend="outbox"))
    shop.worker("-Pthreads")
    terminated = started(shop, shop.checking.delay(600))
    shop.app.outbox.revoke(terminated.id, terminate=True)
    wait_until(lambda: shop.row(terminated).get("outcome") == "revoked")
    assert "on_success" not in shop.notes(terminated)
    with pytest.raises(TimeLimitExceeded):
        shop.checking.apply_async((600,), time_limit=1).get(timeout=30)
    lost = started(shop, shop.checking.delay(600))
    shop.database["trigger_effects"].update_one(
        {"event_id": lost.id}, {"$set": {"claim_id": "another", "claimed_by": "another"}}
    )
    wait_until(lambda: "task_postrun" in shop.notes(lost), 60)
    assert "on_success" not in shop.notes(lost)


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_a_plain_revocation_sets_is_cancelled_and_cancels_no_coroutine(deploy, pool):
    shop = prepared(deploy(backend="outbox"))
    shop.worker("-P", pool)
    result = started(shop, shop.checking.delay(600))
    shop.app.outbox.revoke(result.id)
    wait_until(lambda: shop.row(result).get("outcome") == "revoked")
    assert (result.state, "on_success" in shop.notes(result)) == ("REVOKED", False)
    unaware = started(shop, shop.coroutine.delay(3))
    shop.app.outbox.revoke(unaware.id)
    wait_until(lambda: "on_success" in shop.notes(unaware))
