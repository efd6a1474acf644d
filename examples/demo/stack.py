"""Start the demo's servers and processes. Their supervisor also stops them if the demo is killed."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

from outbox_core import Outbox
from outbox_core.dev import EmbeddedMongo, EmbeddedRedis, Process, Supervisor

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

CELERY = ("celery", "-A", "examples.demo.app")
READY_WITHIN = timedelta(minutes=2)


class Stack(NamedTuple):
    flower_url: str
    second_worker: Process


@contextmanager
def running(folder: Path) -> Iterator[Stack]:
    """Run two workers, beat, Flower and the observer, and put the servers' addresses in the environment."""
    os.environ["TMPDIR"] = str(folder)  # A killed worker leaves temporary files behind.
    os.environ["OUTBOX_DEV_FLOWER"] = "1"  # As under `outbox dev`, local users need no login for Flower's actions.
    with EmbeddedMongo(folder / "mongo") as mongo, EmbeddedRedis(folder / "broker") as broker, Supervisor() as programs:
        os.environ.update(OUTBOX_MONGO_URL=mongo.url, CELERY_BROKER_URL=broker.url)
        with closing(Outbox.from_settings()) as outbox:
            outbox.ensure_schema()

        def start(name: str, *arguments: str) -> Process:
            return programs.spawn(name, [sys.executable, "-m", *arguments], log=folder / f"{name}.log")

        port = _free_port()
        workers = [start(name, *CELERY, "worker", "-lINFO", "-c2", "-n", name) for name in ("one@demo", "two@demo")]
        beat = start("beat", *CELERY, "beat", "-lINFO", f"--schedule={folder / 'beat'}")
        flower = start("flower", *CELERY, "flower", "--address=127.0.0.1", f"--port={port}")
        start("observer", "examples.demo.observer")
        for worker in workers:
            _await_line(worker, "outbox ready")
        _await_line(beat, "beat: Starting")
        _await_line(flower, "Visit me at")
        yield Stack(f"http://127.0.0.1:{port}/outbox", workers[1])


def _await_line(process: Process, text: str) -> None:
    process.await_ready(lambda: text in process.log.read_text("utf-8", "replace"), READY_WITHIN)


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])
