"""A worker that cannot finish its work leaves it to others, and keeps the runs that are still getting on."""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from datetime import timedelta

import psutil
import pytest

from tests.tasks.deployment import pids
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("E32")]

LEASE_S = 14.5
PATIENCE = 90

APPLICATION = """
import asyncio, logging, os, threading, time
from pathlib import Path
from celery import Task, signals
from celery.worker.control import control_command

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.05)

def hang():
    Path("hanging").touch()
    wait_for("recovered")

def talk(self, *_args):
    shop.note(self, os.getpid())
    wait_for("go")
    logging.getLogger("shop").warning("halfway")
    shop.note(self, f"finished on {self.request.hostname}")

app.task(talk, bind=True, name="talk")
app.task(talk, bind=True, name="ordered", ordering_key=lambda *_: "key")

@app.task(bind=True, name="talk_async")
async def talk_async(self):
    await asyncio.sleep(0)
    talk(self)

@app.task(bind=True, name="write")
def write(self):
    if self.request.hostname.startswith("first"):
        os.dup2(os.open("pipe", os.O_WRONLY), 1)
    shop.note(self, os.getpid())
    wait_for("go")
    os.write(1, b"halfway")
    shop.note(self, f"finished on {self.request.hostname}")

@app.task(bind=True, name="silent")
def silent(self, is_busy=False):
    shop.note(self, os.getpid())
    while not Path("end").exists():
        time.sleep(0 if is_busy else 0.05)
    return "x" * 500_000

@app.task(name="ordinary_wait", base=Task)
def ordinary_wait():
    Path("waiting").touch()
    wait_for("end")

@app.task(name="hold_log_lock")
def hold_log_lock():
    def hold():
        with logging.getLogger().handlers[0].lock:
            hang()
    threading.Thread(target=hold, daemon=True).start()

@control_command(name="hang")
def hang_command(_state):
    hang()

@signals.task_received.connect
def hang_on_receipt(request, **_):
    if request.hostname.startswith("first") and list(request.args) == ["hang"]:
        hang()

@signals.worker_ready.connect
def note_ready(sender, **_):
    Path(f"{sender.hostname}.ready").touch()

if os.environ.get("OUTBOX_TEST_HANGING_SETTLER"):
    from outbox_core.engine.settle.writer import OutcomeWriter
    write = OutcomeWriter.write
    OutcomeWriter.write = lambda *args, **options: (hang(), write(*args, **options))[1]
"""


class LogPipe:
    """A log that nobody reads once it is full."""

    def __init__(self, path):
        self.path = path
        os.mkfifo(path)
        self.descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)

    def fill(self):
        with suppress(BlockingIOError):
            while True:
                os.write(self.descriptor, b"\n")

    def empty(self):
        with suppress(BlockingIOError):
            while True:
                os.read(self.descriptor, 65_536)


@pytest.fixture
def shop(deploy):
    shop = deploy(backend=None)
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(APPLICATION)
    return shop


@pytest.fixture
def log(tmp_path):
    pipe = LogPipe(tmp_path / "pipe")
    yield pipe
    os.close(pipe.descriptor)


def worker(shop, name, *options, **variables):
    words = ["worker", "-lINFO", "-c2", "--without-mingle", "--without-gossip", f"-n{name}@test", *options]
    return shop.celery(*words, ready=(shop.folder / f"{name}@test.ready").exists, **variables)


def send(shop, name, *args):
    return shop.app.send_task(name, args, durable=True)


def await_start(shop, *results):
    wait_until(lambda: all(pids(shop, result) for result in results), PATIENCE)


def await_done(shop, *results):
    wait_until(lambda: all(shop.row(result)["state"] == "done" for result in results), PATIENCE)


def finishers(shop, result):
    return [note.split()[-1] for note in shop.notes(result) if str(note).startswith("finished")]


def reported_queues(shop, name):
    return [one.queues for one in shop.app.outbox.store.workers.all() if one.name == f"{name}@test"]


def await_stalled(shop, name):
    wait_until(lambda: reported_queues(shop, name) == [()], PATIENCE)


