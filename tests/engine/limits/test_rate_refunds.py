"""Calls of a rate-limited task that will not run."""

from datetime import timedelta

import pytest

from tests.engine.world import run_queues

pytestmark = pytest.mark.promise("F02")

MINUTE = timedelta(minutes=1)


@pytest.fixture
def ran():
    return []


@pytest.fixture
def hourly(app, ran):
    return app.task(name="hourly", rate_limit="1/h")(lambda name: ran.append(name))  # noqa: PLW0108 - it is renamed


def test_expired_calls_do_not_delay_fresh_ones_which_keep_the_rate(kit, hourly, ran):
    for name in ("first", "second"):
        stale = [hourly.apply_async(("stale",), expires=kit.now - MINUTE) for _ in range(30)]
        hourly.delay(name)
    kit.run_for(MINUTE)
    assert ran == ["first"]
    assert {result.state for result in stale} == {"REVOKED"}
    kit.run_for(60 * MINUTE)
    assert ran == ["first", "second"]


def test_a_revoked_call_uses_no_rate(kit, hourly, ran):
    hourly.delay("revoked").revoke()
    hourly.delay("fresh")
    kit.run_for(MINUTE)
    assert ran == ["fresh"]


def test_a_paused_call_uses_no_rate(kit, hourly, ran):
    kit.outbox.pause_bot("hourly", by="me", why="test")
    hourly.delay("paused")
    kit.run_for(MINUTE)
    kit.outbox.resume_bot("hourly", by="me", why="test")
    kit.run_for(MINUTE)
    assert ran == ["paused"]


def test_a_call_without_attempts_uses_no_rate(app, hourly, ran, mongo_harness):
    crashed = hourly.delay("crashed")
    mongo_harness.change("trigger_effects", f"default|#task|{crashed.id}", attempts=5)
    hourly.delay("fresh")
    for _ in range(2):
        run_queues(app.outbox.store, app.outbox.runtime, "default")
    assert ran == ["fresh"]
