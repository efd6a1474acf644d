"""Probes and `outbox doctor`, on real processes."""

import os
import signal
import time
from urllib.parse import urlsplit

import pytest

from outbox_core.dev import EmbeddedMongo
from tests.acceptance.shifted_clock import set_shift
from tests.cluster.proxy import Proxy, ProxyThread
from tests.deploy.probes import expect, health
from tests.deploy.site import HOSTED
from tests.tasks.deployment import deployment, free_ports
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("O17")]


@pytest.fixture
def site(site):
    site.use(site.enter(EmbeddedMongo(site.folder / "mongo")).url)
    return site


def test_a_broker_outage_fails_only_readiness_and_a_frozen_process_fails_liveness(site, redis_server):
    expect(site, "worker", "live", "no running worker")
    processes = {"worker": site.worker(**health(site, "worker")), "beat": site.beat(**health(site, "beat"))}
    for name in processes:
        expect(site, name, "ready")
    redis_server.kill()
    for name in processes:
        expect(site, name, "ready", "the broker cannot be reached")
        expect(site, name, "live")
    redis_server.start()
    for name, process in processes.items():
        expect(site, name, "ready")
        os.kill(process.pid, signal.SIGSTOP)
    for name in processes:
        expect(site, name, "live", "stopped reporting")


def test_a_worker_that_has_lost_mongodb_is_live_but_not_ready(site):
    with ProxyThread() as thread:
        proxy = Proxy(thread, lambda: urlsplit(site.env["OUTBOX_MONGO_URL"]).port)
        site.worker(OUTBOX_MONGO_URL=f"mongodb://{proxy.address}/?directConnection=true", **health(site, "worker"))
        expect(site, "worker", "ready")
        with proxy.hanging():
            expect(site, "worker", "ready", "no poll of MongoDB has succeeded")
            expect(site, "worker", "live")
        expect(site, "worker", "ready")
        proxy.close()


@pytest.mark.soak
def test_a_worker_that_stops_consuming_fails_and_a_busy_one_does_not(site):
    (site.folder / "deaf.py").write_text(
        "from kombu.transport.redis import Channel\nChannel._brpop_start = lambda *_, **__: None\n"
    )
    site.worker("-c1", "-Qeffects", **health(site, "busy"))
    site.outbox.subscribe("acme", "s", "hold-it")
    site.outbox.append_many("acme", [{"type": "order"}] * 9)
    site.worker("-Qdrain,maintenance", **health(site, "cancelled"))
    site.beat()
    wait_until((site.folder / "starts").exists, 60, "the bot")
    expect(site, "cancelled", "ready")
    for queue in ("drain", "maintenance"):
        site.run("celery", "-A", "tasks", "control", "-t3", "cancel_consumer", queue)
    site.worker("-Qmaintenance", OUTBOX_BOTS="deaf", PYTHONPATH=str(site.folder), **health(site, "deaf"))
    expect(site, "cancelled", "live", "consumes no queue")
    expect(site, "deaf", "live", "idle while messages wait")
    expect(site, "busy", "ready")


@pytest.mark.soak
@pytest.mark.parametrize(("app", "queues"), [("tasks", "drain,effects,lifecycle,maintenance"), (HOSTED, "celery")])
def test_doctor_finds_each_fault_and_its_fix_works(site, redis_server, app, queues):
    def errors():
        checks = site.run("celery", "-A", app, "outbox", "doctor", "--json", code=None)["checks"]
        assert all(one["fix"] for one in checks if one["status"] != "ok")
        return {one["check"]: one["fix"] for one in checks if one["status"] == "error"}

    assert errors() == {"schema": "run `outbox schema`", "queues": f"start a worker with --queues={queues}"}
    site.worker(app=app)
    site.outbox.subscribe("acme", "s", "report")
    wait_until(lambda: errors().keys() == {"bots"}, 60, "the worker runs the ticks without beat")
    (site.folder / "reports.py").write_text("from outbox_core import bot\nbot('report', queue='slow')(lambda run: 0)\n")
    site.env |= {"OUTBOX_BOTS": "reports", "PYTHONPATH": str(site.folder)}
    site.beat(app=app)
    wait_until(lambda: errors() == {"queues": "start a worker with --queues=slow"}, 60, "ticks")
    site.worker(*(["--queues=slow"] if app == HOSTED else []), app=app)
    wait_until(lambda: not errors(), 60, "the new worker")
    redis_server.kill()
    assert "start the broker" in errors()["queues"]


@pytest.mark.soak_variants
@pytest.mark.parametrize(("database", "scheme"), [("MONGO", "mongodb"), ("POSTGRES", "postgresql")])
def test_doctor_names_the_setting_of_an_unreachable_database_and_still_checks_the_broker(site, database, scheme):
    del site.env["OUTBOX_MONGO_URL"]
    setting, (port,) = f"OUTBOX_{database}_URL", free_ports(1)
    report = site.run("outbox", "doctor", "--json", code=1, **{setting: f"{scheme}://user:hunter2@127.0.0.1:{port}/db"})
    connection, queues = report["checks"]
    assert connection["fix"] == f"check the server, and the address and user in {setting}"
    assert "no worker consumes" in queues["text"]
    assert "hunter2" not in str(report)


