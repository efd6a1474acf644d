"""A pool process inherits no held lock from the worker's other threads."""

import subprocess
import sys

import pytest

from tests.tasks.deployment import pids
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T09")]

FORK = """
import functools, logging, os, signal, sys, threading, time
import kombu.utils.objects
from celery import signals
from outbox_core.worker.celery.forking import free_locks_after_fork

free_locks_after_fork()
parent = os.getpid()
holding = threading.Event()

def hold():
    if os.getpid() == parent:
        holding.set()
        time.sleep(600)

def fork_during(use):
    threading.Thread(target=use, daemon=True).start()
    holding.wait()
    fork(use)

def fork(use):
    if not (child := os.fork()):
        signal.alarm(10)
        use()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
"""

USES = {
    "cached property": """
class Thing:
    @functools.cached_property
    def value(self): hold()
fork_during(lambda: Thing().value)
""",
    "kombu's cached property": """
class Thing:
    @kombu.utils.objects.cached_property
    def value(self): hold()
fork_during(lambda: Thing().value)
""",
    "signal": """
def send():
    with signals.before_task_publish.lock: hold()
fork_during(send)
""",
    "import": """
open("slow.py", "w").write("import __main__; __main__.hold(); complete = True")
fork_during(lambda: __import__("slow").complete)
""",
}


def run(folder, code):
    subprocess.run([sys.executable, "-c", FORK + code], cwd=folder, check=True, timeout=60)


@pytest.mark.parametrize("use", USES)
def test_a_lock_that_another_thread_holds_is_free_in_the_child(tmp_path, use):
    run(tmp_path, USES[use])


def test_unwritten_output_is_written_only_by_the_parent(tmp_path):
    code = """
handler = logging.FileHandler("log")
handler.stream.buffer.write(b"bytes ")
handler.stream.write("text ")
fork(lambda: handler.handle(logging.makeLogRecord({"msg": "child"})))
"""
    run(tmp_path, code)
    assert (tmp_path / "log").read_text() == "child\nbytes text "


BLOCKED_LOG = """
import io, logging, os, threading
from celery import signals

class Stalled(io.FileIO):
    def write(self, data):
        if os.getpid() == worker:
            writing.set()
            threading.Event().wait()
        return super().write(data)

worker, writing = os.getpid(), threading.Event()
log = logging.Logger("stalled")
log.addHandler(logging.StreamHandler(io.TextIOWrapper(io.BufferedWriter(Stalled("stalled", "a")))))

@signals.worker_ready.connect
def block(**_):
    threading.Thread(target=log.error, args=("worker",), daemon=True).start()
    writing.wait()

@signals.task_prerun.connect
def write(task_id, **_):
    log.error(task_id)
"""


@pytest.mark.soak
def test_processes_that_are_forked_while_the_worker_writes_to_a_log_can_use_it(deploy, replica_set):
    shop = deploy(replica_set)
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(BLOCKED_LOG)
    for name in ("first", "second"):
        shop.worker(f"-n{name}", "-c1", "--max-tasks-per-child=1")
    results = [shop.sleep.delay(0) for _ in range(6)]
    wait_until(lambda: all(shop.row(result)["state"] == "done" for result in results), 60)
    assert len({pid for result in results for pid in pids(shop, result)}) == 6
    assert sorted((shop.folder / "stalled").read_text().split()) == sorted(result.id for result in results)
