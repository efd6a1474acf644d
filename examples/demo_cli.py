"""Run the `outbox` command in subprocesses that stop when the demo exits."""

from __future__ import annotations

import json
import signal
import subprocess
import sysconfig
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

OUTBOX = Path(sysconfig.get_path("scripts"), "outbox")

# Send SIGTERM to the command's process group when its stdin closes, which also happens after a kill -9 of the demo.
STOP_ON_EOF = 'exec 3<&0; (read -r line <&3; kill 0) >/dev/null 2>&1 & exec "$@"'


class DemoError(Exception):
    """The input is invalid or a command failed."""


@contextmanager
def on_stop_signal(handler: Callable[..., object]) -> Iterator[None]:
    """Handle Ctrl-C, SIGTERM and SIGHUP within the block."""
    previous = {number: signal.signal(number, handler) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    finally:
        for number, old in previous.items():
            signal.signal(number, old)


@contextmanager
def running(*args: str, log: IO[str]) -> Iterator[tuple[subprocess.Popen[bytes], dict[str, Any]]]:
    """Start `outbox ARGS --json` and yield the process and its JSON output. Stop the process on exit."""
    argv = ["/bin/sh", "-c", STOP_ON_EOF, "sh", str(OUTBOX), *args, "--json"]
    process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, start_new_session=True)
    try:
        line = process.stdout and process.stdout.readline()
        if not line:
            log.seek(0)
            raise DemoError(f"outbox {args[0]} failed: {log.read()}")
        yield process, json.loads(line)
    finally:
        # A second signal makes `outbox dev` stop without waiting for running bots.
        with on_stop_signal(lambda *_: process.terminate()):
            process.communicate()


def command(*args: str) -> dict[str, Any]:
    """Run `outbox ARGS --json` to completion and return its output."""
    with tempfile.TemporaryFile("w+") as log, running(*args, log=log) as (process, output):
        if process.wait():
            log.seek(0)
            raise DemoError(f"outbox {args[0]} failed: {log.read()}")
        return output
