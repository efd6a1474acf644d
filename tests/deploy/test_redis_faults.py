"""A worker of an application with the manual's settings for Redis outlasts its faults."""

import os
import re
from contextlib import closing

import pytest
import redis
from celery import Celery

from outbox_core.dev import EmbeddedMongo
from tests.acceptance.stack import ROOT, refusing_port
from tests.deploy.probes import expect, health
from tests.deploy.relay import Relay
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("C03")]

WARNING = "can exit when Redis fails"
APPLICATION = """
import os
from pathlib import Path
from celery import Celery
from outbox_core import install
from tests.deploy.site import add_tally

app = Celery("site", broker=os.environ["OUTBOX_BROKER_URL"])
install(app)
add_tally(app)

@app.task(name="touch")
def touch(name):
    Path(name).touch()
"""


def start(site, settings="", **env):
    """The application's module is called `tasks`, so it hides the ready-made app."""
    (site.folder / "tasks.py").write_text(APPLICATION + settings)
    site.env["PYTHONPATH"] = os.pathsep.join([str(site.folder), str(ROOT)])
    return site.worker(cwd=site.folder, **env)


def assert_works(site, worker, sender, name):
    """An ordinary task shows that the worker consumes. It is sent again, because Celery can lose one in a fault."""
    effect_id = site.tally.delay().id

    def ran():
        assert worker.poll() is None, worker.log.read_text()
        if not sender.connection_for_write().default_channel.client.llen("celery"):
            sender.send_task("touch", [name])
        return (site.folder / name).exists()

    wait_until(ran, 90, f"an ordinary task after {name}")
    wait_until(lambda: site.counted()[effect_id] == 1, 30, f"a durable task after {name}")


@pytest.fixture
def site(site):
    site.use(site.enter(EmbeddedMongo(site.folder / "mongo")).url)
    return site


@pytest.fixture
def sender(redis_server):
    with Celery(broker=redis_server.url, set_as_current=False) as app:
        yield app


@pytest.fixture
def client(redis_server):
    with redis.Redis.from_url(redis_server.url) as client:
        yield client


def test_without_retries_the_worker_warns_once_and_the_doctor_names_the_same_setting(site):
    worker = start(site, "app.conf.broker_channel_error_retry = False")
    fix = "set broker_channel_error_retry=True"
    checks = site.run("celery", "-A", "tasks", "outbox", "doctor", "--json", code=None, cwd=site.folder)["checks"]
    assert (checks[-1]["check"], checks[-1]["status"], checks[-1]["fix"]) == ("broker settings", "warning", fix)
    assert re.findall(f"{WARNING}; (.*)", worker.log.read_text()) == [fix]


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["read-only", "full"])
def test_the_worker_outlasts_a_redis_that_refuses_writes_and_stays_live(site, sender, client, fault):
    worker = start(site, **health(site, "worker"))
    site.beat(cwd=site.folder, **health(site, "beat"))
    sender.send_task("touch", ["later"], countdown=3000)  # The worker holds it unacknowledged.
    assert_works(site, worker, sender, "the start")
    with refusing_port() as port:
        if fault == "full":
            client.config_set("maxmemory", 1)
            client.client_kill_filter(_type="normal", skipme=True)  # An idle worker may not write otherwise.
        else:
            client.replicaof("127.0.0.1", port)
        for name in ("worker", "beat"):
            expect(site, name, "ready", "the broker")
            expect(site, name, "live")
        client.config_set("maxmemory", 0)
        client.replicaof("NO", "ONE")
    assert_works(site, worker, sender, fault)
    expect(site, "worker", "ready")
    assert WARNING not in worker.log.read_text()


def test_the_worker_outlasts_a_restart_of_redis_while_it_holds_a_message(site, sender, redis_server):
    worker = start(site)
    sender.send_task("touch", ["later"], countdown=3000)
    assert_works(site, worker, sender, "the start")
    redis_server.kill()
    wait_until(lambda: "Cannot connect" in worker.log.read_text(), 30, "an attempt to reconnect")
    redis_server.start()
    assert_works(site, worker, sender, "the restart")


@pytest.mark.soak
def test_the_worker_replaces_connections_that_fall_silent(site, sender, client):
    relay = site.enter(closing(Relay(client.get_connection_kwargs()["port"])))
    worker = start(site, OUTBOX_BROKER_URL=relay.url)
    sender.send_task("touch", ["later"], countdown=3000)
    assert_works(site, worker, sender, "the start")
    relay.silence()
    assert_works(site, worker, sender, "the silence")
