"""Real observers, workers, beat and Flower, without MongoDB."""

import signal
import subprocess
import sys
from contextlib import ExitStack

import httpx
import psutil
import pytest

from outbox_core.dev import Supervisor
from outbox_core.dev.servers import port_is_open
from tests.observers.postgres.deployment import ROOT, Deployment, postgres_server
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("L24")
APPLICATION = "tests.observers.postgres.application"
SHORT = {
    "OUTBOX_OP_TIMEOUT": "2s",
    "OUTBOX_CONSUMER_LEASE": "3s",
    "OUTBOX_TRANSACTIONAL_TIME_LIMIT": "2s",
    "OUTBOX_CONSUMER_POLL": "200ms",
    "OUTBOX_CONSUMER_IDLE_CAP": "200ms",
}


@pytest.fixture
def start(tmp_path):
    with Supervisor() as supervisor:

        def spawn(pg, *words, **variables):
            log, environment = tmp_path / f"{len(supervisor.processes)}.log", pg.environment | SHORT | variables
            return supervisor.spawn(log.stem, [sys.executable, "-m", *words], log=log, cwd=ROOT, env=environment)

        yield spawn
        supervisor.kill_all()


def acknowledged(pg, sequence):
    wait_until(lambda: pg.sql("SELECT last_acked_sequence FROM outbox.consumers") == [sequence], 90)


@pytest.mark.long
@pytest.mark.parametrize(("plain", "seen"), [("", [1, 2, 3]), ("1", [1, 2, 2, 3])], ids=["transactional", "plain"])
def test_kill_between_the_observer_and_its_acknowledgement(pg, start, plain, seen):
    pg.delete(*"abc")
    killed = start(pg, APPLICATION, PLAIN=plain, SIGNAL_AT_2="SIGKILL")
    wait_until(lambda: killed.poll() == -signal.SIGKILL)
    start(pg, APPLICATION, PLAIN=plain)
    acknowledged(pg, 3)
    assert pg.seen() == seen


@pytest.mark.long
def test_two_processes_with_one_identity_apply_each_event_once_even_if_one_freezes(pg, start):
    pg.delete(1, 2, 3)
    frozen = start(pg, APPLICATION, SIGNAL_AT_2="SIGSTOP")
    wait_until(lambda: psutil.Process(frozen.pid).status() == psutil.STATUS_STOPPED)
    other = start(pg, APPLICATION)
    acknowledged(pg, 3)
    frozen.signal(signal.SIGCONT)
    for row_id in range(4, 300):
        pg.delete(row_id)
    other.kill()
    pg.delete(300)
    acknowledged(pg, 300)
    assert pg.seen() == list(range(1, 301))


@pytest.mark.long
def test_the_server_crashes_and_restarts_during_an_observers_transaction(start):
    with postgres_server() as server, ExitStack() as stack:
        pg = Deployment(server, stack)
        pg.delete(*range(250))
        process = start(pg, APPLICATION, SIGNAL_AT_150="SIGSTOP")
        wait_until(lambda: psutil.Process(process.pid).status() == psutil.STATUS_STOPPED)
        server.kill()
        process.signal(signal.SIGCONT)
        server.start()
        pg.admin = pg.connect(server.url, autocommit=True)
        pg.delete("later")
        acknowledged(pg, 251)
        assert pg.seen() == list(range(1, 252))
        assert pg.owner.consumers("acme").state().lags == {"cache": 0}  # Its idle connection was closed.


@pytest.mark.parametrize(
    ("app", "variables"),
    [
        (APPLICATION, {"OUTBOX_CONSUMER_POLL": "5m", "OUTBOX_CONSUMER_IDLE_CAP": "5m"}),
        pytest.param("tasks", {"OUTBOX_POSTGRES_NOTIFY": "off", "OUTBOX_BOTS": APPLICATION}, marks=pytest.mark.long),
    ],
    ids=["notifications", "ticks"],
)
def test_workers_beat_and_flower(pg, start, redis_server, tmp_path, app, variables):
    (port,) = free_ports(1)
    # No process is killed here, so nothing needs the short limits, which a slow machine can exceed.
    variables = {
        "OUTBOX_OP_TIMEOUT": "10s",
        "OUTBOX_CONSUMER_LEASE": "15s",
        "OUTBOX_TRANSACTIONAL_TIME_LIMIT": "45s",
        **variables,
    }
    broker = "OUTBOX_BROKER_URL" if app == "tasks" else "CELERY_BROKER_URL"
    pg.environment |= {broker: redis_server.url, "OUTBOX_DRAIN_TICK": "500ms"}
    pg.outbox.consumers("acme").register("cache", start="beginning")
    worker = start(pg, "celery", "-A", app, "worker", "-c2", "-lINFO", "--without-mingle", **variables)
    beat = start(pg, "celery", "-A", app, "beat", "-lINFO", "-s", tmp_path / "schedule", **variables)
    start(pg, "celery", "-A", app, "flower", "--address=127.0.0.1", f"--port={port}", **variables)
    wait_until(lambda: " ready." in worker.log.read_text() and port_is_open(port), 90)
    wait_until(lambda: "Sending due task" in beat.log.read_text(), 90)
    if "OUTBOX_POSTGRES_NOTIFY" not in variables:  # A deletion before LISTEN would wait for the next poll.
        wait_until(lambda: pg.sql("SELECT 1 FROM pg_stat_activity WHERE query ^@ 'LISTEN' AND state = 'idle'"), 90)
    pg.delete(*"abc")
    acknowledged(pg, 3)
    assert pg.seen() == [1, 2, 3]
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", follow_redirects=True, timeout=30) as web:
        assert "3 of 3" in web.get("/outbox").text
        assert [web.get(f"/outbox/{page}").status_code for page in ("dead", "pauses")] == [200, 200]
    assert not [word for word in ("Mongo", "Traceback") if word in worker.log.read_text() + beat.log.read_text()]


@pytest.mark.soak
def test_the_demo():
    output = subprocess.check_output([sys.executable, "-m", "examples.postgres.demo"], cwd=ROOT, text=True)
    assert output.count("matches the table") == 2
