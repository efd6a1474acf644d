"""The development stack: MongoDB, a broker, optionally PostgreSQL, a Celery worker, beat and Flower.

No process outlives the parent: `stop` shuts them down in order, and a watchdog does so after kill -9. A crashed process
is restarted with backoff; repeated crashes stop the stack.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Self
from urllib.parse import urlsplit

import outbox_core
from outbox_core.common.urls import split_scheme
from outbox_core.dev import EmbeddedMongo, EmbeddedPostgres, EmbeddedRedis, EmbeddedServerError, Supervisor
from outbox_core.dev import celery_programs as programs
from outbox_core.dev.celery_programs import LONG_STOP, NO_BROKER, PROGRAM_GRACE, Program
from outbox_core.dev.loading import LoadError, discover_app, load_code
from outbox_core.dev.servers import HOST, port_is_open
from outbox_core.dev.supervisor import StopRequested, lock_file, undisturbed, wait_for
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.dev.celery_programs import HostApp
    from outbox_core.dev.servers import EmbeddedServer

    Part = EmbeddedServer | Program

WORKER_GRACE = timedelta(seconds=75)
"""Long enough for a warm shutdown to finish a running bot, whose time limit is one minute."""

PREVIOUS_STACK_EXITS_WITHIN = WORKER_GRACE + timedelta(seconds=20)
"""How long to wait for the processes of a killed stack to finish their warm shutdown."""

FIRST_BACKOFF_S = 1.0
MAX_BACKOFF_S = 30.0
MAX_CRASHES = 5
STEADY_S = 60.0
"""Uptime after which the restart backoff resets."""

_URL_VARIABLES = {"postgres": "OUTBOX_POSTGRES_URL", "mongod": "OUTBOX_MONGO_URL", "redis": "OUTBOX_BROKER_URL"}
_FLOWER_PORT = 5555
_FLOWER_PORTS = 50
_REDIS_PORT = 6379
_BROKER_WITHIN_S = 5.0


@dataclass(slots=True)
class _Crashes:
    """A process's consecutive crashes and next restart time."""

    count: int = 0
    restart_at: float | None = None
    started_at: float = field(default_factory=time.monotonic)


@dataclass(frozen=True, slots=True)
class Service:
    """A running service, as listed by `outbox dev`."""

    what: str
    address: str
    log: Path | None
    pid: int | None


