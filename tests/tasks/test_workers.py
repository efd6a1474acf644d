"""An application's own worker and beat, with the outbox installed."""

import json
import os
import re
import signal
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import httpx
import pytest
import redis
from celery import Celery, chord
from celery.exceptions import TimeLimitExceeded

from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.acceptance.stack import ROOT
from tests.tasks.deployment import free_ports, pids
from tests.waiting import wait_until


@pytest.mark.quick
@pytest.mark.promise("T01", "T06")
def test_without_beat_work_starts_after_a_callers_commit_and_after_a_countdown(deploy):
    shop = deploy(task_serializer="pickle", accept_content=["pickle"], result_accept_content=["json"])
    shop.worker(C_FORCE_ROOT="1", OUTBOX_BOTS="tests.acceptance.bots", OUTBOX_TEST_FOLDER=str(shop.folder))
    shop.app.outbox.subscribe("acme", "s", "note-it")
    with shop.database.client.start_session() as session:
        with session.start_transaction():
            result = shop.add.apply_async((1, 2), session=session, serializer="json")
            shop.app.outbox.append("acme", type="order", session=session)
            assert shop.add.apply_async((2, 2), countdown=0.3, serializer="json").get(30) == 4
            assert result.state == "PENDING"
        with session.start_transaction():
            assert result.get(30) == 3
    wait_until((shop.folder / "runs").exists)


@pytest.mark.promise("T02")
def test_calls_succeed_without_a_broker_and_run_later(deploy):
    shop = deploy(backend=None)
    shop.redis.stop()
    results = [shop.now.delay(), shop.routed.delay(), shop.now.apply_async(tenant="acme")]
    shop.redis.start()
    shop.worker("-Q", "celery,mail.eu")
    shop.beat()
    wait_until(lambda: all(shop.row(result)["state"] == "done" for result in results))


@pytest.mark.long
@pytest.mark.promise("T02")
def test_a_task_runs_again_after_its_process_is_killed_and_fails_if_it_ignores_its_limit(deploy):
    shop = deploy()
    shop.worker(OUTBOX_MAX_EFFECT_ATTEMPTS="2")
    killed, stuck = shop.sleep.delay(3), shop.sleep.apply_async((600, "all"), time_limit=0.5)
    wait_until(lambda: pids(shop, killed))
    os.kill(pids(shop, killed)[0], signal.SIGKILL)
    assert killed.get(60) == "slept"
    assert type(stuck.get(90, propagate=False)).__name__ == "TimeLimitExceeded"
    wait_until(lambda: shop.row(stuck)["state"] == "failed")
    assert [len(set(pids(shop, result))) for result in (killed, stuck)] == [2, 1]


@pytest.mark.long
@pytest.mark.promise("T10")
def test_a_chord_survives_a_killed_member_and_the_loss_of_the_result_backends_data(deploy):
    shop = deploy()
    shop.worker()
    result = chord([shop.add.s(1, 2), shop.sleep.s(3)], shop.describe.s()).delay()
    quick, slow = result.parent.results
    wait_until(lambda: pids(shop, slow) and shop.row(quick)["state"] == "done")
    shop.app.backend.client.flushall()
    os.kill(pids(shop, slow)[0], signal.SIGKILL)
    assert result.get(60) == "(([3, 'slept'],), {})"
    assert (len(pids(shop, slow)), shop.row(result)["claims"]) == (2, 1)


@pytest.mark.long
@pytest.mark.promise("T06")
def test_a_task_outlasts_the_lease_and_the_limits_of_bots_and_of_the_worker(deploy):
    shop = deploy()
    shop.worker("--time-limit=2", OUTBOX_EFFECT_TIME_LIMIT="1s")
    shop.beat()
    long = shop.sleep.apply_async((17,), time_limit=60)
    for limited in (shop.sleep.delay(60), shop.ordinary.delay(60)):
        with pytest.raises(TimeLimitExceeded):
            limited.get(30)
    assert (long.get(60), len(pids(shop, long)), shop.row(long)["attempts"]) == ("slept", 1, 0)


