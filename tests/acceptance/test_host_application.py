"""A real worker that runs the handlers of an application with its own Celery app, Django and Sentry."""

import signal
from datetime import timedelta

import pytest
import redis

from tests.waiting import wait_until

pytestmark = pytest.mark.long

SHOP = {"OUTBOX_BOTS": "tests.acceptance.shop", "OUTBOX_MAX_EFFECT_ATTEMPTS": "1"}


def use_spawn(stack, monkeypatch):
    """Start Celery with billiard's default on macOS."""
    (stack.folder / "spawning.py").write_text(
        "import billiard, celery.__main__\n"
        "if __name__ == '__main__':\n"
        "    billiard.set_start_method('spawn', force=True)\n"
        "    celery.__main__.main()\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(stack.folder))
    stack.program = ["spawning"]


@pytest.mark.soak_variants
@pytest.mark.promise("C12", "E49")
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "spawn"])
def test_each_run_uses_the_applications_app_hooks_and_error_tracker(stack, monkeypatch, pool):
    shop_broker = stack.broker_url.removesuffix("0") + "1"
    for name, count in (("send", 1), ("query", 3), ("exits", 2)):
        stack.subscribe(name, name)
        stack.append(name, count)
    stack.outbox.consumers("acme").register("notify", start="beginning")
    boards = stack.outbox.boards("acme")
    boards.create_board("b", ["todo"])
    boards.delete_card(boards.create_card("b", "title").card.card_id)
    stack.beat(OUTBOX_CONSUMER_POLL="500ms")
    if pool == "spawn":
        use_spawn(stack, monkeypatch)
    stack.worker(processes=1, pool=pool.replace("spawn", "prefork"), CELERY_BROKER_URL=shop_broker, **SHOP)
    wait_until(lambda: len(stack._lines("postrun")) == 7 and stack.states("exits") == {"failed": 2}, 60)
    assert set(stack._lines("postrun")) == {"send SUCCESS", "query SUCCESS", "notify SUCCESS", "exits FAILURE"}
    assert stack._lines("connections") == ["closed"] * 3
    assert stack._lines("sentry") == ["SystemExit exits 1"] * 2
    with redis.Redis.from_url(shop_broker) as broker:
        assert [broker.llen(queue) for queue in ("celery", "mail", "observed")] == [2, 1, 1]


@pytest.mark.promise("C12")
def test_a_task_that_no_worker_would_accept_fails_its_bot(stack):
    stack.subscribe("acme", "send")
    stack.append("acme")
    stack.beat()
    stack.worker(processes=1, CELERY_RESULT_BACKEND="django-db", **SHOP)
    wait_until(lambda: stack.states("acme") == {"failed": 1})
    (letter,) = stack.outbox.dead_letters()
    assert "add the module that creates your Celery app to OUTBOX_BOTS" in letter.error


@pytest.mark.soak
@pytest.mark.promise("C05")
def test_a_spawned_process_finishes_its_effect_and_releases_the_rest_on_shutdown(stack, monkeypatch):
    stack.subscribe("acme", "hold-it")
    stack.append("acme", 5)
    beat = stack.beat()
    use_spawn(stack, monkeypatch)
    worker = stack.worker(processes=1, OUTBOX_EFFECT_LEASE="60s")
    wait_until(lambda: stack.starts, 60)
    beat.stop()
    worker.signal(signal.SIGTERM)
    wait_until(lambda: "Warm shutdown" in worker.log.read_text())
    stack.release()
    assert worker.ended_within(timedelta(seconds=30))
    assert stack.states("acme") == {"done:delivered": 1, "pending": 4}
