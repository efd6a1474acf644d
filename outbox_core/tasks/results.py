"""The result backend "outbox". A durable task's result is stored in its effect, with the fenced outcome.

Progress, groups and the results of ordinary tasks are values in a collection of their own.
"""

from __future__ import annotations

import asyncio
import base64
import logging
from collections import defaultdict
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import cache, partial, wraps
from itertools import filterfalse, islice
from typing import TYPE_CHECKING, Any

from celery import states
from celery.exceptions import TaskRevokedError
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery.result import ResultSet, result_from_tuple
from kombu.exceptions import EncodeError

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.ids import RANDOM_UUID, as_id, join_key, require_id
from outbox_core.common.limits import MAX_CALL_BYTES, MAX_TASK_RESULT_BYTES
from outbox_core.common.times import real_monotonic
from outbox_core.engine.keys.unique import receipt_key
from outbox_core.engine.model.chunks import is_large, split
from outbox_core.engine.model.deadlines import DEADLINE_PASSED
from outbox_core.engine.model.outcomes import CANCELLED, DELIVERED, DISCARDED, DropReason
from outbox_core.engine.model.states import State
from outbox_core.engine.run.running import assigned, current_tenant, tenants_to_search
from outbox_core.engine.workflows.chord_writes import ChordStarted
from outbox_core.engine.workflows.ending import STORE_RESULT
from outbox_core.errors import ConfigurationError, DefinitiveError, InvalidInputError, TransientError
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.display import BASE64
from outbox_core.tasks.internals import KeyValueHooks, is_awaited
from outbox_core.tasks.result_polling import Fetched, Needs, poller_of
from outbox_core.tasks.sending.watches import mark_result, watch_of
from outbox_core.tasks.serialization import read_fields
from outbox_core.tasks.sql.merged import read_receipts, receipt_keys
from outbox_core.tasks.threads import check_thread_lookup

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
    from concurrent.futures import Future

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_values import StoredValue
    from outbox_core.tasks.current import CurrentAttempt
    from outbox_core.tasks.store.results import MongoResults

    Meta = dict[str, Any]

