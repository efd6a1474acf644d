"""Real workers and beat: normal delivery, kill -9 and a dead broker. No result depends on the machine's speed."""

from datetime import timedelta

import pytest
from pymongo import MongoClient

from tests.acceptance.stack import SHORT, running_stack
from tests.harness.on_mongo import MongoHarness
from tests.waiting import wait_until

pytestmark = pytest.mark.quick


@pytest.fixture
def stack(tmp_path, monkeypatch, mongo_server, redis_server, database_name):
    """A deployment whose leases and store timeouts do not expire on a slow machine."""
    with running_stack(
        tmp_path,
        monkeypatch,
        mongo_url=mongo_server.url,
        broker_url=redis_server.url,
        database=database_name,
        OUTBOX_OP_TIMEOUT="20s",
        OUTBOX_GAP_GRACE="60s",
        OUTBOX_KILL_GRACE="60s",
        OUTBOX_EFFECT_LEASE="5m",
        OUTBOX_CONSUMER_LEASE="5m",
    ) as stack:
        yield stack


@pytest.mark.long
@pytest.mark.promise("C01", "L05")
def test_events_reach_their_bot_and_deletions_their_observer(stack):
    stack.fresh = True
    stack.worker(OUTBOX_BOTS="tests.acceptance.bots,tests.acceptance.observers")
    stack.beat()
    stack.subscribe("acme", "note-it")
    stack.append("acme", 3)
    stack.outbox.consumers("apex").register("plain", start="beginning")
    boards = stack.outbox.boards("apex")
    boards.create_board("bugs", ["todo"])
    boards.create_card("bugs", "A card", card_id="c1")
    boards.delete_card("c1")
    wait_until(lambda: stack.all_done("acme", 3) and stack._lines("plain.returns"), 90)
    assert sorted(stack.runs.values()) == [1, 1, 1]
    assert ":c1:" in stack._lines("plain.returns")[0]


@pytest.mark.promise("C04", "E28")
def test_another_worker_finishes_the_effect_of_a_killed_one(stack, mongo_server, database_name):
    killed = stack.worker(processes=1)
    stack.beat()
    stack.subscribe("acme", "hold-it")
    stack.append("acme")
    wait_until(lambda: stack.starts, 90)
    killed.kill()
    assert stack.states("acme") == {"claimed": 1}
    with MongoClient(mongo_server.url) as client:
        MongoHarness(client[database_name]).advance(timedelta(minutes=6))
    stack.release()
    # A new worker waits for a third of its own lease before it reclaims.
    stack.worker(processes=1, **SHORT, OUTBOX_KILL_GRACE="5s")
    wait_until(lambda: stack.all_done("acme", 1), 90)
    assert [attempt for _, attempt, _ in stack.starts] == [1, 2]
    assert list(stack.runs.values()) == [1]


@pytest.mark.promise("C01")
def test_effects_run_without_beat_and_without_the_broker(stack, own_broker):
    stack.subscribe("acme", "note-it")
    stack.worker(processes=1, OUTBOX_BROKER_URL=own_broker.url)
    own_broker.kill()
    stack.append("acme", 3)
    wait_until(lambda: stack.all_done("acme", 3), 90)
    assert sorted(stack.runs.values()) == [1, 1, 1]