class Stack:
    """A development stack. Use it as a context manager, or call `start`, `tend` periodically, and `stop`.

    After `start`, `environment` holds the variables needed to connect to it.
    """

    def __init__(  # noqa: PLR0913 - keyword options
        self,
        folder: Path,
        *,
        workers: int = 2,
        postgres: bool = False,
        flower: bool = True,
        flower_port: int | None = None,
        settings: Mapping[str, str] | None = None,
        report: Callable[[str], None] | None = None,
        app: HostApp | None = None,
    ) -> None:
        """Configure the stack without starting it.

        Args:
            folder: directory for data and logs; created if missing.
            workers: number of worker processes.
            postgres: whether to run PostgreSQL.
            flower: whether to run Flower.
            flower_port: Flower's port; None picks the first free one from 5555.
            settings: OUTBOX_* variables; a server's URL replaces the embedded server.
            report: receives one-line messages about crashes and slow starts or stops.
            app: the application's own Celery app, to run instead of the ready-made one.
        """
        self._app = app
        self.folder = folder.absolute()
        self.environment: dict[str, str] = dict(settings or {})
        self._workers = workers
        self._with_postgres = postgres
        self._with_flower = flower
        self._requested_flower_port = flower_port
        self._report = report or (lambda _text: None)
        self._supervisor = Supervisor()
        self._locks: list[int] = []
        self._servers: list[EmbeddedServer] = []
        self._programs: list[Program] = []
        self._crashes: dict[str, _Crashes] = {}
        self._flower_port = 0

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop()

    @property
    def client_environment(self) -> Mapping[str, str]:
        """`environment` as the Celery app reads it."""
        return self._app.environment(self.environment) if self._app else self.environment

    @property
    def flower_url(self) -> str | None:
        """Flower's URL, or None if it is not running."""
        return f"http://{HOST}:{self._flower_port}/" if self._flower_port else None

    @property
    def worker_log(self) -> Path:
        """The file that receives the output of the worker and its tasks."""
        return self._log("worker")

    @property
    def places(self) -> list[Service]:
        """The services, in start order."""
        addresses = {name: self.environment.get(variable, "") for name, variable in _URL_VARIABLES.items()}
        processes = "1 process" if self._workers == 1 else f"{self._workers} processes"
        addresses |= {"worker": processes, "flower": f"{self.flower_url}outbox"}
        given = [
            Service(what, f"{_without_password(self.environment[variable])} (given by {variable})", None, None)
            for what, variable in self._given_servers().items()
        ]
        return given + [Service(part.name, addresses.get(part.name, ""), part.log, part.pid) for part in self._parts()]

    def find_app(self, name: str | None) -> HostApp | None:
        """Select the named app, or else that of the current folder, and return it. Raises LoadError.

        Code that needs a database while it is imported is loaded again after the servers have started.
        """
        load = partial(load_code, name) if name else discover_app
        try:
            self._app = load(self.environment)
        except LoadError as error:
            if not self._with_postgres and "OUTBOX_MONGO_URL" not in str(error):
                raise
            self._start_databases()
            self._app = load(self.environment)
        return self._app

    def start(self, before_programs: Callable[[Mapping[str, str]], None] | None = None) -> None:
        """Start all services and wait until they are ready. On error, stop them all.

        Args:
            before_programs: called with the environment after the servers start and before Celery does.

        Raises:
            EmbeddedServerError: the folder is in use, a program is missing or does not start, a port is taken, or
                another module shadows one of ours.
            TransientError: an external server cannot be reached.
        """
        try:
            if self._app is None:
                _require_own_modules(self._program_environment())
            self._start_databases()
            self._start_broker()
            if before_programs is not None:
                self._prepare(before_programs)
            self._start_programs()
        except BaseException:
            self.stop()
            raise

    def tend(self) -> None:
        """Restart crashed processes whose backoff has elapsed. Call about twice a second.

        Raises:
            EmbeddedServerError: a process crashed five times in a row, or a server restarted on another port.
        """
        for part in self._parts():
            crashes = self._crashes.setdefault(part.name, _Crashes())
            now = time.monotonic()
            if part.running:
                if crashes.count and now - crashes.started_at > STEADY_S:
                    crashes.count = 0
            elif crashes.restart_at is None:
                self._record_crash(part, crashes, now)
            elif now >= crashes.restart_at:
                self._restart(part, crashes)

    def reload(self) -> bool:
        """Restart the Celery processes on the current code, after running tasks finish. The servers keep running.

        If the code does not load, report why and return False. The processes then stay stopped until the next call.
        """
        self._stop_programs()
        try:
            self._app = load_code(self._app.name if self._app else None, self.environment)
            self._start_programs()
        except LoadError as error:
            self._report(error.details or str(error))
            return False
        except EmbeddedServerError as error:
            self._report(str(error))
            self._stop_programs()
            return False
        return True

    def stop(self) -> None:
        """Stop beat, Flower, the worker (warm shutdown) and then the servers. Idempotent.

        StopRequested during shutdown (a second signal) kills the remaining processes. Claimed effects are retried when
        their leases expire, and the servers recover from their journals.
        """
        try:
            for part in reversed(self._parts()):
                part.stop()
            self._supervisor.stop_all()
        except StopRequested:
            with undisturbed():
                self._report("stopping immediately: interrupted work runs again after the next start")
                self._supervisor.kill_all()
                self._supervisor.stop_all()
        self._servers.clear()
        self._programs.clear()
        for lock in self._locks:
            os.close(lock)
        self._locks.clear()

    def _parts(self) -> list[Part]:
        return [*self._servers, *self._programs]

    def _log(self, name: str) -> Path:
        return self.folder / "logs" / f"{name}.log"

    def _stop_programs(self) -> None:
        """Stop the Celery processes. The worker has no time limit, because killing it would lose an ordinary task."""
        if not self._programs:
            return
        worker = self._programs[0]
        worker.request_stop()  # Flower stays up, to show and stop the tasks that the worker waits for.
        if not wait_for(lambda: not worker.running, LONG_STOP):
            self._report("waiting for running tasks before reloading; `outbox tasks list --state running` shows them")
            wait_for(lambda: not worker.running, timedelta.max)
        for program in self._programs:
            program.request_stop()
        for program in self._programs:
            program.stop()
            self._crashes.pop(program.name, None)
        self._programs.clear()

    def _lock_folder(self) -> None:
        try:
            (self.folder / "logs").mkdir(parents=True, exist_ok=True)
            dev_lock = lock_file(self.folder / "dev.lock", timedelta(0))
            if dev_lock is None:
                raise EmbeddedServerError(f"{self.folder} is in use by another `outbox dev`: stop it, or give --folder")
            self._locks.append(dev_lock)
            # Inherited by the Celery processes, so after kill -9 it is held until the last one exits.
            programs_lock = lock_file(self.folder / "programs.lock", timedelta(0))
            if programs_lock is None:
                self._report("waiting for the processes of the previous `outbox dev` to exit …")
                programs_lock = lock_file(self.folder / "programs.lock", PREVIOUS_STACK_EXITS_WITHIN)
            if programs_lock is None:
                raise EmbeddedServerError(f"processes of a previous `outbox dev` are still running in {self.folder}")
            self._locks.append(programs_lock)
        except OSError as error:
            raise EmbeddedServerError(f"the folder {self.folder} cannot be used: {error.strerror}") from error

    def _start_databases(self) -> None:
        if self._locks:
            return  # `find_app` has started them.
        self._lock_folder()
        if self._with_postgres:
            self._start_unless_given(EmbeddedPostgres(self.folder / "postgres", supervisor=self._supervisor))
        self._start_unless_given(EmbeddedMongo(self.folder / "mongo", supervisor=self._supervisor))

    def _start_broker(self) -> None:
        if self._app and self._app.no_broker:
            self.environment.setdefault("OUTBOX_BROKER_URL", NO_BROKER)
        self._start_unless_given(EmbeddedRedis(self.folder / "redis", supervisor=self._supervisor))
        _require_broker(self.environment["OUTBOX_BROKER_URL"])

    def _start_unless_given(self, server: EmbeddedServer) -> None:
        variable = _URL_VARIABLES[server.name]
        if variable not in self.environment:
            self._servers.append(server)
            server.start()
            self.environment[variable] = server.url

    def _given_servers(self) -> dict[str, str]:
        """Return the variable of each server that the stack uses but has not started."""
        started = {server.name for server in self._servers}
        return {
            name: variable
            for name, variable in _URL_VARIABLES.items()
            if name not in started and self.environment.get(variable) not in {None, NO_BROKER}
        }

    def _prepare(self, before_programs: Callable[[Mapping[str, str]], None]) -> None:
        try:
            before_programs(self.environment)
        except TransientError as error:
            variable = self._given_servers().get("postgres" if "PostgreSQL" in str(error) else "mongod")
            if variable is None:
                raise
            cause = str(error).removesuffix(f"; check {variable}")
            raise TransientError(f"{cause}; {_unset_advice(variable)}") from error

    def _start_programs(self) -> None:
        app = self._app.name if self._app else programs.READY_MADE
        queues = [f"--queues={','.join(self._app.queues)}"] if self._app else []
        self._add("worker", ["--quiet", *programs.worker(self._workers, app), *queues], None, WORKER_GRACE)
        self._programs[-1].on_long_stop = lambda: self._report(
            "waiting for running tasks; send Ctrl-C or SIGTERM again to stop immediately"
        )
        if self._with_flower:
            self._flower_port = self._flower_port or self._choose_flower_port()
            port = self._flower_port
            self._add("flower", programs.flower(HOST, port, app), lambda: port_is_open(port))
        schedule = [f"--schedule={self.folder / 'beat-schedule'}"] if self._app else []
        self._add("beat", [*programs.beat(app), *schedule], None)
        for program in self._programs:
            program.launch()
        for program in self._programs:
            program.await_ready()

    def _add(
        self,
        name: str,
        arguments: Sequence[str],
        is_ready: Callable[[], bool] | None,
        grace: timedelta = PROGRAM_GRACE,
    ) -> None:
        self._programs.append(
            Program(
                name=name,
                argv=[sys.executable, "-m", "celery", *arguments],
                log=self._log(name),
                env=self._program_environment(),
                supervisor=self._supervisor,
                is_ready=is_ready,
                grace=grace,
                lock_fd=self._locks[-1],
            )
        )

    def _program_environment(self) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if name not in self.environment}
        return {**inherited, "PYTHONUNBUFFERED": "1", "OUTBOX_DEV_FLOWER": "1", **self.client_environment}

    def _choose_flower_port(self) -> int:
        if self._requested_flower_port is not None:
            if port_is_open(self._requested_flower_port):
                raise EmbeddedServerError(
                    f"port {self._requested_flower_port} is taken: give another --flower-port, or omit it"
                )
            return self._requested_flower_port
        for port in range(_FLOWER_PORT, _FLOWER_PORT + _FLOWER_PORTS):
            if not port_is_open(port):
                return port
        raise EmbeddedServerError(f"Flower found no free port from {_FLOWER_PORT} on: give --flower-port")

    def _record_crash(self, part: Part, crashes: _Crashes, now: float) -> None:
        crashes.count += 1
        if crashes.count >= MAX_CRASHES:
            raise EmbeddedServerError(f"{part.name} exited {crashes.count} times in a row; see {part.log}")
        delay = min(FIRST_BACKOFF_S * 2 ** (crashes.count - 1), MAX_BACKOFF_S)
        crashes.restart_at = now + delay
        self._report(f"{part.name} exited unexpectedly; restarting in {delay:g} s; see {part.log}")

    def _restart(self, part: Part, crashes: _Crashes) -> None:
        crashes.restart_at = None
        crashes.started_at = time.monotonic()
        try:
            part.start()
        except EmbeddedServerError as error:
            part.stop()
            self._report(str(error))
            return
        if not isinstance(part, Program) and part.url != self.environment[_URL_VARIABLES[part.name]]:
            raise EmbeddedServerError(f"{part.name} changed port because its old one is in use: restart `outbox dev`")
        self._report(f"{part.name} restarted")


