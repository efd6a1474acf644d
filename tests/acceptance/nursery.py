"""Starts programs from a process that has imported what they import: two of three seconds of each start are imports.

It imports its arguments, reads requests on stdin, a JSON line each, and answers each with a line: for
{"module", "words", "env", "cwd", "log"} it forks, and the child runs the module as `python -m` does, the leader of a
session of its own; {"ended": pid} is answered with the exit code, or null. What it started ends with its stdin.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

ROOT = Path(__file__).parents[2]
IMPORTED = (
    "celery.bin.celery",
    "celery.apps.beat",
    "celery.apps.worker",
    "celery.concurrency.prefork",
    "celery.worker.consumer",
    "kombu.transport.redis",
    "outbox_core.outbox",
    "outbox_core.cli",
    "outbox_core.engine.store.store",
    "outbox_core.worker.celery.feeder",
    "outbox_core.worker.celery.install",
    "outbox_core.worker.service",
)
"""Nothing of ours that reads the environment: `tasks` does so at its import."""


class Born(subprocess.Popen[bytes]):
    """A process that the nursery forked, as far as whoever started it may ask."""

    def __init__(self, nursery: Nursery, pid: int) -> None:
        self.pid = pid
        self.args = "celery"
        self.returncode = None
        self._nursery = nursery

    def poll(self) -> int | None:
        """Return the exit code, -N where signal N ended it, None while it runs."""
        if self.returncode is None:
            self.returncode = self._nursery.ask(ended=self.pid)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code once there is one."""
        deadline = time.monotonic() + (timeout or 1e9)
        while (code := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
            time.sleep(0.01)
        return code

    def __del__(self, *_: object) -> None:
        """Leave it: it is the nursery's child."""


class Nursery:
    """The far end: one for a process of tests."""

    def __init__(self, imported: Sequence[str]) -> None:
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-P", __file__, *imported],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
            env={"PYTHONHASHSEED": "0", **os.environ, "PYTHONPATH": str(ROOT)},
            start_new_session=True,
        )

    def start(self, module: str, words: Sequence[str], *, env: Mapping[str, str], cwd: Path, log: Path) -> Born:
        """Start a program, and return at once; its log is there already."""
        log.touch()
        pid = self.ask(module=module, words=list(words), env=dict(env), cwd=str(cwd), log=str(log))
        return Born(self, pid)

    def ask(self, **request: object) -> Any:
        """Return the answer to a request."""
        if self._process.stdin is None or self._process.stdout is None:
            raise AssertionError("the nursery was started without its pipes")
        with self._lock:
            self._process.stdin.write(json.dumps(request).encode() + b"\n")
            self._process.stdin.flush()
            return json.loads(self._process.stdout.readline())

    def close(self) -> None:
        """End it, and all that it started."""
        self._process.communicate()


@cache
def nursery(imported: Sequence[str] = IMPORTED) -> Nursery:
    """Return the one of this process."""
    from tests import leaks  # noqa: PLC0415 - the forked programs must not import pytest

    with leaks.kept_for_the_session():
        made = Nursery(imported)
    leaks.parents.add(made._process.pid)
    atexit.register(made.close)
    return made


def _wait_for_a_birth() -> dict[str, Any] | None:
    """Answer requests until the end; in each child, return what it is to run."""
    born: set[int] = set()
    for line in sys.stdin.buffer:
        request = json.loads(line)
        answer: int | None
        if "ended" in request:
            ended, status = os.waitpid(request["ended"], os.WNOHANG)
            answer = os.waitstatus_to_exitcode(status) if ended else None
            born -= {ended}
        else:
            answer = os.fork()
            if answer == 0:
                return request
            born.add(answer)
        sys.stdout.write(f"{json.dumps(answer)}\n")
        sys.stdout.flush()
    for pid in born:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
    return None


def _become(request: Mapping[str, Any]) -> None:
    """Be what `python -m` makes of a module, in a process of its own."""
    os.setsid()
    for descriptor, path, flags in (
        (0, os.devnull, os.O_RDONLY),
        (1, request["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND),
    ):
        opened = os.open(path, flags, 0o644)
        os.dup2(opened, descriptor)
        os.close(opened)
    os.dup2(1, 2)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.path[0] = request["cwd"]
    sys.path[1:1] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.dont_write_bytecode = "PYTHONDONTWRITEBYTECODE" in os.environ
    sys.argv = [request["module"], *request["words"]]
    runpy.run_module(request["module"], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        importlib.import_module(name)
    gc.freeze()
    if (job := _wait_for_a_birth()) is not None:
        _become(job)
