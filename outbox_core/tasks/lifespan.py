"""The application's `lifespan`, which sets up what a process's async tasks share."""

from __future__ import annotations

import asyncio
import atexit
import inspect
import logging
import threading
import time
from concurrent.futures import Future, wait
from contextlib import contextmanager, nullcontext, suppress
from contextvars import Context
from importlib import import_module
from typing import TYPE_CHECKING, Any

from outbox_core.common.django_schemas import django_connections
from outbox_core.common.process import PerProcess
from outbox_core.common.user_code import signature_of
from outbox_core.engine.run.event_loop import LOOP_THREAD, task_loop
from outbox_core.errors import ConfigurationError, RetryLater

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractAsyncContextManager

    Factory = Callable[..., AbstractAsyncContextManager[object]]

_RETRY_S = 5.0
"""How long tasks wait after a failure to enter it, before one of them tries again."""

_ENTER_S = 5.0
_LEAVE_S = 5.0

_logger = logging.getLogger("outbox.run")


class _Entry:
    """One attempt to enter it. One asyncio task enters and leaves it, as task groups and cancel scopes require."""

    def __init__(self, manager: Callable[[], AbstractAsyncContextManager[object]], reported: set[str]) -> None:
        self.entered: Future[object] = Future()
        self.failed_at: float | None = None
        self.error: BaseException | None = None
        self._manager = manager
        self._reported = reported
        self._leaving: Future[None] = Future()
        self._ended = Context().run(asyncio.run_coroutine_threadsafe, self._hold(), task_loop())

    async def _hold(self) -> None:
        try:
            async with _own_orm_thread(), self._manager() as value:
                self._reported.clear()
                self.entered.set_result(value)
                await asyncio.wrap_future(self._leaving)
        except BaseException as error:  # noqa: BLE001 - SystemExit would stop the loop
            self.error = error
            self._report(error)
        finally:
            self.failed_at = time.monotonic()
            if not self.entered.done():
                self.entered.set_result(None)

    def _report(self, error: BaseException) -> None:
        if self._leaving.done():
            _logger.error("lifespan raised while the process was stopping: %r", error, exc_info=error)
        elif type(error).__name__ not in self._reported:
            self._reported.add(type(error).__name__)
            text = "lifespan raised %r; this process's async tasks wait, and it is tried again every %g s"
            _logger.error(text, error, _RETRY_S, exc_info=error)

    def leave(self) -> None:
        if not self._leaving.done():
            self._leaving.set_result(None)
        if not wait([self._ended], _LEAVE_S if self.entered.done() else 0).done:
            _logger.warning("lifespan had not ended when the process stopped")


def _own_orm_thread() -> AbstractAsyncContextManager[object]:
    """Give Django's async ORM a new thread on a test's loop, where its usual one is waiting for the lifespan."""
    if django_connections() is None or threading.current_thread().name == LOOP_THREAD:
        return nullcontext()
    return import_module("asgiref.sync").ThreadSensitiveContext()  # type: ignore[no-any-return]


class _State:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.entry: _Entry | None = None
        self.reported: set[str] = set()


class Lifespan:
    """Enters an async context manager once in each process, on the event loop of its tasks. Thread-safe."""

    def __init__(self) -> None:
        self._factory: Factory | None = None
        self._arguments: tuple[object, ...] = ()
        self._state = PerProcess(_State)

    def define(self, factory: Any, app: object) -> None:
        """Set the factory, which may take the app. Raises ConfigurationError."""
        if self._factory not in (None, factory):
            raise ConfigurationError("install() was already called for this app with another lifespan")
        is_undecorated = inspect.isasyncgenfunction(factory) or inspect.iscoroutinefunction(factory)
        if is_undecorated or not callable(factory) or hasattr(type(factory), "__aenter__"):
            raise ConfigurationError(
                "lifespan: pass a function with the decorator @asynccontextmanager, without calling it"
            )
        for arguments in ((), (app,)):
            with suppress(TypeError):
                signature_of(factory).bind(*arguments)
                self._factory = factory
                self._arguments = arguments
                return
        raise ConfigurationError("lifespan: must take no argument, or the Celery app")

    @property
    def is_defined(self) -> bool:
        """Whether the app has a lifespan."""
        return self._factory is not None

    @contextmanager
    def replaced(self, factory: Factory, app: object) -> Iterator[None]:
        """Use another factory during a test. Raises ConfigurationError."""
        original = self._factory, self._arguments
        self.leave()
        self._factory = None
        try:
            self.define(factory, app)
            yield
        finally:
            self.leave()
            self._factory, self._arguments = original

    def raise_if_failed(self) -> None:
        """Raise what it has raised, if anything. The next task then enters it again without a delay."""
        entry = self._state.get().entry
        if entry is not None and entry.error is not None:
            self.leave()
            raise entry.error

    def enter(self) -> None:
        """Wait until it is entered, if there is one. Raises RetryLater if that fails or takes long."""
        factory = self._factory
        if factory is None:
            return
        state = self._state.get()
        with state.lock:
            entry = state.entry
            if entry is None:
                atexit.register(self.leave)
            if entry is None or (entry.failed_at is not None and time.monotonic() - entry.failed_at >= _RETRY_S):
                entry = state.entry = _Entry(lambda: factory(*self._arguments), state.reported)
        if not entry.entered.done() and not wait([entry.entered], _ENTER_S).done:
            raise RetryLater(0, "the lifespan of its worker is still starting")
        if entry.failed_at is not None:
            raise RetryLater(_RETRY_S, "the lifespan of its worker has raised; see the worker's log")

    @property
    def value(self) -> Any:
        """What it has yielded. Raises LookupError unless it is entered."""
        entry = self._state.get().entry
        if entry is None or not entry.entered.done():
            raise LookupError
        return entry.entered.result()

    def leave(self) -> None:
        """Leave it, if this process has entered it. The next task enters it again."""
        state = self._state.get()
        with state.lock:
            entry, state.entry = state.entry, None
        atexit.unregister(self.leave)
        if entry is not None:
            entry.leave()
