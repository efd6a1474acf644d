"""Real workers: the whole pool for one tenant, senders without a broker, and mixed versions."""

import os
import subprocess
import sys
from contextlib import closing

import pytest
import redis

from outbox_core import Outbox
from outbox_core.dev import Supervisor
from tests.acceptance.last_release import extract_release
from tests.acceptance.stack import READY_WITHIN, children
from tests.waiting import wait_until


@pytest.fixture
def application(stack):
    return stack.outbox


@pytest.mark.long
@pytest.mark.promise("E42", "C11")
def test_one_event_occupies_six_processes_and_a_quick_bot_runs_beside_them(stack, application):
    for number in range(6):
        application.subscribe("acme", number, "hold-it", types=["slow"])
    application.subscribe("acme", "quick", "note-it", types=["quick"])
    stack.worker(processes=7)
    application.append("acme", type="slow")
    wait_until(lambda: len({pid for _, _, pid in stack.starts}) == 6, 30)
    application.append("acme", type="quick", event_id="q")
    wait_until(lambda: stack.runs == {"acme|q|quick": 1}, 30)
    stack.release()
    wait_until(lambda: stack.all_done("acme", 7), 30)


@pytest.mark.soak
def test_a_script_that_exits_at_once_has_the_events_of_all_its_tenants_run(stack, application, tmp_path):
    """It runs beside an application's own `tasks` module, and no beat is running."""
    for tenant in range(40):
        application.subscribe(tenant, "s", "note-it")
    (tmp_path / "tasks.py").write_text("raise SystemExit('imported the wrong module')")
    script = "from outbox_core import Outbox\no = Outbox.from_settings()\nfor t in range(40): o.append(t, type='a')"
    stack.worker()
    for total in (40, 80):
        subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True)
        wait_until(lambda total=total: len(stack.runs) == total, 30)
    assert set(stack.runs.values()) == {1}


def test_a_program_that_drives_turns_itself_sends_nothing_to_the_broker(stack, monkeypatch):
    monkeypatch.setenv("OUTBOX_SLICE_TIME", "1ms")  # A turn is then one batch, however fast the machine is.
    with closing(Outbox.from_settings()) as application:
        application.subscribe("acme", "s", "note-it", mode="board")
        application.append_many("acme", [{"type": "a"}] * 250)
        application.drain_tenant("acme")
        assert application.run_slice("acme").claimed == 200
        assert application.drain_tenant("acme").reached_seq == 250
    with redis.Redis.from_url(stack.broker_url) as broker:
        assert broker.keys() == []


@pytest.mark.soak
@pytest.mark.promise("O08", "E25")
def test_workers_of_this_version_and_the_release_share_the_work(stack, application, tmp_path):
    release, log = extract_release(tmp_path), tmp_path / "release.log"
    tenants = [f"t{number}" for number in range(10)]
    for tenant in tenants:
        stack.subscribe(tenant, "note-it", seconds=0.02 if tenant == "t0" else 0)
    with Supervisor() as supervisor:
        argv = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "-lINFO", "-c2", "-n", "old@test"]
        old = supervisor.spawn("old", argv, log=log, cwd=release, env={**os.environ, "PYTHONPATH": str(release)})
        old.await_ready(lambda: " ready." in log.read_text(), READY_WITHIN)
        new = stack.worker()
        stack.beat()
        for tenant in tenants * 40:
            application.append(tenant, type="order")
        for tenant in tenants:
            application.append_many(tenant, [{"type": "order"}] * 210)
        wait_until(lambda: all(stack.all_done(tenant, 250) for tenant in tenants), 90)
        pids = {pid for _, _, pid in stack.starts}
        assert pids & set(children(old))
        assert pids & set(children(new))
    assert (len(stack.runs), set(stack.runs.values())) == (2_500, {1})
    assert all(application.audit(tenant).proven for tenant in tenants)
    assert "Traceback" not in log.read_text() + new.log.read_text()