def test_probes_and_doctor_on_rabbitmq(site, mongo_server, tmp_path_factory):
    with deployment(tmp_path_factory.mktemp("rabbit"), mongo_server, rabbit=True) as shop:
        shop.worker(**health(site, "worker"))
        time.sleep(20)  # Idle for longer than the probe's maximum age.
        expect(site, "worker", "ready")
        doctor = ("celery", "-A", "tasks", "outbox", "doctor", "--json")
        checks = site.run(*doctor, cwd=shop.folder, **{**shop.environment, "PATH": site.env["PATH"]})["checks"]
    assert [one["check"] for one in checks if one["status"] == "error"] == []


STANDBY = """
import pathlib, time
from celery import signals

@signals.beat_init.connect
def wait_for_the_lock(**_):
    while not (pathlib.Path(__file__).parent / "lock").exists():
        time.sleep(0.1)

from tests.deploy.application import app
"""


@pytest.mark.soak
def test_a_standby_beat_passes_and_a_beat_whose_clock_jumps_back_fails(site):
    (site.folder / "standby.py").write_text(STANDBY)
    clock = site.folder / "clock"
    set_shift(clock, 0)
    shifted = ("python", "-m", "tests.acceptance.shifted_clock", clock)
    options = ("-A", "standby", "beat", "-lINFO", "-s", site.folder / "schedule")
    site.outbox.ensure_schema()
    beat = site.start(*shifted, "celery", *options, PYTHONPATH=str(site.folder), **health(site, "beat"))
    expect(site, "beat", "ready")
    time.sleep(15)  # Longer than the probe's maximum age.
    expect(site, "beat", "ready")
    assert "Sending due task" not in beat.log.read_text()
    (site.folder / "lock").touch()
    wait_until(lambda: "Sending due task" in beat.log.read_text(), 30, "a tick")
    set_shift(clock, -3600)
    expect(site, "beat", "live", "its clock has jumped back")
    set_shift(clock, 0)
    expect(site, "beat", "ready")


@pytest.mark.soak
def test_doctor_names_the_cause_of_overdue_ticks_and_the_app_that_its_advice_is_for(site, redis_server):
    def fixes(*command, **env):
        return {one["check"]: one["fix"] for one in site.run(*command, "doctor", "--json", code=1, **env)["checks"]}

    own = ("celery", "-A", HOSTED, "outbox")
    site.outbox.ensure_schema()
    site.worker(app=HOSTED, OUTBOX_MONGO_DB="another")
    assert "that they use this database" in fixes(*own)["ticks"]
    assert fixes("outbox")["queues"].startswith("if you use install(app), run `celery -A APP outbox doctor` instead")
    redis_server.kill()
    assert fixes(*own)["ticks"].startswith("restore the broker")
    plain = fixes("outbox")
    assert plain["ticks"].startswith("restore the broker")
    assert plain["queues"].startswith("start the broker")
    assert "celery -A APP outbox doctor" in plain["queues"]


def test_doctor_without_the_app_reports_only_real_errors(site):
    def findings(status, code=None):
        checks = site.run("outbox", "doctor", "--json", code=code)["checks"]
        return {one["check"]: one["text"] for one in checks if one["status"] == status}

    def call(code):
        site.run("python", "-c", f"from shop import *; {code}", cwd=site.folder)

    (site.folder / "shop.py").write_text(
        "import os, celery, outbox_core\n"
        "app = celery.Celery(broker=os.environ['OUTBOX_BROKER_URL'])\n"
        "outbox_core.install(app, durable=['shop.*'])\n"
        "def nothing(): ...\n"
        "receipt = app.task(name='shop.receipt')(nothing)\n"
    )
    site.env["OUTBOX_BOTS"] = ""
    site.outbox.ensure_schema()
    worker = site.worker(app="shop", PYTHONPATH=str(site.folder))
    call("receipt.apply_async(countdown=3600)")
    wait_until(lambda: not findings("error"), 60, "the worker's report")
    assert "not loaded" in findings("warning", code=0)["app"]
    call("receipt.apply_async(queue='slow'); app.task(name='shop.gone')(nothing).apply_async(countdown=3600)")
    assert findings("error", code=1) == {"bots": "unknown tasks: shop.gone", "queues": "no worker consumes slow"}
    os.kill(worker.pid, signal.SIGTERM)
    wait_until(lambda: findings("error")["queues"] == "no worker consumes celery, slow", 60, "the worker to stop")


def test_a_worker_of_the_users_app_gets_advice_that_fits_it(site):
    (site.folder / "shop.py").write_text(
        "import os, celery, outbox_core\n"
        "app = celery.Celery(broker=os.environ['OUTBOX_BROKER_URL'])\n"
        "outbox_core.install(app)\n"
    )
    log = site.worker(app="shop", OUTBOX_BOTS="", PYTHONPATH=str(site.folder)).log
    wait_until(lambda: "outbox ready" in log.read_text(), 60, "the worker")
    assert "bots" not in log.read_text()
    assert "OUTBOX_BROKER_URL is for the ready-made app" in log.read_text()


@pytest.mark.soak_variants
@pytest.mark.parametrize("command", [("outbox",), ("celery", "-A", "tasks", "outbox")])
def test_doctor_refuses_an_app_without_an_outbox(site, command):
    (site.folder / "tasks.py").write_text("from celery import Celery\napp = Celery()\n")
    error = site.run(*command, "doctor", code=2, cwd=site.folder).stderr
    assert "has no outbox" in error
    assert "--app" not in error
