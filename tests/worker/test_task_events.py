"""What Flower's own pages learn about tasks and bots."""

import httpx
import pytest

from tests.tasks.deployment import deployment, free_ports
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("O14")


@pytest.mark.long
@pytest.mark.parametrize("rabbit", [False, pytest.param(True, id="rabbitmq", marks=pytest.mark.long)])
def test_flower_turns_events_on_and_lists_tasks_and_bots_but_no_ticks(tmp_path, mongo_server, rabbit):
    (port,) = free_ports(1)
    with (
        deployment(tmp_path, mongo_server, rabbit=rabbit) as shop,
        httpx.Client(base_url=f"http://127.0.0.1:{port}") as web,
    ):
        worker = shop.worker("-n", "w@test", OUTBOX_BOTS="tests.acceptance.bots", OUTBOX_TEST_FOLDER=str(tmp_path))
        shop.celery(
            "flower", "--address=127.0.0.1", f"--port={port}", ready="Connected to", FLOWER_UNAUTHENTICATED_API="1"
        )
        wait_until(lambda: "enabled by remote" in worker.log.read_text())
        shop.app.tasks["outbox.sweep_tick"].delay()
        shop.app.outbox.subscribe("acme", "s", "note-it")
        shop.app.outbox.append("acme", type="order", event_id="e")
        retried, failed = shop.flaky.delay(2), shop.automatic.apply_async(("key",), argsrepr="hidden")
        shop.sold_out.delay()
        expected = {"flaky": "SUCCESS", "automatic": "FAILURE", "sold_out": "FAILURE", "note-it": "SUCCESS"}

        def states():
            return {task["name"]: task["state"] for task in web.get("/api/tasks").json().values()}

        wait_until(lambda: states() == expected)
        shop.sleep.delay(60)
        wait_until(lambda: states() == {**expected, "sleep": "STARTED"})
        tasks = web.get("/api/tasks").json()
        assert [tasks[retried.id][name] for name in ("retries", "result", "worker")] == [2, "[0, 1]", "w@test"]
        assert ("in automatic" in tasks[failed.id]["traceback"], tasks[failed.id]["args"]) == (True, "hidden")
        assert tasks["acme|e|s"]["runtime"] > 0
        (counts,) = web.get("/workers?json=1").json()["data"]
        assert [counts[f"task-{kind}"] for kind in ("succeeded", "failed", "retried")] == [2, 2, 2]
        assert [web.get(path, timeout=30).status_code for path in ("/task/acme|e|s", "/outbox")] == [200, 200]
