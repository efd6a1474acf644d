"""Real workers relay what a SQL transaction commits."""

import pytest
from celery import chord

pytestmark = pytest.mark.long


def test_a_worker_runs_committed_calls_and_no_others(deploy, connection):
    shop = deploy()
    shop.worker()
    with connection.transaction(), shop.app.outbox.using(connection):
        with connection.transaction(force_rollback=True):
            undone = shop.add.delay(0, 0)
        single = shop.add.delay(1, 2)
        body = chord([shop.add.s(1, 1), shop.add.s(2, 2)], shop.add.s([0])).delay()
    assert (single.get(30), body.get(30)) == (3, [2, 4, 0])
    assert shop.row(undone) is None