@pytest.mark.long
@pytest.mark.promise("T06")
def test_a_durable_task_passes_a_backlog_of_long_ordinary_tasks(deploy):
    shop = deploy()
    for _ in range(200):
        shop.ordinary.apply_async((1.5,), ignore_result=True)
    shop.worker("-c1")
    wait_until(shop.notes)
    assert shop.add.delay(1, 2).get(90) == 3
    assert shop.notes().count("ordinary") < 10


@pytest.mark.long
def test_ticks_do_not_pile_up_without_workers(deploy):
    shop = deploy()
    beat = shop.beat()
    wait_until(lambda: beat.log.read_text().count("Sending due task") > 12)
    with redis.Redis.from_url(shop.redis.url) as broker:
        assert 1 <= broker.llen("celery.outbox-ticks") <= 3
        assert broker.llen("celery") == 0


@pytest.mark.long
@pytest.mark.promise("T05")
def test_a_client_without_the_outbox_can_revoke_and_terminate(deploy):
    shop = deploy()
    shop.worker()
    shop.beat()
    waiting, running = shop.now.apply_async(countdown=30 * 86_400, tenant="acme"), shop.sleep.delay(60)
    with Celery(broker=shop.redis.url, set_as_current=False) as other:
        other.control.revoke(waiting.id)
        wait_until(lambda: shop.row(waiting).get("outcome") == "revoked" and pids(shop, running))
        other.control.terminate(running.id)
    wait_until(lambda: shop.row(running).get("outcome") == "revoked")


@pytest.mark.soak_variants
@pytest.mark.promise("T07")
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "spawn"])
def test_async_tasks_share_a_loop_and_have_time_limits(deploy, pool):
    shop = deploy()
    if pool == "spawn":
        shop.spawn_pool_processes()
    shop.worker(*(["-c1"] if pool in {"prefork", "spawn"} else ["-P", pool, "-c4"]))
    with pytest.raises(TimeLimitExceeded):
        shop.awaiting.apply_async((60,), time_limit=0.2).get(60)
    results = [shop.awaiting.delay(0.3) for _ in range(4)]
    ids, loops = zip(*(result.get(30) for result in results), strict=True)
    assert (list(ids), len(set(loops))) == ([result.id for result in results], 1)
    assert shop.flaky.delay(2).get(30) == [0, 1]


@pytest.mark.long
def test_rabbitmq_with_quorum_queues_and_rpc_results(deploy):
    shop = deploy(rabbit=True, backend="rpc://", task_default_queue_type="quorum")
    found_by_tick = shop.add.delay(1, 2)
    worker, beat = shop.worker(), shop.beat()
    assert found_by_tick.get(30) == 3
    wait_until(lambda: "Sending due task" in beat.log.read_text(), 60)  # Celery's beat can fail if stopped sooner.
    beat.stop()
    assert (shop.add.s(1, 1) | shop.flaky.s()).delay().get(30) == [0, 1]
    assert "Traceback" not in worker.log.read_text() + beat.log.read_text()


DJANGO = """
import os
from celery import Celery, shared_task
from outbox_core import observer
from outbox_core import DurableTask, install
os.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"
app = Celery("site")
outbox = install(app)
assert not app.configured and not app.finalized
app.config_from_object("django.conf:settings", namespace="CELERY")

@shared_task(base=DurableTask)
def touch(name): open(name, "w").close()

@observer("cache", start="beginning")
def observe(observation): touch.delay("observed")
"""
DJANGO_CLIENT = """
import django, tasks
django.setup()
from django.db import transaction
with transaction.atomic():
    tasks.touch.delay_on_commit("committed")
tasks.outbox.consumers("acme").register("cache", start="beginning")
boards = tasks.outbox.boards("acme")
boards.create_board("b", ["todo"])
boards.create_card("b", card_id="c", title="c")
boards.delete_card("c")
"""


