"""Extend an app's result backend, so that stored chords and durable runs do not depend on it."""

from __future__ import annotations

import logging
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, TypeVar

from celery import states
from celery.app.task import Context
from celery.exceptions import ChordError, SoftTimeLimitExceeded
from celery.result import task_join_will_block
from kombu.exceptions import EncodeError

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.ids import as_id, is_built_in, require_event_id, require_id
from outbox_core.common.pickles import former_modules, present_module
from outbox_core.common.redaction import hidden_values, without_values
from outbox_core.common.user_code import positional_parameters
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.running import current_tenant
from outbox_core.engine.workflows.chord_writes import ChordStarted, MemberAdded, Part
from outbox_core.engine.workflows.chords import RESUME, check_call, task_ids
from outbox_core.engine.workflows.finality import Finality
from outbox_core.errors import InvalidInputError, TransientError
from outbox_core.tasks.awaiting import replies_by_message
from outbox_core.tasks.canvas.parts import EXACT_ERROR
from outbox_core.tasks.canvas.placing import place_of_chord
from outbox_core.tasks.canvas.signatures import (
    CHORD_MARK,
    SOLE_MEMBER,
    ChordMark,
    chord_mark,
    chord_members,
    serializer_of,
    task_of,
    walk,
)
from outbox_core.tasks.current import NewChord, current_attempt
from outbox_core.tasks.headers import context_headers, inherited_headers, short_headers
from outbox_core.tasks.internals import FailureHooks, change_class, is_awaited
from outbox_core.tasks.output.streams import next_writer
from outbox_core.tasks.redis_results import RedisResults, is_redis_backend
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.sending.block import current_batch
from outbox_core.tasks.sending.broker import BoundedProducer, broker_of
from outbox_core.tasks.sending.calls import check_follow_ons
from outbox_core.tasks.sending.confirming import confirmed, waiting_for
from outbox_core.tasks.sending.stored_calls import canvas_of, store_calls
from outbox_core.tasks.sending.tags import given_tags, has_tags
from outbox_core.tasks.sending.uncommitted import require_committed
from outbox_core.tasks.sending.watches import failure_of, watch_of
from outbox_core.tasks.serialization import encode_call, encode_message, require_shallow, without_object_ids
from outbox_core.tasks.shared_ids import TenantGuard
from outbox_core.tasks.task import calling_task, is_durable
from outbox_core.tasks.threads import inherited_tags
from outbox_core.tasks.values.errors import encode_error
from outbox_core.tasks.waits import call_unwatched

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from contextlib import AbstractContextManager

    from outbox_core.engine.model.chunks import Encoded
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.workflows.chord_writes import ChordWrite, Shape


SHARED_HEADERS = "outbox_shared_headers"
"""The field of a stored body with the headers in which all members agree."""

CALLERS_TAGS = "outbox_callers_tags"
"""The field of a stored body with the tags for it and its error links. A member's own tags do not reach them."""

CHORD_WRITER = "outbox_chord_writer"
"""The field of a stored body with the chord's position among the writers of a shared output stream."""

_T = TypeVar("_T")
_logger = logging.getLogger("outbox.run")


