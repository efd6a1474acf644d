"""The Celery app and processes that the development stack runs.

Settings are passed in the environment, so secrets never appear in a process list.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from celery.app.utils import find_app

from outbox_core.common.handlers import load_bots
from outbox_core.dev.supervisor import EmbeddedServerError, Process, Supervisor
from outbox_core.errors import ConfigurationError
from outbox_core.settings import READY_FILE
from outbox_core.subscriptions.bots import registry
from outbox_core.tasks.no_broker import SCHEME, has_no_broker

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path


READY_MADE = "tasks"
NO_BROKER = f"{SCHEME}://"

_READY_WITHIN = timedelta(seconds=60)
PROGRAM_GRACE = timedelta(seconds=10)
LONG_STOP = timedelta(seconds=4)
"""A shutdown that takes longer than this calls `on_long_stop`."""


def worker(processes: int, app: str = READY_MADE) -> tuple[str, ...]:
    """Return the arguments for a worker that consumes every queue."""
    return ("-A", app, "worker", "--loglevel=INFO", f"--concurrency={processes}")


def beat(app: str = READY_MADE) -> tuple[str, ...]:
    """Return the arguments for beat. Several instances may run at once."""
    return ("-A", app, "beat", "--loglevel=INFO")


def flower(address: str, port: int, app: str = READY_MADE) -> tuple[str, ...]:
    """Return the arguments for Flower."""
    return ("-A", app, "flower", f"--address={address}", f"--port={port}")


@dataclass(slots=True)
class Program:
    """A Celery process in the stack. Without `is_ready`, the process itself reports that it has started."""

    name: str
    argv: Sequence[str]
    log: Path
    env: Mapping[str, str]
    supervisor: Supervisor
    is_ready: Callable[[], bool] | None
    grace: timedelta
    lock_fd: int
    on_long_stop: Callable[[], None] | None = None
    _process: Process | None = None
    _stopping: bool = False

    @property
    def pid(self) -> int:
        """The process id. Raises EmbeddedServerError if not started."""
        if self._process is None:
            raise EmbeddedServerError(f"{self.name} is not started")
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    def launch(self) -> None:
        """Start the process without waiting."""
        self._forget()
        self._stopping = False
        self._ready_file.unlink(missing_ok=True)
        self._process = self.supervisor.spawn(
            self.name,
            self.argv,
            log=self.log,
            env={**self.env, READY_FILE: str(self._ready_file.absolute())},
            stop_grace=self.grace,
            pass_fds=[self.lock_fd],
        )

    def await_ready(self) -> None:
        """Wait until ready. Raises EmbeddedServerError on exit or timeout."""
        if self._process is not None:
            self._process.await_ready(self.is_ready or self._ready_file.exists, _READY_WITHIN)

    def start(self) -> None:
        """Start the process and wait until it is ready."""
        self.launch()
        self.await_ready()

    def request_stop(self) -> None:
        """Send SIGTERM, but only once: a second would turn a warm shutdown into a cold one."""
        if self._process is not None and not self._stopping:
            self._stopping = True
            self._process.signal(signal.SIGTERM)

    def stop(self) -> None:
        """Send SIGTERM, then SIGKILL after the grace period."""
        if self._process is None:
            return
        self.request_stop()
        if not self._process.ended_within(min(LONG_STOP, self.grace)):
            if self.on_long_stop is not None:
                self.on_long_stop()
            if not self._process.ended_within(self.grace):
                self._process.kill()
        self._forget()

    def _forget(self) -> None:
        if self._process is not None:
            self.supervisor.forget(self._process)
            self._process = None

    @property
    def _ready_file(self) -> Path:
        return self.log.with_suffix(".ready")


@dataclass(frozen=True, slots=True)
class HostApp:
    """An app's `celery -A` argument, the queues that its configuration names, and the servers that it needs."""

    name: str
    queues: tuple[str, ...]
    redis_results: bool
    no_broker: bool = False

    def environment(self, stack: Mapping[str, str]) -> dict[str, str]:
        """Rename the stack's broker variable to those that override an app's configuration."""
        variables = dict(stack)
        url = variables.pop("OUTBOX_BROKER_URL")
        variables["CELERY_BROKER_URL"] = url
        if self.redis_results:
            variables["CELERY_RESULT_BACKEND"] = "outbox" if url == NO_BROKER else url
        return variables


class NoAppError(ConfigurationError):
    """A module was imported, but has no Celery app."""


def import_app(name: str) -> Any:  # noqa: ANN401 - Celery has no type annotations
    """Import an app as `celery -A` does. Raises ConfigurationError if that fails or it has no outbox."""
    try:
        app = find_app(name)
        app.loader.import_default_modules()
        app.amqp.flush_routes()
        app.finalize()
    except Exception as error:  # Importing the application runs user code.
        # If a module has no app, `find_app` raises the error of its last guess.
        if isinstance(error, AttributeError) and error.name == "celery" and error.obj is sys.modules.get(name):
            raise NoAppError(f"--app {name} does not load: the module has no Celery app") from None
        raise ConfigurationError(f"--app {name} does not load: {type(error).__name__}: {error}") from error
    if not hasattr(app, "outbox"):
        raise ConfigurationError(f"--app {name} has no outbox; call install(app) where the app is created")
    return app


def load_app(name: str) -> HostApp:
    """Import an app and find its queues. Raises ConfigurationError."""
    app = import_app(name)
    load_bots(app.outbox.settings.bots)
    tables = [table for table in app.amqp.routes if hasattr(table, "patterns")]
    routes = [route for table in tables for route in (*table.map.values(), *table.patterns.values())]
    named = [route.get("queue") if isinstance(route, Mapping) else route for route in routes]
    named += [getattr(task, key, None) for task in app.tasks.values() for key in ("queue", "outbox_declared_queue")]
    named += [bot.flow.queue or None for bot in registry]
    queues = {queue.alias or queue.name for queue in app.amqp.queues.values()}
    queues |= {queue for queue in named if isinstance(queue, str)}
    return HostApp(name, tuple(sorted(queues)), str(app.conf.result_backend).startswith("redis"), has_no_broker(app))