@pytest.mark.long
@pytest.mark.promise("T06")
def test_a_lazily_configured_django_app_runs_shared_and_periodic_tasks_and_observers(deploy):
    shop = deploy()
    (shop.folder / "tasks.py").write_text(DJANGO)
    (shop.folder / "site_settings.py").write_text(
        f"CELERY_BROKER_URL = {shop.redis.url!r}\nCELERY_TASK_DEFAULT_QUEUE = 'site'\n"
        "CELERY_BEAT_SCHEDULE = {'own': {'task': 'tasks.touch', 'schedule': 1, 'args': ['periodic']}}\n"
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': ':memory:'}}"
    )
    shop.worker()
    shop.beat()
    subprocess.run([sys.executable, "-c", DJANGO_CLIENT], cwd=shop.folder, env=shop.environment, check=True)
    for name in ("committed", "periodic", "observed"):
        wait_until((shop.folder / name).exists)
        assert shop.database["trigger_effects"].find_one({"message": {"$regex": name}})


def run_dev(shop, app, cwd):
    argv = [str(Path(sys.executable).with_name("outbox")), "dev", "--app", app, "--json", "--no-flower"]
    dev = shop.start([*argv, "--folder", str(shop.folder / "dev")], '"parts"', cwd, timedelta(minutes=2))
    shop.environment |= json.loads(dev.log.read_text().splitlines()[-1])["environment"]
    return dev


@pytest.mark.soak
@pytest.mark.promise("T07")
def test_the_example_shop_with_fastapi_and_beanie(deploy):
    shop, example, (port,) = deploy(), ROOT / "examples/shop", free_ports(1)
    del shop.environment["PYTHONPATH"]
    shop.fresh = True
    dev = run_dev(shop, "tasks", example)
    shop.start([sys.executable, "-m", "uvicorn", "web:api", f"--port={port}"], "Uvicorn running", example)
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=30) as client:
        order = client.post("/orders", json={"email": "a@example.com", "total": 5}).json()["_id"]
        wait_until(lambda: client.get(f"/orders/{order}").json()["receipts"] == 1)
    dev.stop()
    assert f"Receipt for order {order}" in (shop.folder / "dev/logs/worker.log").read_text()


@pytest.mark.long
@pytest.mark.parametrize(
    ("page", "lines"),
    [
        ("README.md", ["Please approve refund 17", "Refund 17 approved by Ann"]),
        ("docs/index.md", ["Charged order", "Receipt for ann@example.com"]),
    ],
)
def test_the_first_example(deploy, page, lines):
    shop = deploy()
    text = (ROOT / page).read_text()
    blocks = re.findall(r"```python\n# (\w+\.py).*?\n(.*?)```", text, re.DOTALL)
    assert len(blocks) == text.count("```python")
    for name, source in blocks:
        with (shop.folder / name).open("a") as file:
            file.write(source.replace("client.shop", f"client.{shop.database.name}"))

    dev = run_dev(shop, "shop", shop.folder)
    subprocess.run([sys.executable, "order.py"], cwd=shop.folder, env=shop.environment, check=True)
    log = shop.folder / "dev/logs/worker.log"
    wait_until(lambda: all(line in log.read_text() for line in lines))
    assert log.read_text().count(lines[0]) == 1
    dev.stop()


@pytest.mark.long
def test_the_command_line_subscribes_a_task_that_the_app_imports(deploy):
    shop = deploy(imports=["mail"])
    (shop.folder / "mail.py").write_text("from tasks import app\n@app.task\ndef welcome(event): ...\n")
    shop.app.outbox.ensure_schema()

    def subscribe(*options):
        argv = [sys.executable, "-m", "celery", "-A", "tasks", "outbox", "subscriptions", "add", "--tenant=acme", "s"]
        return subprocess.run(
            [*argv, *options], cwd=shop.folder, env=shop.environment, capture_output=True, text=True, check=False
        )

    assert "unknown task 'mail.missing'" in subscribe("--bot=mail.missing").stderr
    assert "missing a required argument: 'event'" in subscribe("--bot=mail.welcome").stderr
    assert subscribe("--bot=mail.welcome", "--args-var=event").returncode == 0
    assert [one.bot_id for one in shop.app.outbox.tenant("acme").part(MongoSubscriptions).all()] == ["mail.welcome"]