class DurableBackend(FailureHooks):
    """Mixed into the backend's class. Everything that concerns only ordinary tasks goes to that class unchanged."""

    own_apply_chord: Callable[..., Any] | None = None
    """The `apply_chord` that some backends set on the instance, where it would hide this class's."""

    def __reduce__(self, *args: Any, **options: Any) -> Any:
        """Pickle the backend as its original class, because this one cannot be imported."""
        function, arguments, *rest = super().__reduce__(*args, **options)
        original = type(self).__bases__[-1]
        return (function, tuple(original if one is type(self) else one for one in arguments), *rest)

    def decode(self, payload: Any) -> Any:
        """Decode a stored result or error, whose pickle may name a module that has moved."""
        with former_modules():
            return super().decode(payload)

    def exception_to_python(self, exc: Any) -> Any:
        """Restore a stored error, whose class may be in a module that has moved."""
        if isinstance(exc, dict) and isinstance(exc.get("exc_module"), str):
            exc = {**exc, "exc_module": present_module(exc["exc_module"])}
        return super().exception_to_python(exc)

    def store_result(self, task_id: str, *args: Any, **options: Any) -> Any:
        """Log a failure during a durable run. The tracer would fail the task, or skip its error links."""
        attempt = current_attempt.get()
        if attempt is None:
            return super().store_result(task_id, *args, **options)
        if replies_by_message(self) and not attempt.task.request.ignore_result and not is_built_in(attempt.task.name):
            detail = f"task {attempt.task.name} is durable, and uses rpc://"
            checks_of(self.app).report(Check.RESULT_NEEDS_BROKER, attempt.task.name, detail)
        try:
            request = options.get("request")
            if request and self.app.conf.result_extended:  # The backend then stores the arguments too.
                arguments = without_object_ids({"args": request.args, "kwargs": request.kwargs})
                options["request"] = Context(vars(request), **arguments)
            return super().store_result(task_id, *args, **options)
        except (EncodeError, SoftTimeLimitExceeded):
            raise
        except Exception:  # Each result backend has its own errors.
            _logger.exception("task %s: the result backend failed", task_id)
            return None

    def add_pending_result(self, result: Any, *args: Any, **options: Any) -> Any:
        """Subscribe to a result. A canvas does that when it is sent."""
        subscribe = partial(super().add_pending_result, result, *args, **options)
        canvas = canvas_of(self.app)
        if canvas is None or not self.is_async:
            return subscribe()
        if canvas.subscribes:
            canvas.subscriptions.setdefault(self, []).append(subscribe)
        return result

    def call_with_deadline(self, function: Callable[[], _T]) -> _T:
        """Call a function that may wait for the backend. It has a deadline if that is Redis or the broker."""
        broker = broker_of(self.app) if replies_by_message(self) else None
        if broker is None:
            return function()
        self._choose_reply_queue()
        return broker.call(lambda connection, wait: call_unwatched(wait, partial(broker.ping, connection), function))

    def _choose_reply_queue(self) -> None:
        """Celery names the queue after the first thread that asks for it, which must be the caller's."""
        getattr(self, "oid", None)

    def on_task_call(self, producer: Any, task_id: str) -> Any:
        """Prepare for a call's result. With a deadline, Redis is subscribed to only when the result is awaited."""
        if not isinstance(producer, BoundedProducer):
            return super().on_task_call(producer, task_id)
        if isinstance(self, RedisResults):
            return None
        if not replies_by_message(self):
            return super().on_task_call(producer, task_id)
        if task_join_will_block():  # Celery then declares no queue.
            return None
        self._choose_reply_queue()
        # Celery's own method would retry without a limit, also after the caller has left.
        return producer.broker.call(
            lambda connection, _: self.binding(connection.default_channel).declare(), verify=True
        )

    def iter_native(self, result: Any, *args: Any, **options: Any) -> Any:
        """Wait for a group's results, which its canvas may not have subscribed to."""
        _require_stored(result)
        self._subscribe(result.results)
        metas = super().iter_native(result, *args, **options)
        watched = {one.id: one for one in result.results if watch_of(one).call or watch_of(one).error}
        return _confirming(watched, metas, args[0] if args else options.get("timeout")) if watched else metas

    def wait_for_pending(self, result: Any, *args: Any, **options: Any) -> Any:
        """Wait for a result, unless its call cannot start while this thread waits."""
        _require_stored(result)
        with waiting_for([result], options.get("timeout")):
            return super().wait_for_pending(result, *args, **options)

    def _subscribe(self, results: Iterable[Any]) -> None:
        for result in results:
            if hasattr(result, "results"):
                self._subscribe(result.results)
            elif is_awaited(result):
                self.add_pending_result(result, weak=True)

    def ensure_chords_allowed(self) -> None:
        """Allow a stored chord with any backend, or none."""
        if canvas_of(self.app) is None:
            super().ensure_chords_allowed()

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **options: Any) -> Any:
        """Add a chord to the canvas, and mark the body, of which each member carries a copy."""
        canvas = canvas_of(self.app)
        if canvas is None:
            return (self.own_apply_chord or super().apply_chord)(header_result_args, body, **options)
        chord_id, results = header_result_args
        require_event_id(chord_id, "group id")
        mark = ChordMark(chord_id, require_id(current_tenant.get(), "tenant"), canvas.queue)
        check_follow_ons(self.app, mark.tenant_id, body)
        with suppress(InvalidInputError):  # The members' serializer may accept it.
            if is_large(self._encoded(mark, body, body).text):  # An earlier release could not end this chord.
                mark = mark._replace(queue=str(StoredQueue.parse(mark.queue).large))
        outer = tuple(dict.fromkeys(member for _mark, member, _body in chord_members(body)))
        started = ChordStarted(chord_id, "", _shape(results), place_of_chord(self.app, chord_id, body), outer)
        fields: dict[str, Any] = {"args": [{**body, "options": dict(body.options)}], "kwargs": {}}
        if has_tags(body.task) and (tags := {**inherited_tags(), **given_tags(body.options)}):
            fields[CALLERS_TAGS] = tags
        if writer := next_writer(body.task):
            fields[CHORD_WRITER] = writer
        position = len(canvas.calls)

        def store() -> None:
            shared = {} if chord.headers is None else {SHARED_HEADERS: short_headers(context_headers(chord.headers))}
            text, chunks = encode_call(
                {**fields, **shared}, chord.serializer, self.app.outbox.runtime.limits, mark.tenant_id
            )
            canvas.calls[position] = replace(
                canvas.calls[position], chord_write=replace(started, body=text), chunks=chunks
            )

        chord = canvas.chords[chord_id] = NewChord(serializer_of(self.app, body), outer, store)
        body.options[CHORD_MARK] = list(mark)
        return store_calls(self.app, [self._call(mark, started)])

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """A stored chord knows its members' ids instead."""
        if canvas_of(self.app) is None:
            super().set_chord_size(group_id, chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        """Add members. A durable task adds them with its outcome, so a run that is repeated adds them once."""
        task = calling_task(self.app)
        mark = chord_mark(task.request.chord) if task else None
        if mark is None:
            super().add_to_chord(chord_id, result)
            return
        calls = [self._call(mark, MemberAdded(mark.chord_id, task_id)) for task_id in task_ids(_shape([result]))]
        attempt = current_attempt.get()
        if attempt is None:
            store_calls(self.app, calls)
        else:
            attempt.run.follow_ons += calls

    def on_chord_part_return(self, request: Any, state: str, result: Any, **options: Any) -> Any:
        """Report how a member ended."""
        mark = chord_mark(request.chord)
        if mark is None:
            return super().on_chord_part_return(request, state, result, **options)
        if state == states.SUCCESS:
            return store_calls(self.app, [self._success_call(mark, request, result)])
        if state == states.REVOKED and is_durable(self.app.tasks.get(request.task)):
            return None  # The dispatcher reports it with the outcome. This is the worker's event loop.
        part = self._failed_part(mark, request.id, request.chord, result)
        return store_calls(self.app, [self._call(mark, part, inherited_headers(request))])

    def _success_call(self, mark: ChordMark, request: Any, result: Any) -> NewTask:
        attempt = current_attempt.get()
        try:
            value, chunks = self._encoded(mark, result, request.chord, "its result")
        except InvalidInputError as error:
            if attempt is not None:
                raise
            raise EncodeError(str(error)) from error  # Celery's tracer then fails the task.
        caller_id = "" if chunks or is_large(value) else _caller_id(request.chord, result)
        part = Part(mark.chord_id, request.id, True, value, root_id=request.root_id or request.id, caller_id=caller_id)
        part = replace(part, is_for_caller=request.chord["task"] == RESUME)
        return replace(self._call(mark, part, inherited_headers(request)), chunks=chunks)

    def fail_members(self, signatures: Any, error: BaseException) -> bool:
        """Report that the chords' members in these signatures will not run. Returns whether there are any."""
        members = list(chord_members(signatures))
        calls = [self._call(mark, self._failed_part(mark, one.task_id, body, error)) for mark, one, body in members]
        store_calls(self.app, calls)
        return bool(members)

    def fail_chain(self, fail: Callable[[], None], chain: Any, error: BaseException) -> None:
        """Also fail the stored chords that wait for the rest of the chain."""
        if not self.fail_members(chain, error):
            fail()
            return
        try:
            fail()
        except NotImplementedError:
            pass  # It reads the members' states, and there is no backend.
        except Exception:  # Each result backend has its own errors.
            _logger.exception("the result backend failed")

    def calling_error_links(self) -> AbstractContextManager[None]:
        """Keep a durable task's error links for its outcome."""
        attempt = current_attempt.get()
        return nullcontext() if attempt is None else attempt.following()

    def _failed_part(self, mark: ChordMark, task_id: str, body: Any, error: BaseException) -> Part:
        """Copy an error for a chord or a caller. It is masked now, because those do not know the task's secrets."""
        attempt = current_attempt.get()
        original = _original(error)
        finality = attempt.finality(original) if attempt else Finality.NONE
        hidden = attempt.hidden if attempt else _hidden_in_ordinary_call(self.app)
        try:
            exact = encode_error(self.app, serializer_of(self.app, body), original, finality, hidden)
            stored = {**self.prepare_exception(error, "json"), EXACT_ERROR: exact}
            if hidden:
                stored["exc_message"] = [without_values(str(argument), hidden) for argument in stored["exc_message"]]
            max_bytes = self.app.outbox.runtime.limits.max_event_bytes
            value = encode_message({"args": [stored], "kwargs": {}}, serializer_of(self.app, body), max_bytes)
        except InvalidInputError:
            return Part(mark.chord_id, task_id, False, reason=type(error).__name__)
        return Part(mark.chord_id, task_id, False, value)

    def _encoded(self, mark: ChordMark, value: object, body: Any, what: str = "") -> Encoded:
        limits = self.app.outbox.runtime.limits
        return encode_call({"args": [value], "kwargs": {}}, serializer_of(self.app, body), limits, mark.tenant_id, what)

    def _call(self, mark: ChordMark, write: ChordWrite, headers: Mapping[str, Any] | None = None) -> NewTask:
        """Return the call that makes a write to a chord. The chord's body continues the trace of the last one."""
        runtime = self.app.outbox.runtime
        call = check_call(runtime.entropy, mark.tenant_id, self._queue(mark), write, headers)
        return replace(call, trace={**call.trace, **runtime.spans.carrier()}) if runtime.spans.is_on else call

    def _queue(self, mark: ChordMark) -> StoredQueue:
        """Return the chord's queue or, if that has no name or a deploy has left it without workers, the member's."""
        queue = StoredQueue.parse(mark.queue)
        attempt = current_attempt.get()
        if attempt is None:
            return queue
        own = attempt.run.effect.queue.name or attempt.run.runtime.default_queue
        if own == queue.name:
            return queue
        body = attempt.task.request.chord
        if not body or None in (task_of(self.app, one) for one in walk(body)):  # This worker could not call it.
            return queue
        if not queue.name:  # Another service must not call the body.
            return replace(queue, name=own)
        with suppress(TransientError):
            live = [worker for worker in self.app.outbox.store.workers.recent() if worker.alive]
            if live and not any(worker.consumes(queue.name) for worker in live):
                return StoredQueue(own)
        return queue


def _caller_id(body: Any, result: object) -> str:
    """Return the task whose `step.call` has only this member and accepts this result, or ""."""
    if not body["options"].get(SOLE_MEMBER):
        return ""
    try:
        require_shallow([result])
    except InvalidInputError:
        return ""
    return str(body["args"][0])


def _require_stored(result: Any) -> None:
    if batch := current_batch.get():
        batch.flush()
    require_committed(task_ids(_shape([result])), result.ready)


def _confirming(watched: Mapping[Any, Any], metas: Iterable[tuple[Any, Any]], timeout: float | None) -> Iterator[Any]:
    """Yield the states of a group's members, which a backend reads by id. Those that were dropped fail at once."""
    dropped = {task_id: failure_of(one) for task_id, one in watched.items() if watch_of(one).error}
    yield from dropped.items()
    with waiting_for(watched.values(), timeout):
        for task_id, meta in metas:
            if task_id not in dropped:
                yield task_id, confirmed(watched.get(task_id), meta)


def _hidden_in_ordinary_call(app: Any) -> list[str]:
    """Return the values of the running ordinary task's secret arguments."""
    task = calling_task(app)
    if task is None:
        return []
    return hidden_values(task.request.args or (), task.request.kwargs, positional_parameters(task.run))


def _original(error: BaseException) -> BaseException:
    """Return what the failed task raised. Celery's tracer replaces an exception that it cannot unpickle."""
    cause = error.__cause__
    if isinstance(error, ChordError) and cause is not None:
        return cause
    attempt = current_attempt.get()
    return error if attempt is None or attempt.raised is None else attempt.raised


def _shape(results: Iterable[Any]) -> Shape:
    return [_shape(result.results) if hasattr(result, "results") else as_id(result.id) for result in results]


def extend_backend(backend: Any) -> Any:
    """Mix DurableBackend into a backend, and return it."""
    if not isinstance(backend, DurableBackend):
        change_class(backend, _durable_class(backend.__class__, has_outbox=hasattr(backend.app, "outbox")))
        backend.own_apply_chord = vars(backend).pop("apply_chord", None)
    return backend


@cache
def _durable_class(cls: type, *, has_outbox: bool) -> type:
    mixins: list[type] = [DurableBackend]
    if has_outbox and is_redis_backend(cls):
        mixins.insert(0, RedisResults)
    if has_outbox and not issubclass(cls, OutboxBackend):
        mixins.append(TenantGuard)
    return type(cls.__name__, (*mixins, cls), {"__module__": cls.__module__})
