"""Probes and `outbox doctor`, on real processes."""

import os
import signal
import time

import pytest

from outbox_core.dev import EmbeddedMongo
from tests.deploy.site import HOSTED
from tests.tasks.deployment import deployment, free_ports
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.promise("O17")]


@pytest.fixture
def site(site):
    site.use(site.enter(EmbeddedMongo(site.folder / "mongo")).url)
    return site


def health(site, name):
    return {"OUTBOX_HEALTH_FILE": str(site.folder / name)}


def expect(site, name, check, problem=""):
    def reached():
        time.sleep(1)
        result = site.run("outbox", "probe", check, "--max-age=12", code=None, **health(site, name))
        return result.returncode == bool(problem) and problem in result.stderr

    wait_until(reached, 90, f"{name} {check} {problem}")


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
