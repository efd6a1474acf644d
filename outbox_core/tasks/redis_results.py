"""Keep workers from waiting for a Redis result backend. A stored task writes each result that it has not taken.

Such a write is late, so it compares times: `date_done` or, for a state that has none, `STORED_AT`. A durable run takes
both from MongoDB's clock.
"""

from __future__ import annotations

import base64
import logging
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from celery import states
from kombu.exceptions import OperationalError
from kombu.utils.encoding import ensure_bytes

from outbox_core.common.process import PerProcess
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.engine.workflows.ending import WRITE_RESULT
from outbox_core.errors import OutboxError
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.internals import has_own_redis_commands, redis_client
from outbox_core.tasks.sending.broker import broker_of
from outbox_core.tasks.sending.calls import RANK, build_call
from outbox_core.tasks.sending.postponed import may_postpone, own_queue, store_postponed
from outbox_core.tasks.sending.stored_calls import canvas_of
from outbox_core.tasks.shared_ids import TENANT, writing_tenant
from outbox_core.tasks.waits import Deadline, NoAnswerError, NotTakenError, call_unwatched, deadline_s, reason_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from celery.backends.base import Backend

    from outbox_core.tasks.waits import Wait
else:
    Backend = object

_T = TypeVar("_T")
_logger = logging.getLogger("outbox.results")

STORED_AT = "outbox_stored_at"
FIRST_RETRY_S = 4
_BEFORE_EVERY_PRIORITY = -256
_MAX_CONNECTIONS = 2**31
"""All threads share one client, whereas Celery gives each its own."""


@dataclass(frozen=True, slots=True)
class _Write:
    state: str
    at: datetime


class _Operation(NamedTuple):
    """What the backend is doing when Celery's code calls `encode`, `get` or `set`."""

    write: _Write | None = None
    fails_chain: bool = False


_NO_OPERATION = _Operation()
_operation: ContextVar[_Operation] = ContextVar("outbox_result_operation", default=_NO_OPERATION)


class _Server:
    """One process's client for a backend's Redis."""

    def __init__(self, backend: Any) -> None:
        seconds = deadline_s(backend.app.outbox.settings.limits.op_timeout)
        params = {**backend.connparams, "max_connections": _MAX_CONNECTIONS}
        for name in params.keys() & {"socket_timeout", "socket_connect_timeout"}:
            params[name] = 2 * seconds  # It only ends a thread that nothing waits for any more.
        self._connect = partial(redis_client, backend, params)
        self._refusal = backend.redis.ResponseError
        self._connection_errors = backend.connection_errors
        self.client = self._connect()
        self.deadline = Deadline("the result backend", seconds, self._probe)
        broker = broker_of(backend.app)
        if broker and broker.is_at(params.get("host"), params.get("port")):
            self.deadline.twin = broker.deadline
            broker.deadline.twin = self.deadline

    def close(self) -> None:
        self.deadline.close()
        _disconnect_idle(self.client)

    def ping(self) -> None:
        """Wait for an answer, which may be a refusal. Raises OperationalError.

        This uses PUBLISH, which Celery needs too. Redis still answers PING while it pauses writes for a failover.
        """
        try:
            with suppress(self._refusal):
                self.client.publish("outbox.probe", "")
        except self._connection_errors as error:
            raise OperationalError(str(error)) from error

    def _probe(self) -> None:
        """Wait for an answer. A client that gets none is replaced, because its other connections may be dead too."""
        try:
            self.ping()
        except OperationalError:
            self.client = self._connect()
            raise