def hang_event_loop(shop):
    shop.app.control.broadcast("hang", destination=["first@test"])
    wait_until((shop.folder / "hanging").exists)


def assert_ran_once(shop, *results):
    assert [(len(pids(shop, one)), shop.row(one)["attempts"]) for one in results] == [(1, 0)] * len(results)


def assert_goes_on(shop):
    await_done(shop, shop.add.delay(1, 2))
    wait_until(lambda: reported_queues(shop, "first") == [("celery",)])


@pytest.mark.parametrize(
    ("pool", "task"),
    [
        ("prefork", "talk"),
        ("prefork", "talk_async"),
        pytest.param("prefork", "write", marks=pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc")),
        pytest.param("threads", "talk", marks=pytest.mark.soak),
        ("solo", "talk"),
        pytest.param("gevent", "talk", marks=pytest.mark.soak),
    ],
)
def test_a_run_that_is_blocked_by_a_full_log_goes_to_another_worker(shop, log, pool, task):
    worker(shop, "first", f"--pool={pool}", f"--logfile={log.path}")
    result = send(shop, task)
    await_start(shop, result)
    second = worker(shop, "second")
    log.fill()
    (shop.folder / "go").touch()
    await_done(shop, result)
    assert finishers(shop, result) == ["second@test"]
    if pool != "gevent":  # The write blocks every greenlet, so the worker reports nothing.
        await_stalled(shop, "first")
    if pool == "prefork":
        wait_until(lambda: not is_running(pids(shop, result)[0]))
    second.stop()
    log.empty()
    assert_goes_on(shop)
    assert pool != "prefork" or finishers(shop, result) == ["second@test"]


def is_running(pid):
    return psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE


def test_a_blocked_run_passes_on_its_ordering_key_and_a_silent_one_beside_it_is_kept(shop, log):
    worker(shop, "first", f"--logfile={log.path}")
    silent = send(shop, "silent")
    code = "import tasks; [tasks.app.tasks['ordered'].delay(number) for number in range(3)]"
    subprocess.run([sys.executable, "-c", code], cwd=shop.folder, env=shop.environment, check=True)
    wait_until(lambda: sum(isinstance(note, int) for note in shop.notes()) == 2)
    worker(shop, "second")
    log.fill()
    (shop.folder / "go").touch()
    wait_until(lambda: shop.notes().count("finished on second@test") == 3, PATIENCE)
    time.sleep(LEASE_S / 2)
    log.empty()
    (shop.folder / "end").touch()
    await_done(shop, silent)
    assert_ran_once(shop, silent)


@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_a_run_that_waits_for_a_logging_lock_goes_to_another_worker(shop, pool):
    worker(shop, "first", f"--pool={pool}", "-lWARNING")
    result = send(shop, "talk")
    await_start(shop, result)
    send(shop, "hold_log_lock")
    wait_until((shop.folder / "hanging").exists)
    second = worker(shop, "second")
    (shop.folder / "go").touch()
    await_done(shop, result)
    assert finishers(shop, result) == ["second@test"]
    await_stalled(shop, "first")
    second.stop()
    (shop.folder / "recovered").touch()
    assert_goes_on(shop)


def test_runs_continue_after_the_logs_of_all_workers_were_blocked(shop, log):
    results = []
    for name in ("first", "second"):
        worker(shop, name, "-c1", f"--logfile={log.path}")
        results.append(send(shop, "talk"))
        await_start(shop, *results)
    worker(shop, "idle", "-c1", f"--logfile={log.path}")
    log.fill()
    (shop.folder / "go").touch()
    await_stalled(shop, "first")
    await_stalled(shop, "second")
    time.sleep(1.5 * LEASE_S)
    log.empty()
    await_done(shop, *results)
    assert_ran_once(shop, *results)


def test_a_blocked_run_that_no_other_worker_takes_continues(shop, log):
    worker(shop, "first", f"--logfile={log.path}")
    result = send(shop, "talk")
    await_start(shop, result)
    log.fill()
    (shop.folder / "go").touch()
    leases = shop.app.outbox.store.maintenance.leases
    wait_until(lambda: leases.overdue(timedelta(seconds=-5)), PATIENCE)
    log.empty()
    await_done(shop, result)
    assert_ran_once(shop, result)
    assert_goes_on(shop)


def test_a_blocked_event_loop_keeps_its_runs_stores_their_results_and_gives_up_a_crashed_one(shop):
    first = worker(shop, "first", "-c3", "-E")
    sleeping, busy, crashing = send(shop, "silent"), send(shop, "silent", True), send(shop, "talk")
    await_start(shop, sleeping, busy, crashing)
    second = worker(shop, "second")
    hang_event_loop(shop)
    os.kill(pids(shop, crashing)[0], signal.SIGKILL)
    (shop.folder / "go").touch()
    await_done(shop, crashing)
    await_stalled(shop, "first")
    time.sleep(LEASE_S / 2)
    (shop.folder / "end").touch()
    await_done(shop, sleeping, busy)
    second.stop()
    (shop.folder / "recovered").touch()
    assert_goes_on(shop)
    assert_ran_once(shop, sleeping, busy)
    assert "its event loop is blocked" in first.log.read_text()
    assert "Traceback" not in first.log.read_text()


def test_a_job_that_a_blocked_event_loop_has_not_started_is_released_and_runs_once(shop):
    (shop.folder / "go").touch()
    results = [send(shop, "talk"), send(shop, "talk", "hang")]
    worker(shop, "first")
    wait_until((shop.folder / "hanging").exists)
    second = worker(shop, "second")
    await_done(shop, *results)
    second.stop()
    (shop.folder / "recovered").touch()
    assert_goes_on(shop)
    assert_ran_once(shop, *results)
    assert [finishers(shop, result) for result in results] == [["second@test"]] * 2


def test_a_worker_that_cannot_store_outcomes_lets_go_of_them(shop):
    worker(shop, "first", OUTBOX_TEST_HANGING_SETTLER="1")
    (shop.folder / "go").touch()
    results = [send(shop, "talk")]
    wait_until((shop.folder / "hanging").exists)
    results.append(send(shop, "talk"))
    await_start(shop, *results)
    second = worker(shop, "second")
    await_done(shop, *results)
    await_stalled(shop, "first")
    second.stop()
    (shop.folder / "recovered").touch()
    assert_goes_on(shop)


def test_long_runs_are_kept_in_every_pool_and_during_a_warm_shutdown(shop):
    workers, results = [], []
    for pool in ("prefork", "threads", "solo", "gevent"):
        workers.append(worker(shop, pool, f"--pool={pool}", "-c1", f"-Q{pool}"))
        results.append(shop.app.send_task("silent", queue=pool, durable=True))
    await_start(shop, *results)
    worker(shop, "idle", "-Qprefork,threads,solo,gevent")
    time.sleep(1.2 * LEASE_S)
    assert [reported_queues(shop, pool) for pool in ("prefork", "solo")] == [[("prefork",)], [("solo",)]]
    for one in workers:
        one.signal(signal.SIGTERM)
    time.sleep(1.7 * LEASE_S)
    (shop.folder / "end").touch()
    await_done(shop, *results)
    assert_ran_once(shop, *results)
    assert [one.name for one in workers if "ERROR" in one.log.read_text()] == []


@pytest.mark.soak_variants
@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_a_job_that_waits_in_the_pool_behind_ordinary_tasks_keeps_its_place(shop, pool):
    first = worker(shop, "first", f"--pool={pool}")
    for _ in range(4):
        shop.app.send_task("ordinary_wait")
    wait_until((shop.folder / "waiting").exists)
    result = send(shop, "silent")
    wait_until(lambda: shop.row(result)["state"] == "claimed")
    time.sleep(1.5 * LEASE_S)
    claims = shop.row(result)["claims"]
    (shop.folder / "end").touch()
    await_done(shop, result)
    assert_ran_once(shop, result)
    assert shop.row(result)["claims"] == claims <= 2
    assert "ERROR" not in first.log.read_text()