_logger = logging.getLogger("outbox.results")
_MAX_CHILDREN_BYTES = 3 * 1024 * 1024
_MAX_RETURNED_BYTES = MAX_CALL_BYTES + _MAX_CHILDREN_BYTES
_MAX_INLINE_CHARS = len(BASE64) + 4 * (MAX_TASK_RESULT_BYTES // 3 + 1)
"""A longer result is stored in chunks."""

_FIRST_POLL_S = 0.01
_POLLS_PER_AGE = 8
"""A wait polls again after this fraction of the time that it has lasted."""

_WARNING_GAP_S = 10.0
_REVOKED = frozenset({DropReason.REVOKED, DropReason.EXPIRED, CANCELLED})
_WITHOUT_RESULT = {DropReason.IGNORED.value: states.IGNORED, DropReason.REPLACED.value: states.STARTED}

revoking_results: ContextVar[Sequence[Any]] = ContextVar("outbox_revoking_results", default=())
"""The results whose `revoke` is calling `control.revoke`."""

_asked_members: ContextVar[_Members | None] = ContextVar("outbox_asked_members", default=None)
"""The members of the group whose `ready`, or a similar method, is reading their states."""


class OutboxBackend(KeyValueHooks):
    """Reports the stored state of a durable task, and keeps Celery's usual values for everything else.

    An id is enough to read a result. If several tenants have it, the current tenant's task is read, and `for_tenant`
    chooses another. A named tenant's task does not find an id that another named tenant has chosen.
    A failed task with `ignore_result` reports a DefinitiveError with the text of its exception.
    """

    key_t = str
    supports_native_join = True
    supports_autoexpire = True
    supports_result_compression = True
    tenant: str | None = None

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        _extend_result_sets()

    def for_tenant(self, tenant: object) -> OutboxBackend:
        """Return a backend that reads only this tenant's tasks, for ids that several tenants use."""
        backend = type(self)(app=self.app)
        backend.tenant = require_id(as_id(tenant), "tenant")
        return backend

    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        return (*super().__reduce__(args, kwargs), {"tenant": self.tenant})

    def as_uri(self, include_password: bool = False) -> str:  # noqa: ARG002, FBT001, FBT002 - Celery's signature
        """Return the name that a worker shows when it starts."""
        return "outbox"

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        """Tell `result_backend_always_retry` which errors are temporary."""
        return isinstance(exc, TransientError)

    @property
    def _outbox(self) -> Any:
        if not hasattr(self.app, "outbox"):
            raise ConfigurationError('the result backend "outbox" needs install(app), also to read results')
        return self.app.outbox

    @property
    def _store(self) -> MongoResults:
        from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

        results: MongoResults = self._outbox.store.part(MongoResults)
        return results

    # Values

    def get(self, key: str) -> str | bytes | None:
        """Return a value, or None."""
        value = self._store.values([key]).get(key)
        return None if value is None else _payload(value.text)

    def set(self, key: str, value: str | bytes) -> None:
        """Store a value until `result_expires` has passed."""
        self.put(key, _text(value))

    def put(self, key: str, text: str) -> None:
        """Like `set`, for a value that is already text."""
        self._store.put(key, text, timedelta(seconds=self.expires) if self.expires else None)

    def delete(self, key: str) -> None:
        """Remove a value."""
        self._store.delete(key)

    # Writing

    def write_result(
        self, task_id: Any, result: Any, state: str, traceback: Any = None, request: Any = None, **options: Any
    ) -> Any:
        """Keep a durable run's own result, and the failures that it causes, for its outcome."""
        attempt = current_attempt.get()
        task_id = as_id(task_id)
        if attempt is None or attempt.task.app is not self.app:
            return super().write_result(task_id, result, state, traceback, request, **options)
        meta = {**self.result_fields(result, state, traceback, request), "task_id": task_id}
        if task_id == attempt.run.effect.task_id:
            self._store_own(attempt, meta)
        elif attempt.is_ending and state in states.PROPAGATE_STATES:
            # The failure of a later step, or of a chord's body, is stored with this task's outcome.
            queue = attempt.run.effect.queue.name or self.app.conf.task_default_queue
            shown = f"({task_id!r}, ...)"  # The error may quote a secret of the task that has failed.
            with attempt.following():
                self.app.tasks[STORE_RESULT].apply_async((task_id, self._meta_text(meta)), queue=queue, argsrepr=shown)
        else:
            super().write_result(task_id, result, state, traceback, request, **options)
        return result

    def _store_own(self, attempt: CurrentAttempt, meta: Meta) -> None:
        """Keep a result for the outcome. Progress is not written to the effect, which could abort its transaction."""
        run = attempt.run
        is_returned = attempt.is_ending and meta["status"] == states.SUCCESS
        text = self._meta_text(meta, _MAX_RETURNED_BYTES if is_returned else MAX_TASK_RESULT_BYTES)
        if len(text) > _MAX_INLINE_CHARS:
            text, chunks = split({"text": text, "result": f"({len(text):,} bytes)"}, run.effect.tenant_id)
            attempt.store_chunks(*chunks)
        attempt.stored_result = text
        if not attempt.is_ending:
            key = self.get_key_for_task(meta["task_id"])
            keep = attempt.task.outbox_keep or self.app.outbox.settings.task_retention
            self._store.put(key, attempt.stored_result, keep, join_key(run.effect.tenant_id, run.claim_id))

    def current_task_children(self, request: Any = None) -> Any:
        """Return the calls that a task has made, unless there are so many that its result could not be stored."""
        children = super().current_task_children(request)
        if children and len(repr(children)) > _MAX_CHILDREN_BYTES:
            name = self.app.current_task.name if self.app.current_task else ""
            checks_of(self.app).report(Check.RESULT_OMITS_CHILDREN, name, f"task {name} has made too many calls")
            return []
        return children

    def _meta_text(self, meta: Meta, max_bytes: int = MAX_TASK_RESULT_BYTES) -> str:
        try:
            return _text(self.encode(meta), max_bytes)
        except EncodeError:
            if meta["status"] not in states.EXCEPTION_STATES:
                raise
        error = DefinitiveError(f"{meta['result']!r:.1000}")
        return _text(self.encode({**meta, "result": self.prepare_exception(error), "traceback": None}))

    def remove_result(self, task_id: Any) -> None:
        """Also remove the result from its task."""
        task_id = as_id(task_id)
        rows, foreign = self._rows([task_id])
        if row := rows.get(task_id):
            self._store.forget(row.tenant_id, task_id)
        if not foreign:
            super().remove_result(task_id)

    # Reading

    def read_result(self, task_id: Any) -> Meta:
        """Return the state and result of a task."""
        task_id = as_id(task_id)
        with self._outbox._limited_waits():  # noqa: SLF001 - it is not for applications
            members = _asked_members.get()
            return self._read([task_id], members.fetched_for(self, task_id) if members else None)[task_id]

    def task_result_exists(self, task_id: Any) -> bool:
        """Return whether a task has a state other than PENDING."""
        return bool(self.read_result(task_id)["status"] != states.PENDING)

    def _read(self, task_ids: Sequence[str], fetched: Fetched | None = None) -> dict[str, Meta]:
        store = fetched or self._store
        rows, foreign = self._rows(task_ids, fetched)
        metas = {task_id: self._final(row) for task_id, row in rows.items() if _is_final(row)}
        for task_id in foreign:  # A value has no tenant, so the one under this id would be the other tenant's.
            metas[task_id] = _meta(states.PENDING)
        attempt = current_attempt.get()
        if attempt is not None and attempt.stored_result and attempt.is_ending:
            own = rows.get(attempt.run.effect.task_id)
            if own and own.claim_id == attempt.run.claim_id:  # Its handlers run before its outcome is stored.
                metas[own.task_id] = self._decoded(attempt.stored_result)
        keys = {task_id: self.get_key_for_task(task_id) for task_id in task_ids if task_id not in metas}
        unknown = [task_id for task_id in keys if task_id not in rows]
        values = store.values([*keys.values(), *receipt_keys(unknown, self.tenant)]) if keys else {}
        for task_id, key in keys.items():
            metas[task_id] = self._current(rows.get(task_id), values.get(key))
        if merged := read_receipts(values, unknown, self.tenant):
            merged = {one: task for one, task in merged.items() if self._may_read(one, task.tenant_id)}
            shared = self._read(list({task.task_id for task in merged.values()}), fetched)
            metas |= {call_id: shared[task.task_id] for call_id, task in merged.items()}
        return {task_id: {**meta, "task_id": task_id} for task_id, meta in metas.items()}

    def _rows(
        self, task_ids: Sequence[str], fetched: Fetched | None = None
    ) -> tuple[dict[str, StoredEffect], list[str]]:
        """Return the effect that each id stands for, and the ids that only other tenants have.

        The effect is that of the current tenant, or else the only one that the caller may read.
        """
        by_id: dict[str, dict[str, StoredEffect]] = defaultdict(dict)
        for row in (fetched or self._store).tasks(task_ids, self.tenant):
            by_id[row.task_id][row.tenant_id] = row
        rows = {}
        foreign = []
        for task_id, by_tenant in by_id.items():
            check_thread_lookup(self._outbox.runtime.checks, task_id, self.tenant)
            own = by_tenant.get(current_tenant.get())
            found = [own] if own else [row for owner, row in by_tenant.items() if self._may_read(task_id, owner)]
            if len(found) > 1:
                raise InvalidInputError(
                    f"several tenants have a task {task_id}; pass backend=app.backend.for_tenant(...) to AsyncResult"
                )
            if found:
                rows[task_id] = found[0]
            else:
                foreign.append(task_id)
        return rows, foreign

    def _may_read(self, task_id: str, owner: str) -> bool:
        return not {None, owner}.isdisjoint(tenants_to_search(task_id, self.tenant))

    def _final(self, row: StoredEffect) -> Meta:
        """Return the result of a task that has ended. One that was not stored is derived from its outcome."""
        if row.result == "":
            return _meta(states.PENDING)
        outcome = row.outcome if row.state == State.DONE else DISCARDED
        done = {"date_done": row.updated_at.isoformat() if row.updated_at else None}
        if outcome in _REVOKED or (row.is_match and outcome != DISCARDED):
            return _meta(states.REVOKED, TaskRevokedError(DEADLINE_PASSED if row.is_overdue else outcome), **done)
        stored = self._decoded(row.result)
        if outcome == DELIVERED:
            return stored if stored["status"] in states.READY_STATES else _meta(states.SUCCESS, **done)
        if stored["status"] == states.FAILURE:
            return stored
        return _meta(states.FAILURE, DefinitiveError(row.last_error), traceback=row.traceback or None, **done)

    def _current(self, row: StoredEffect | None, value: StoredValue | None) -> Meta:
        """Return the state of an ordinary task, of one that has not ended, or of one that left its result to others."""
        claimed = row is not None and row.state == State.CLAIMED
        if row and value and claimed and value.run == join_key(row.tenant_id, row.claim_id):
            return self._decoded(value.text)
        outside = self._decoded(value.text) if value and not value.run else None
        if row is None:
            return outside or _meta(states.PENDING)
        if row.state == State.DONE:
            return outside or self._left_by_run(row)
        if outside and outside["status"] not in states.READY_STATES:
            return outside
        if claimed:
            return _meta(states.STARTED, {"hostname": row.claimed_by})
        return self._waiting(row)

    def _waiting(self, row: StoredEffect) -> Meta:
        if row.is_revoked:
            reason = DEADLINE_PASSED if row.is_overdue else DropReason.REVOKED.value
            return _meta(states.REVOKED, TaskRevokedError(reason))
        stored = self._decoded(row.result)
        if row.waits_for:
            return _meta(states.STARTED) if stored["status"] in {states.PENDING, states.RETRY} else stored
        return stored if stored["status"] == states.RETRY else _meta(states.PENDING)

    def _left_by_run(self, row: StoredEffect) -> Meta:
        if row.outcome == DropReason.REPLACED and self._has_expired(row.done_at):
            return _meta(states.PENDING)
        stored = self._decoded(row.result)
        if row.result is None or stored["status"] == states.RETRY:
            return _meta(_WITHOUT_RESULT[row.outcome])
        return stored

    def _has_expired(self, stored_at: datetime | None) -> bool:
        if not (stored_at and self.expires):
            return False
        now: datetime = self.app.outbox.store.maintenance.estimated_now()
        return now - stored_at > timedelta(seconds=self.expires)

    def _decoded(self, text: str | None) -> Meta:
        if text and is_large(text):
            text = read_fields(text, self.app)["text"]
        meta: Meta = self.decode_result(_payload(text)) if text else _meta(states.PENDING)
        return meta

    # Waiting

    def wait_for_pending(self, result: Any, callback: Any = None, *, propagate: bool = True, **options: Any) -> Any:
        """Wait for a result. Unlike Celery's other polling backends, this reports progress to `on_message`."""
        self.wait_with(result, lambda: self.get_many([result.id], **options))
        return result.maybe_throw(propagate=propagate, callback=callback)

    def get_many(
        self,
        task_ids: Iterable[Any],
        timeout: float | None = None,
        interval: float | None = 0.5,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        **_options: Any,
    ) -> Iterator[tuple[Any, Meta]]:
        """Yield each task's id and result when it is ready. Polls quickly at first, and outlasts a failover."""
        wait = _Wait(self, task_ids, interval)
        reported: dict[str, str] = {}
        deadline = real_monotonic() + (float("inf") if timeout is None else timeout)
        pause_s = 0.0
        while True:
            for task_id, meta in wait.take(wait.read(pause_s)).items():
                if on_message and meta["status"] != states.PENDING and reported.get(task_id) != repr(meta):
                    reported[task_id] = repr(meta)
                    on_message(meta)
                if meta["status"] in states.READY_STATES:
                    yield wait.waiting.pop(task_id), meta
            if not wait.waiting:
                return
            if on_interval:
                on_interval()
            remaining_s = deadline - real_monotonic()
            if remaining_s <= 0:
                raise ResultTimeoutError("The operation timed out.")
            pause_s = min(wait.pause_s, remaining_s)

    async def aget_many(self, task_ids: Iterable[Any], interval: float | None) -> AsyncIterator[tuple[Any, Meta]]:
        """Like `get_many`, without blocking the event loop."""
        wait = _Wait(self, task_ids, interval)
        pause_s = 0.0
        while wait.waiting:
            read = wait.read(pause_s)
            with suppress(TransientError):  # `take` logs it.
                await asyncio.wrap_future(read)
            for task_id, meta in wait.take(read).items():
                if meta["status"] in states.READY_STATES:
                    yield wait.waiting.pop(task_id), meta
            pause_s = wait.pause_s

    async def aread_results(self, task_ids: Iterable[Any]) -> dict[str, Meta]:
        """Return the states and results of tasks, without blocking the event loop. Raises TransientError."""
        return await asyncio.wrap_future(_Wait(self, task_ids, None).read(0.0))


class _Wait:
    """One caller's reads of the results that it is still `waiting` for. They share commands with other callers'."""

    _warned_at = -_WARNING_GAP_S

    def __init__(self, backend: OutboxBackend, task_ids: Iterable[Any], interval_s: float | None) -> None:
        self.waiting = {as_id(task_id): task_id for task_id in task_ids}
        keys = [*map(backend.get_key_for_task, self.waiting), *map(receipt_key, self.waiting)]
        self._needs = Needs(self.waiting, keys)
        self._read = backend._read  # noqa: SLF001 - it is part of the backend
        self._poller = poller_of(backend._outbox)  # noqa: SLF001 - as above
        self._interval_s = interval_s or 0.5
        self._began_at = real_monotonic()

    @property
    def pause_s(self) -> float:
        """The time until the next read."""
        return min(max(_FIRST_POLL_S, (real_monotonic() - self._began_at) / _POLLS_PER_AGE), self._interval_s)

    def read(self, delay_s: float) -> Future[dict[str, Meta]]:
        """Ask for a read after a delay."""
        return self._poller.submit(self._needs, partial(self._read, list(self.waiting)), delay_s)

    def take(self, read: Future[dict[str, Meta]]) -> dict[str, Meta]:
        """Wait for a read, and return nothing if MongoDB is unavailable."""
        try:
            return read.result()
        except TransientError as error:
            if real_monotonic() - _Wait._warned_at >= _WARNING_GAP_S:
                _Wait._warned_at = real_monotonic()
                _logger.warning("results cannot be read, still waiting: %s", error)
            return {}


class _Members:
    """Fetches a group's members ahead, while Celery asks for their states one by one.

    The portions grow, because `ready` stops at the first member that has not finished.
    """

    def __init__(self, results: Iterable[Any]) -> None:
        self._unread = (as_id(one.id) for one in results if is_awaited(one))
        self._fetched: dict[tuple[object, str], Fetched] = {}
        self._portion = 1

    def fetched_for(self, backend: OutboxBackend, task_id: str) -> Fetched:
        """Return the portion that has a task. It serves each id once, so that a callback cannot read a stale state."""
        if (backend.app, task_id) not in self._fetched:
            task_ids = {task_id, *islice(self._unread, self._portion)}
            self._portion *= 10
            fetched = Fetched(backend._store)  # noqa: SLF001 - it is part of the backend
            if not all(map(_is_final, rows := fetched.tasks(task_ids))) or len(rows) < len(task_ids):
                fetched.values([*map(backend.get_key_for_task, task_ids), *map(receipt_key, task_ids)])
            self._fetched |= {(backend.app, one): fetched for one in task_ids}
        return self._fetched.pop((backend.app, task_id))


@cache
def _extend_result_sets() -> None:
    """Let every group read its members together. Celery gives a backend no hook for that."""

    def reading_ahead(original: Callable[[Any], object]) -> Callable[[Any], object]:
        @wraps(original)
        def ask(group: Any) -> object:
            with assigned(_asked_members, _Members(group.results)):
                return original(group)

        return ask

    for name in ("ready", "waiting", "successful", "failed", "completed_count"):
        setattr(ResultSet, name, reading_ahead(getattr(ResultSet, name)))


def bind_to_tenant(result: Any, tenant_id: str) -> None:
    """Make a result read and revoke only this tenant's call, because another tenant may have chosen the same id."""
    result.outbox_tenant = tenant_id
    if isinstance(result.backend, OutboxBackend):
        result.backend = result.backend.for_tenant(tenant_id)
    elif hasattr(result.backend, "note_bound"):
        result.backend.note_bound(result)


def bind_to_tenants(result: Any, tenants: Mapping[str, str]) -> None:
    """Apply `bind_to_tenant` to a result, its members and its parents, given the tenants by task id."""
    for one in task_results(result) if tenants else ():
        if tenant_id := tenants.get(as_id(one.id)):
            bind_to_tenant(one, tenant_id)


def bound_tenants(result: Any) -> dict[str, str]:
    """Return what `bind_to_tenants` needs to restore a result from `as_tuple`, which keeps only ids."""
    bound = (one for one in task_results(result) if hasattr(one, "outbox_tenant"))
    return {as_id(one.id): one.outbox_tenant for one in bound if not RANDOM_UUID.fullmatch(as_id(one.id))}


def tenants_of_chosen_ids(calls: Sequence[NewTask]) -> dict[str, str]:
    """Return the tenant of each task in a canvas whose id was chosen, unless two of its tenants share the id."""
    owners: dict[str, set[str]] = defaultdict(set)
    for call in calls:
        place = call.chord_write.place if isinstance(call.chord_write, ChordStarted) else call.place
        for task_id in filterfalse(RANDOM_UUID.fullmatch, (call.task_id, *(place.later if place else ()))):
            owners[task_id].add(call.tenant_id)
    return {task_id: tenants.pop() for task_id, tenants in owners.items() if len(tenants) == 1}


def task_results(result: Any) -> Iterator[Any]:
    """Yield the result of each task among a result, its members and its parents."""
    remaining = [result]
    seen = set()  # The members of a group may share a parent.
    while remaining:
        one = remaining.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        remaining.append(one.parent)
        if isinstance(one, ResultSet):
            remaining.extend(one.results)
        else:
            yield one


def noting_results(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a result's `revoke` so that it sets `revoking_results`, and skips a call that was dropped.

    The id of such a call is that of another one.
    """

    @wraps(original)
    def revoke(result: Any, /, *args: Any, **options: Any) -> Any:
        given = result.results if isinstance(result, ResultSet) else [result]
        stored = [one for one in given if not watch_of(one).error]
        if len(stored) < len(given):
            return ResultSet(stored, app=result.app).revoke(*args, **options) if stored else None
        with assigned(revoking_results, given):
            return original(result, *args, **options)

    return revoke


def _is_final(row: StoredEffect) -> bool:
    return row.state == State.FAILED or (row.state == State.DONE and row.outcome not in _WITHOUT_RESULT)


def _meta(status: str, result: object = None, **fields: Any) -> Meta:
    return {"status": status, "result": result, "traceback": None, "children": [], **fields}


def _text(payload: str | bytes, max_bytes: int = MAX_TASK_RESULT_BYTES) -> str:
    if len(payload) > max_bytes:
        raise EncodeError(f"the result is {len(payload)} bytes, above {max_bytes}; return an id instead")
    return payload if isinstance(payload, str) else BASE64 + base64.b64encode(payload).decode()


def _payload(text: str) -> str | bytes:
    return base64.b64decode(text.removeprefix(BASE64)) if text.startswith(BASE64) else text


def restored_result(app: Any, recorded: Any) -> Any:
    """Return the `AsyncResult` or `GroupResult` that a record stands for."""
    ids, tenants, duplicate = recorded
    result = result_from_tuple(ids, app)
    bind_to_tenants(result, tenants)
    result.duplicate = duplicate and True
    if isinstance(duplicate, str):  # The error of a call that was dropped.
        mark_result(result, is_duplicate=True, error=duplicate)
    return result