class RedisResults(Backend):
    """Mixed into the class of a Redis backend. Only the app's own backend defers its writes."""

    @property
    def marks_traceback(self) -> bool:
        """Whether `encode` does not mark the result with its tenant."""
        return _operation.get().write is None

    def call_with_deadline(self, function: Callable[[], _T]) -> _T:
        """Call a function that uses Celery's connections, in another thread. Raises its error or OperationalError.

        Redis must answer first, because Celery's own retries would keep those connections long after the deadline.
        """
        server = self._outbox_server()
        return server.deadline.call(lambda wait: call_unwatched(wait, server.ping, function))

    def store_result(self, task_id: str, result: Any, state: str, *args: Any, **options: Any) -> Any:
        """Tell `get`, `encode` and `set`, which Celery calls next, that their write may be deferred."""
        write = None
        if self._may_defer(options.get("request")):
            attempt = current_attempt.get()
            write = _Write(state, attempt.run.now() if attempt else self.app.now())
        with assigned(_operation, _operation.get()._replace(write=write)):
            return super().store_result(task_id, result, state, *args, **options)

    def _may_defer(self, request: Any) -> bool:
        """The chord of an ordinary task reads its result."""
        is_ordinary_member = current_attempt.get() is None and getattr(request, "chord", None)
        return may_postpone(self.app) and not is_ordinary_member and self._is_apps_own()

    def _is_apps_own(self) -> bool:
        own = self.app.backend
        return type(own) is type(self) and own.url == self.url and not has_own_redis_commands(self)

    def ensure(self, function: Callable[..., _T], args: Any, **policy: Any) -> Any:
        """Make one of Celery's own writes. In a worker, a refusal is retried as if Redis were down."""

        def write(*args: Any) -> _T:
            try:
                return function(*args)
            except self.redis.ResponseError as error:
                _disconnect_idle(self.client)
                raise self.redis.ConnectionError(reason_of(error)) from None

        return super().ensure(write if may_postpone(self.app) else function, args, **policy)

    def apply_chord(self, *args: Any, **options: Any) -> Any:
        """Begin a chord. In a worker, an ordinary one first waits until Redis takes a write.

        Celery writes the chord's size before its last member. If that failed, the stored members would run alone.
        """
        if may_postpone(self.app) and canvas_of(self.app) is None:
            super().set(self.get_key_for_group("outbox.probe"), "")
        return super().apply_chord(*args, **options)

    def fail_chain(self, *args: Any) -> None:
        """Celery reads the states of a chain's later tasks only to avoid reporting one to its chord twice."""
        with assigned(_operation, _operation.get()._replace(fails_chain=True)):
            super().fail_chain(*args)

    def encode(self, data: Any) -> Any:
        """Give a state its time. Celery also passes the arguments of an exception, to test them."""
        write = _operation.get().write
        if write is not None and isinstance(data, dict):
            name = "date_done" if write.state in states.READY_STATES else STORED_AT
            data = {**data, name: write.at.astimezone(self.app.timezone).isoformat()}
            if tenant_id := writing_tenant(data.get("task_id")):
                data[TENANT] = tenant_id
        return super().encode(data)

    def get(self, key: Any) -> Any:
        """Return a value. A task that reads a result waits for Redis, as in Celery."""
        if _operation.get().write is not None:
            return None  # `set` reads it.
        if not _operation.get().fails_chain or current_attempt.get() is None or not self._is_apps_own():
            return super().get(key)
        server = self._outbox_server()
        with suppress(NotTakenError):
            return server.deadline.call(lambda _wait: server.client.get(key))
        return None

    def set(self, key: Any, value: Any, *args: Any, **options: Any) -> Any:
        """Store a value. A result is deferred if Redis is silent or refuses it."""
        write = _operation.get().write
        if write is None:
            return super().set(key, value, *args, **options)
        expires = self.expires if options.get("expires") is None else options["expires"]
        attempt = current_attempt.get()
        if attempt is not None:
            attempt.unwritten_states.pop(key, None)
        try:
            self._write(key, value, expires, _is_success)
        except (NotTakenError, OSError, self.redis.RedisError) as error:
            if not isinstance(error, NoAnswerError):  # The silence has been logged once.
                _logger.warning("the result %r will be written later, because Redis has failed: %s", key, error)
            defer = partial(self._defer, key, value, expires, write, partial(super().set, key, value, *args, **options))
            if attempt is None or write.state in states.READY_STATES:
                defer()
            else:
                attempt.unwritten_states[key] = defer
        return None

    def write_late(self, key: str, value: str, expires: int | None, state: str, at: str) -> None:
        """Write a deferred result, unless a later state is stored. Raises if Redis does not take it."""
        is_superseded = partial(_is_later, _Write(state, datetime.fromisoformat(at)))
        self._write(base64.b64decode(key), base64.b64decode(value), expires, is_superseded)

    def forget_with_deadline(self, task_ids: Sequence[str]) -> None:
        """Delete results. Raises if Redis does not answer in time."""
        server = self._outbox_server()
        if has_own_redis_commands(self):
            self.call_with_deadline(lambda: list(map(self.forget, task_ids)))
            return
        pipe = server.client.pipeline(transaction=False)
        for task_id in task_ids:
            pipe.delete(self.get_key_for_task(task_id))
        server.deadline.call(lambda _wait: pipe.execute())

    def _write(self, key: Any, value: Any, expires: int | None, must_stay: Callable[[Any], bool]) -> None:
        """WATCH makes Redis refuse a write that has timed out, if it arrives after a later one."""
        server = self._outbox_server()

        def write(wait: Wait, reader: Any, pipe: Any) -> None:
            stored = reader.get(key)
            if (stored and must_stay(self.decode(stored))) or not wait.begin_sending():
                return
            pipe.multi()
            command = ("SETEX", key, expires, value) if expires else ("SET", key, value)  # Celery uses the same ones.
            pipe.execute_command(*command)
            pipe.publish(key, value)

        def transact(wait: Wait) -> None:
            client = server.client
            try:
                client.transaction(lambda pipe: write(wait, pipe, pipe), key)
            except self.redis.ResponseError:
                if wait.is_sending:
                    raise
                with client.pipeline() as pipe:  # Redis may have refused WATCH, which Celery does not need.
                    write(wait, client, pipe)
                    pipe.execute()

        try:
            server.deadline.call(transact)
        except self.redis.ResponseError as error:
            _disconnect_idle(server.client)
            raise NotTakenError(reason_of(error)) from None

    def _defer(self, key: Any, value: Any, expires: int | None, write: _Write, wait: Callable[[], object]) -> None:
        """Store the write outside any transaction, and before the run's outcome. If that is impossible, call `wait`."""
        attempt = current_attempt.get()
        tenant_id = attempt.run.effect.tenant_id if attempt else current_tenant.get()
        args = (_text(key), _text(value), expires, write.state, write.at.isoformat())
        options = {"queue": own_queue(self.app), "ignore_result": True}
        options |= {"countdown": FIRST_RETRY_S, RANK: _BEFORE_EVERY_PRIORITY, "argsrepr": f"({key!r}, ...)"}
        try:
            store_postponed(self.app, build_call(self.app.tasks[WRITE_RESULT], tenant_id, args, {}, options))
        except OutboxError as error:
            _logger.warning("the result %r cannot be kept in MongoDB, so its task waits for Redis: %s", key, error)
            wait()

    def _outbox_server(self) -> _Server:
        servers: dict[object, PerProcess[_Server]] = self.app.outbox_result_servers
        key = (type(self), self.url)
        if key not in servers:
            servers.setdefault(key, PerProcess(partial(_Server, self)))
        return servers[key].get()


def is_redis_backend(cls: type) -> bool:
    """Return whether a class is Celery's Redis backend or derives from it, without importing redis-py."""
    return any(base.__module__ == "celery.backends.redis" for base in cls.__mro__)


def _disconnect_idle(client: Any) -> None:
    """Close a client's idle connections. After a failover, they may still lead to the former primary."""
    client.connection_pool.disconnect(inuse_connections=False)


def _text(value: str | bytes) -> str:
    return base64.b64encode(ensure_bytes(value)).decode()  # type: ignore[no-untyped-call]


def _is_success(stored: Any) -> bool:
    """Celery never overwrites a success."""
    return bool(stored["status"] == states.SUCCESS)


def _is_later(write: _Write, stored: Any) -> bool:
    """Return whether a stored state supersedes a deferred one. A success would have stayed, had it been in time."""
    if _is_success(stored) or write.state == states.SUCCESS:
        return _is_success(stored)
    with suppress(TypeError, ValueError):
        at = datetime.fromisoformat(str(stored.get("date_done") or stored.get(STORED_AT)))
        return at.replace(tzinfo=at.tzinfo or UTC) > write.at
    return write.state not in states.READY_STATES  # The stored state has no time, as when an application wrote it.