_OWN_MODULES = ("tasks", "beat_schedule", "outbox_core")

# Runs in a child process and resolves modules as Celery does: current directory first, then the import path.
_LOCATE_MODULES = """
import importlib.util, os, sys
sys.path[:0] = [os.getcwd()]
for name in sys.argv[1:]:
    found = importlib.util.find_spec(name)
    print("" if found is None else found.origin or next(iter(found.submodule_search_locations)))
"""


def _require_own_modules(environment: Mapping[str, str]) -> None:
    """Fail if another module shadows one of ours, because Celery would silently import it instead."""
    output = subprocess.run(
        [sys.executable, "-c", _LOCATE_MODULES, *_OWN_MODULES],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    if output.returncode:
        raise EmbeddedServerError(f"{sys.executable} cannot look for modules: {output.stderr.strip()[-300:]}")
    root = Path(outbox_core.__file__).resolve().parents[1]
    for name, location in zip(_OWN_MODULES, output.stdout.splitlines(), strict=True):
        if not location:
            raise EmbeddedServerError(f"the module `{name}` of the outbox is not on the import path: install it again")
        if Path(location).resolve() not in {root / name / "__init__.py", root / f"{name}.py"}:
            raise EmbeddedServerError(
                f"{location} shadows the module `{name}` of the outbox: start from another folder, "
                f"and remove folders that contain `{name}` from PYTHONPATH; or name your own Celery app with --app"
            )


def _require_broker(url: str) -> None:
    """Raise TransientError if the broker is unreachable, because a worker would wait for it silently."""
    parts = urlsplit(url)
    if parts.scheme not in {"redis", "rediss"} or ";" in url or parts.hostname is None:
        return
    try:
        socket.create_connection((parts.hostname, parts.port or _REDIS_PORT), timeout=_BROKER_WITHIN_S).close()
    except OSError as error:
        raise TransientError(
            f"the broker cannot be reached: {_without_password(url)}: {error}; {_unset_advice('OUTBOX_BROKER_URL')}"
        ) from error


def _unset_advice(variable: str) -> str:
    return f"check {variable}, or `unset {variable}` to use an embedded server"


def _without_password(url: str) -> str:
    scheme, rest = split_scheme(url)
    shown = f"{scheme}://" if "@" in rest else ""
    return f"{shown}…@{url.rpartition('@')[2]}" if "@" in url else url
