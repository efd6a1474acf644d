"""The outbox or django-celery-outbox on a PostgreSQL server of its own, with a sender, behind one interface."""

from __future__ import annotations

import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from typing import TYPE_CHECKING, Any

import psycopg

from benchmarks.contestant import Ledger
from benchmarks.ledger import FOLDER
from benchmarks.outbox_stage import outbox_stage
from benchmarks.peers import django_outbox
from benchmarks.peers.inside import ADDRESS, URL
from benchmarks.peers.peer import Orders, environment_of, install, interpreter
from benchmarks.peers.postgres import Postgres
from benchmarks.peers.redis_server import AppendOnlyRedis
from benchmarks.peers.sql_sender import BARE_TABLE, BROKER
from outbox_core.dev import Supervisor

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from benchmarks.bench import Bench
    from outbox_core.dev import Process

OUTBOX = "outbox"

_APP = "benchmarks.sql_app"
_READY_WITHIN = timedelta(minutes=1)
_WORKER_READY = " ready."


@dataclass(frozen=True, slots=True, kw_only=True)
class Programs:
    """How to start a system's processes. The command lines are the interpreter's arguments."""

    python: str
    environment: Mapping[str, str]
    table: str
    sender: tuple[str, ...]
    worker: tuple[str, ...]
    relay: tuple[str, ...]
    """It moves calls and runs none."""
    relay_ready: str


class SqlStage:
    """One system under test. `stack` stops its processes."""

    def __init__(self, programs: Programs, url: str, folder: Path, stack: ExitStack) -> None:
        self.ledger = Ledger(folder / "ledger")
        self._programs = programs
        self._folder = folder
        self._sent = 0
        self._serials = count()
        address = folder / "orders.address"
        self._environment = {**programs.environment, URL: url, ADDRESS: str(address), FOLDER: str(self.ledger.folder)}
        self._connection = stack.enter_context(psycopg.connect(url, autocommit=True))
        self._connection.execute(BARE_TABLE)
        senders = stack.enter_context(Supervisor())
        self._spawn(senders, "sender", programs.sender)
        self._orders = stack.enter_context(Orders(address, senders))
        self._supervisor = stack.enter_context(Supervisor())

    def order(self, name: str, calls: int, *arguments: int) -> Any:  # noqa: ANN401 - each order has its own answer
        """Run a method of `Sender`, with job numbers that have not been used."""
        first = self._sent
        self._sent += 2 * calls
        return self._orders.order(name, first, calls, *arguments)

    def start_worker(self) -> Process:
        """Start a worker of two processes. The outbox's also relays."""
        return self._start("worker", self._programs.worker, _WORKER_READY)

    def start_relay(self) -> Process:
        """Start a process that only relays."""
        return self._start("relay", self._programs.relay, self._programs.relay_ready)

    def has_rows(self) -> bool:
        """Return whether a call waits for the relay. It reads the end of the index, which has no deleted rows."""
        return self._value("max(id)") is not None

    def row_bytes(self) -> int:
        """Return the length of the text that makes a row of `bare` as large as the waiting calls."""
        header_and_id = 36
        return int(self._value("avg(pg_column_size(calls.*))")) - header_and_id

    def _value(self, expression: str) -> Any:  # noqa: ANN401 - any column
        statement = f"SELECT {expression} FROM {self._programs.table} calls"  # noqa: S608 - constants
        return self._connection.execute(statement).fetchall()[0][0]

    def _start(self, name: str, arguments: tuple[str, ...], ready: str) -> Process:
        process = self._spawn(self._supervisor, name, arguments)
        process.await_ready(lambda: ready in process.log.read_text("utf-8", "replace"), _READY_WITHIN)
        return process

    def _spawn(self, supervisor: Supervisor, name: str, arguments: tuple[str, ...]) -> Process:
        log = self._folder / f"{name}-{next(self._serials)}.log"
        return supervisor.spawn(name, [self._programs.python, *arguments], log=log, env=self._environment)


@contextmanager
def sql_stage(bench: Bench, name: str) -> Iterator[SqlStage]:
    """Start the servers and the sender of `outbox` or of a variant of the peer. Raises Unavailable."""
    with ExitStack() as stack:
        folder = stack.enter_context(bench.folder(name))
        postgres = stack.enter_context(Postgres(folder / "postgres"))
        if name == OUTBOX:
            stage = stack.enter_context(outbox_stage(folder, postgres_url=postgres.url))
            programs = _outbox(stage.environment)
        else:
            install(django_outbox.HOME, bench.cache)
            broker = stack.enter_context(AppendOnlyRedis(folder / "broker", fsync="always"))
            programs = _peer(name, bench.cache, broker.url)
        yield SqlStage(programs, postgres.url, folder, stack)


def _worker(app: str) -> tuple[str, ...]:
    return ("-m", "celery", "-A", app, "worker", "-lINFO", "-c2", "--without-mingle")


def _outbox(staged: Mapping[str, str]) -> Programs:
    environment = dict(staged)
    environment[BROKER] = environment.pop("OUTBOX_BROKER_URL")
    del environment["OUTBOX_BOTS"]
    return Programs(
        python=sys.executable,
        environment=environment,
        table="outbox.calls",
        sender=("-m", _APP),
        worker=_worker(_APP),
        relay=(*_worker(_APP), "-Q", "another"),
        relay_ready=_WORKER_READY,
    )


def _peer(name: str, cache: Path, broker_url: str) -> Programs:
    home = django_outbox.HOME
    return Programs(
        python=str(interpreter(home, cache)),
        environment=environment_of(home) | {BROKER: broker_url, "DJANGO_SETTINGS_MODULE": "settings"},
        table="celery_outbox",
        sender=(str(home / "orders.py"),),
        worker=_worker("app"),
        relay=("-m", "django", "celery_outbox_relay", *django_outbox.VARIANTS[name]),
        relay_ready="celery_outbox_relay_started",
    )
