"""`outbox dev` as a new user runs it: no options, a `tasks.py`, a second terminal and an editor."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.acceptance.processes import clean_environment
from tests.waiting import wait_until

pytestmark = pytest.mark.soak

OUTBOX = str(Path(sys.executable).with_name("outbox"))
TASKS = """
import pathlib, time
from celery import Celery
from outbox_core import DurableTask, install

app = Celery("shop")
outbox = install(app)

def work(label):
    print(f"started {label}")
    while not pathlib.Path("go").exists():
        time.sleep(0.05)
    print(f"first version finished {label}")

@app.task(base=DurableTask)
def durable(label):
    work(label)

@app.task
def plain(label):
    work(label)

@app.task(base=DurableTask)
def broken():
    return 1 / 0
"""
NEW_TASK = """
@app.task(base=DurableTask, queue="mail")
def added():
    print("ran in a new queue")
"""


def test_the_app_is_found_its_output_shown_and_its_code_reloaded_without_losing_a_task(tmp_path):
    code, terminal = tmp_path / "tasks.py", tmp_path / "terminal.txt"
    code.write_text(TASKS)

    def shows(text):
        wait_until(lambda: text in terminal.read_text() or dev.poll() is not None, timeout=90, what=text)
        assert dev.poll() is None, terminal.read_text()

    def call(statement):
        script = '. .outbox-dev/env && "$0" -c "from tasks import *; $1"'
        argv = ["/bin/sh", "-c", script, sys.executable, statement]
        subprocess.run(argv, cwd=tmp_path, env=clean_environment(), check=True)

    def finished():
        return Counter(line.split()[-1] for line in terminal.read_text().splitlines() if "version finished" in line)

    with terminal.open("w") as output:
        dev = subprocess.Popen([OUTBOX, "dev"], cwd=tmp_path, env=clean_environment(), stdout=output, stderr=output)
    try:
        shows("Press Ctrl-C to stop.")
        call("broken.delay()")
        shows("ZeroDivisionError: division by zero")
        call("plain.delay('p0'); durable.delay('d0')")
        shows("started p0")
        shows("started d0")
        call("[(plain.delay(f'p{n}'), durable.delay(f'd{n}')) for n in range(1, 6)]")

        code.write_text(TASKS + "def unfinished(:\n")
        shows("waiting for running tasks before reloading")
        (tmp_path / "go").touch()
        shows("waiting for the next change")
        shows("def unfinished(:")

        code.write_text(TASKS.replace("first version", "second version") + NEW_TASK)
        shows("reloaded\n")
        call("added.delay()")
        shows("ran in a new queue")
        wait_until(lambda: len(finished()) == 12, timeout=30, what="every task has finished")
    finally:
        dev.terminate()
        exit_code = dev.wait(timeout=100)
    shown = terminal.read_text()
    assert exit_code == 0
    assert set(finished().values()) == {1}
    assert "using the app `tasks`, found in this folder" in shown
    assert "first version finished p0" in shown
    assert "second version finished d5" in shown
    assert shown.count("reloading …") == 2
    assert [noise for noise in ("mingle", "[queues]", "Task outbox.", "unexpectedly") if noise in shown] == []
