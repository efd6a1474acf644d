"""A step's `soft_time_limit` in each pool, beside the task's own limits and a termination."""

import pytest
from celery.exceptions import TimeLimitExceeded

from tests.waiting import wait_until
from tests.workflows.limited import prepared

pytestmark = [pytest.mark.long, pytest.mark.promise("T31")]


@pytest.mark.parametrize("pool", ["prefork", "solo", "gevent", "threads"])
def test_the_limit_ends_one_attempt(deploy, pool):
    shop = prepared(deploy())
    shop.worker("-P", pool)
    looks = pool == "threads"
    results = {
        "function": shop.limited.apply_async((0.5, looks), soft_time_limit=60),
        "earlier limit of the task": shop.limited.apply_async((600, looks), soft_time_limit=2),
        "transaction": shop.limited_transaction.delay(looks),
        "async function": shop.limited_async.delay(False),
        "function in an async task": shop.limited_async.delay(True),
    }
    seen = {name: (result.get(60), shop.notes(result).count("began")) for name, result in results.items()}
    assert seen == dict.fromkeys(results, ("timed out", 2))
    assert shop.database["written"].count_documents({}) == 0

    if pool == "threads":
        assert shop.late.delay().get(30) == "late"
    else:
        with pytest.raises(TimeLimitExceeded):
            shop.obstinate.apply_async(time_limit=2).get(60)
        assert shop.swallowing.delay().get(30) == "late"

    if pool in {"prefork", "solo"}:
        assert shop.finalizing.apply_async(soft_time_limit=1).get(30) == "timed out"

    if pool != "solo":  # It cannot be interrupted.
        result = shop.limited.delay(600, looks)
        wait_until(lambda: "began" in shop.notes(result), 60)
        result.revoke(terminate=True)
        wait_until(lambda: shop.row(result).get("outcome") == "revoked", 60)
        assert shop.notes(result).count("began") == 1
