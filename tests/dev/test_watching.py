"""Which changes reload the development stack, and which lines of the worker's log it prints."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from outbox_core.dev.changes import CodeChanges
from outbox_core.dev.task_output import TaskOutput
from tests.waiting import wait_until


def write(file, text=""):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def await_only(changes, name):
    taken = []
    wait_until(lambda: taken.extend(changes.take()) or Path(name) in taken, what=name)
    assert set(taken) == {Path(name)}


def test_only_source_files_count_as_changes(tmp_path):
    write(tmp_path / "env" / "pyvenv.cfg")
    with CodeChanges(tmp_path, tmp_path / "data", pytest.fail) as changes:
        for name in ("data/a.py", ".venv/a.py", "env/a.py", "__pycache__/a.py", ".mypy_cache/a.py", ".#a.py", "a.txt"):
            write(tmp_path / name)
        write(tmp_path / "tasks.py")
        await_only(changes, "tasks.py")
        assert changes.take() == []


def test_new_and_recreated_folders_are_watched(tmp_path):
    file = tmp_path / "shop" / "mail" / "send.py"
    with CodeChanges(tmp_path, tmp_path / "data", pytest.fail) as changes:
        for _ in range(2):
            write(file)
            await_only(changes, "shop/mail/send.py")
            write(file, "edited = True")
            await_only(changes, "shop/mail/send.py")
            shutil.rmtree(tmp_path / "shop")
            await_only(changes, "shop/mail/send.py")


LOG = """
[2026-11-30 15:00:00,001: INFO/MainProcess] mingle: all alone
[2026-11-30 15:00:00,002: INFO/MainProcess] Task outbox.sweep[1] received
[2026-11-30 15:00:01,000: INFO/MainProcess] Task tasks.add[2] received
[2026-11-30 15:00:01,001: ERROR/ForkPoolWorker-1] Task outbox.sweep[1] raised unexpected: KeyError()
Traceback (most recent call last):
-------- output of a subprocess
"""


def test_the_output_omits_earlier_runs_and_the_workers_own_lines(tmp_path):
    log, shown = tmp_path / "worker.log", []
    log.write_text("an earlier run\n")
    with TaskOutput(log, shown.append), log.open("a") as file:
        file.write(LOG)
    assert shown == [
        "15:00:01 Task tasks.add[2] received",
        "15:00:01 ERROR Task outbox.sweep[1] raised unexpected: KeyError()",
        "Traceback (most recent call last):",
        "-------- output of a subprocess",
    ]
