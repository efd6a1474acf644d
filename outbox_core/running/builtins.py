"""The outbox's own durable tasks, which end chords and canvases, publish ordinary follow-on tasks and run maps.

Operators see them in listings under these names:

- `outbox.chord_check` finds that all members have ended, and `outbox.chord_end` calls the body or its error links.
- `outbox.fail_canvas` fails the rest of a canvas whose follow-on task has the id of a stored task.
- `outbox.publish` publishes an ordinary task after a commit, or one that the broker did not take.
- `outbox.signal` holds a signal that was sent in a transaction or waits for room, and `outbox.signal_entity` one that
  was sent to a signature.
- `outbox.revoke` revokes the tasks that a revoked or cancelled one was waiting for.
- `outbox.end_canvas` stores results for the tasks after a stopped one, and calls a deadline's error links.
- `outbox.end_replaced` ends a task that a chain has replaced, if that chain stops before its last task, and
  `outbox.close_replaced` if an expected exception ends it.
- `outbox.store_result`, `outbox.store_revoked` and `outbox.copy_result` store the results of a task that will not run,
  of cancelled tasks, and of relayed calls that were merged. `outbox.store_revoked` also sends `task_revoked`.
- `outbox.write_result` writes a result that a Redis result backend did not take.
- `outbox.forget_results` removes the results of erased tasks from a backend such as Redis.
- `outbox.relay` holds a row of a SQL transaction that the relay could not store, or that was too large for a row.
- `outbox.store_calls` stores further members of a very wide group.
- `outbox.store_chunk` stores a part of a large call that a relay has stored as a task instead of as a chunk.
- `outbox.unknown` stands in for a task that the worker lacks, to drop its revoked and expired calls.
- `outbox.map`, `outbox.starmap` and `outbox.accumulate` are durable versions of Celery's tasks of those names.
"""

from __future__ import annotations

import json
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, cast

from celery import states
from celery.app.task import Context
from celery.canvas import signature
from celery.exceptions import ChordError, Reject, TaskRevokedError
from celery.utils.functional import maybe_list
from kombu.exceptions import OperationalError

from outbox_core.common.ids import task_bot_id, task_key
from outbox_core.common.limits import DONE_TTL, RUN_TTL, SHORTEST_RETENTION
from outbox_core.common.redaction import hidden_values
from outbox_core.common.tags import only_tags
from outbox_core.engine.keys.named import Named
from outbox_core.engine.keys.staged import RELAY
from outbox_core.engine.model.awaited import left_by_failed
from outbox_core.engine.model.chunks import Chunk, is_large, unpacked
from outbox_core.engine.model.deadlines import DEADLINE_PASSED
from outbox_core.engine.model.effect import (
    ACCUMULATE,
    DISCARDED_CALL,
    FAIL_CANVAS,
    MAP,
    PUBLISH,
    STARMAP,
    STORE_CALLS,
    NewTask,
    id_taken,
)
from outbox_core.engine.model.outcomes import CANCELLED
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.running import assigned
from outbox_core.engine.telemetry.meters import Alarm, Target, TargetKind
from outbox_core.engine.workflows.chord_writes import ChordEnded
from outbox_core.engine.workflows.chords import (
    CHECK,
    END,
    RESUME,
    ChordState,
    check_call,
    end_task_id,
    ending_call,
    task_ids,
)
from outbox_core.engine.workflows.ending import (
    CLOSE_REPLACED,
    END_CANVAS,
    END_REPLACED,
    FORGET_RESULTS,
    REFUSED_OUTCOME,
    REVOKE_CHILDREN,
    REVOKED_TOO_LATE,
    STOPPED_TASK,
    STORE_RESULT,
    STORE_REVOKED,
    WRITE_RESULT,
    storing_revoked,
)
from outbox_core.engine.workflows.finality import FINALITY, finality_of
from outbox_core.engine.workflows.steps import DELIVER, SIGNAL_ENTITY
from outbox_core.engine.workflows.store.undos import UNDO
from outbox_core.engine.workflows.store.unread import pass_signals_on, report_unread_signals
from outbox_core.errors import DefinitiveError, RetryLater, TransientError
from outbox_core.tasks.canvas.backend import CALLERS_TAGS
from outbox_core.tasks.canvas.batches import held_calls
from outbox_core.tasks.canvas.context import as_last_member, inline_error_links
from outbox_core.tasks.canvas.never_called import store_never_called
from outbox_core.tasks.canvas.parts import error_of_call, results_of
from outbox_core.tasks.canvas.plans import listed
from outbox_core.tasks.canvas.replaced import close_abandoned, close_replaced, continuing_body, replaces_stopped_task
from outbox_core.tasks.canvas.shortening import shorter_body
from outbox_core.tasks.canvas.signatures import chord_mark, first_durable, inherit_headers, task_of, walk
from outbox_core.tasks.claimed import UNKNOWN
from outbox_core.tasks.current import current_attempt, current_inline_call
from outbox_core.tasks.display import parameters_of
from outbox_core.tasks.headers import context_headers
from outbox_core.tasks.internals import add_attributes, on_finalize, publisher
from outbox_core.tasks.no_broker import has_no_broker, ordinary_call_error
from outbox_core.tasks.own_tasks import own_class
from outbox_core.tasks.redis_results import FIRST_RETRY_S, RedisResults
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.revoking.stopping import revoke_tasks, valid_task_ids
from outbox_core.tasks.sending.broker import SENT_HEADERS, UNANSWERED, bounded_producer, with_producer
from outbox_core.tasks.sending.calls import ChordResults
from outbox_core.tasks.sending.reused import reused_task_ids
from outbox_core.tasks.sending.selection import can_run_stored, is_selected
from outbox_core.tasks.sending.send import extend_sending
from outbox_core.tasks.sending.tags import holds_tags
from outbox_core.tasks.serialization import decode_message
from outbox_core.tasks.shared_ids import writing_tenant
from outbox_core.tasks.sql.merged import COPY_RESULT
from outbox_core.tasks.sql.relay import row_set_aside, store_set_aside
from outbox_core.tasks.sql.rows import STORE_CHUNK
from outbox_core.tasks.task import DurableTask, is_durable, mapped_task, outbox_of
from outbox_core.tasks.waits import NotTakenError
from outbox_core.workflows.api import StepAttribute
from outbox_core.workflows.calls import end_call

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from outbox_core.engine.workflows.chord_writes import Part
    from outbox_core.engine.workflows.chords import Chord, ChordHead
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.current import CurrentAttempt

_PUBLISH_ERRORS = (OperationalError, OSError, TransientError)
_FIRST_CHECK_S = 0.1
_LONGEST_CHECK_S = 10.0
_LASTING_FAILURE = timedelta(minutes=1)


class _OwnTask(DurableTask):
    @classmethod
    def on_bound(cls, _app: Any) -> None:
        """Override the application's default and annotations."""
        cls.rate_limit = None

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Refuse a message from the broker, because these tasks call other tasks by name."""
        attempt = current_attempt.get()
        if attempt is None or attempt.task is not self:
            raise Reject(f"{self.name} runs only as a stored call", requeue=False)
        return super().__call__(*args, **kwargs)

    @property
    def attempt(self) -> CurrentAttempt:
        """The current run."""
        return cast("CurrentAttempt", current_attempt.get())


def extend_app(app: Any) -> None:
    """Extend an app's sending, and give it `self.step` and these tasks."""
    extend_sending(app)
    add_attributes(StepAttribute())
    on_finalize(app, partial(register_builtins, app))


def register_builtins(app: Any) -> None:
    """Register the tasks."""
    shared = {"base": own_class(app, _OwnTask), "bind": True, "shared": False}
    quiet = {**shared, "ignore_result": True, "send_events": False, "max_retries": None, "retry_backoff": True}
    plain = {**quiet, "serializer": "json", "outbox_plain_call": True}
    brief = {"outbox_keep": SHORTEST_RETENTION}  # For tasks that carry another task's data, which must not outlast it.
    app.task(name=CHECK, autoretry_for=(TransientError,), **plain)(_check_chord)
    app.task(name=END, autoretry_for=(TransientError,), **plain)(_end_chord)
    app.task(name=PUBLISH, autoretry_for=_PUBLISH_ERRORS, retry_backoff_max=10, **quiet)(_publish)
    app.task(name=FAIL_CANVAS, serializer="json", **quiet, **brief)(_fail_canvas)
    app.task(name=STORE_RESULT, serializer="json", autoretry_for=(TransientError,), **quiet, **brief)(_store_result)
    app.task(name=DELIVER, autoretry_for=(TransientError,), **plain, **brief)(_move_signals)
    app.task(name=SIGNAL_ENTITY, autoretry_for=(TransientError,), **plain, **brief)(_move_signals)
    app.task(name=REVOKE_CHILDREN, autoretry_for=(TransientError,), **plain)(_revoke_children)
    app.task(name=UNDO, autoretry_for=(TransientError,), retry_backoff_max=10, **plain)(_undo)
    app.task(name=END_CANVAS, autoretry_for=(TransientError,), **plain)(_end_canvas)
    app.task(name=END_REPLACED, autoretry_for=(TransientError,), **plain)(_end_replaced)
    app.task(name=STORE_REVOKED, autoretry_for=(Exception,), **plain)(_store_revoked)
    app.task(name=CLOSE_REPLACED, autoretry_for=(TransientError,), **plain)(_close_replaced)
    app.task(name=RELAY, **plain)(_relay)
    app.task(name=STORE_CALLS, **plain, **brief)(_store_calls)
    app.task(name=STORE_CHUNK, autoretry_for=(TransientError,), **plain, **brief)(_store_chunk)
    app.task(name=COPY_RESULT, autoretry_for=(Exception,), retry_backoff_max=30, **plain)(_copy_result)
    slow = {**plain, "retry_backoff": FIRST_RETRY_S, "retry_backoff_max": 30}
    app.task(name=WRITE_RESULT, autoretry_for=(Exception,), **slow, **brief)(_write_result)
    app.task(name=FORGET_RESULTS, autoretry_for=(Exception,), **slow)(_forget_results)
    app.task(name=UNKNOWN, serializer="json", **shared)(_unknown)
    app.task(name=MAP, **shared)(_map)
    app.task(name=STARMAP, **shared)(_starmap)
    app.task(name=ACCUMULATE, **shared)(_accumulate)


def _check_chord(self: _OwnTask, chord_id: str) -> None:
    """Enqueue `outbox.chord_end` if every member has ended."""
    run = self.attempt.run
    effect = run.effect
    found = run.store.effects.chord_checks([(effect.tenant_id, chord_id)]).get((effect.tenant_id, chord_id))
    if found is None or found.state is ChordState.WAITING:
        return
    if found.state is not ChordState.ENDED:
        run.follow_ons.append(ending_call(effect, run.call.message, found))
        return
    head = run.store.effects.chord_head(chord_id)
    if head is not None and not head.succeeded:  # Its last failed member may have been cancelled.
        close_abandoned(run.store, head)


def _end_chord(self: _OwnTask, chord_id: str, succeeded: bool, refusal: str = "") -> None:  # noqa: FBT001 - a task's argument
    """Call the body or its error links, with this task's outcome. After a `refusal` to store the body, it fails."""
    run = self.attempt.run
    chord = run.store.effects.chord(chord_id)
    if chord is None:
        return
    head = _latest_head(self, chord_id, chord)
    if not succeeded and self.request.id != end_task_id(chord_id, ChordState.FAILED, head.round):
        return  # It has been reopened meanwhile.
    failed = _first_failure(chord, succeeded=succeeded)
    if not succeeded and failed is None:
        return  # A replay has repaired it meanwhile.
    if not chord.body:
        raise DefinitiveError(f"the body of chord {chord_id} has expired with the chord's tasks")
    stored = decode_message(chord.body, self.app, self.app.conf.task_serializer)
    body = signature(stored["args"][0], app=self.app)
    if queue := _queue_of_other_service(self, chord, body):
        raise self.retry(queue=queue, countdown=0)
    has_tags = body.task != RESUME and (CALLERS_TAGS in stored or holds_tags(body))
    keep = RUN_TTL
    shorter = ""
    if body.task == RESUME:
        keep = _resume_caller(self, chord_id, chord, body, failed)
    elif refusal:
        with as_last_member(self.attempt, chord, stored) as headers:
            _fail_body(self, body, ChordError(refusal), headers)
    elif failed is None:
        results, keep = _body_argument(self, chord_id, chord)
        with as_last_member(self.attempt, chord, stored) as headers:
            _call_body(self, body, results, headers)
        run.follow_ons[:] = continuing_body(run.store, run.follow_ons)
        shorter = shorter_body(self.app, chord)
    elif head.failed or replaces_stopped_task(run.store, body):  # No error links are due.
        with self.attempt.following():
            self.app.backend.fail_members(body, _dependency_error(self.app, chord, failed))
    else:
        with as_last_member(self.attempt, chord, stored) as headers:
            _fail_body(self, body, _dependency_error(self.app, chord, failed), headers)
    if failed is not None:
        _fail_rest_if_stopped(self, body, _dependency_error(self.app, chord, failed))
        close_abandoned(run.store, head)
    ended = ChordEnded(chord_id, succeeded, keep, head.round, shorter, has_tags)
    run.follow_ons.append(check_call(run.entropy, run.effect.tenant_id, run.effect.queue, ended))


def _queue_of_other_service(task: _OwnTask, chord: Chord, body: Any) -> str:
    """Return the default queue of the service that has a chord's body, if this one lacks it and no queue is named."""
    run = task.attempt.run
    if run.effect.queue.name:
        return ""
    unknown = {task_bot_id(one["task"]) for one in walk(body) if task_of(task.app, one) is None}
    if not unknown:
        return ""
    workers = outbox_of(task).store.workers.recent()
    others = [worker for worker in workers if worker.default_queue != run.runtime.default_queue]
    if others:  # Workers do not report ordinary tasks, so a member's name stands in for such a body.
        member_ids = [task_key(run.effect.tenant_id, task_id) for task_id in islice(task_ids(chord.shape), 1)]
        members = run.store.effects.stored(member_ids).values()
        unknown.update(member.name for member in members if run.runtime.tasks.get(member.name) is None)
    from outbox_core.engine.model.workers import queue_of_service_with  # noqa: PLC0415 - a sender does not need it

    return queue_of_service_with(others, unknown)


def _latest_head(task: _OwnTask, chord_id: str, chord: Chord) -> ChordHead:
    """Return the chord's head. It is read again unless `task` is the successful end of the round in `chord`."""
    if task.request.id == end_task_id(chord_id, ChordState.SUCCEEDED, chord.head.round):
        return chord.head
    latest = task.attempt.run.store.effects.chord_head(chord_id)  # The latest round may not be on a majority yet.
    return latest or chord.head


def _first_failure(chord: Chord, *, succeeded: bool) -> Part | None:
    """Return the first failed member, if any. Raises RetryLater if `chord` is older than the check that ended it."""
    member_ids = list(task_ids(chord.shape))
    parts = [chord.parts[task_id] for task_id in member_ids if task_id in chord.parts]
    failures = [part for part in parts if not part.succeeded]
    lacks_result = len(parts) < len(member_ids)
    has_outdated_failure = succeeded and bool(failures)
    if lacks_result or has_outdated_failure:
        raise RetryLater(timedelta(seconds=1), "a member's result is not on a majority of the replica set yet")
    return failures[0] if failures else None


def _resume_caller(task: _OwnTask, chord_id: str, chord: Chord, body: Any, failed: Part | None) -> timedelta:
    """Give the chord's outcome to the `step.call` that started it, and return how long to keep the chord."""
    outcome = results_of(task.app, chord) if failed is None else error_of_call(task.app, chord, failed)
    step_has_value = end_call(task.app, task.attempt.run, body, chord_id, outcome, chord.ended_at)
    return DONE_TTL if step_has_value else RUN_TTL


def _body_argument(task: _OwnTask, chord_id: str, chord: Chord) -> tuple[list[Any] | ChordResults, timedelta]:
    """Return the results, or a reference if they are too large for a message, and how long to keep the chord."""
    has_large_result = any(is_large(part.value) for part in chord.parts.values())
    size = sum(len(part.value) for part in chord.parts.values())
    if has_large_result or size > task.attempt.run.limits.max_event_bytes // 2:
        return ChordResults(chord_id, has_large_result), RUN_TTL
    return results_of(task.app, chord), DONE_TTL


def _call_body(task: _OwnTask, body: Any, results: object, headers: Mapping[str, Any]) -> None:
    inherit_headers(body, headers)
    try:
        with task.attempt.following(headers):
            body.apply_async((results,))
    except TransientError:
        raise
    except Exception as error:  # noqa: BLE001 - routers and base classes are user code
        _fail_body(task, body, ChordError(f"Callback error: {error!r}"), headers)


def _fail_body(task: _OwnTask, body: Any, error: ChordError, headers: Mapping[str, Any]) -> None:
    backend = task.app.backend
    outer = body.options.get("chord")
    if chord_mark(outer):  # Celery copies that chord's error links to this one. They are called when that one fails.
        body.options["link_error"] = [link for link in _error_links(body) if link not in _error_links(outer)]
    inherit_headers(body, headers)
    try:
        raise error
    except ChordError:
        with (
            task.attempt.following(headers),
            inline_error_links(task.app, _error_links(body), task.attempt.run.claim_id, headers),
        ):
            backend.fail_members(body, error)
            backend.chord_error_from_stack(body, error)


def _fail_rest_if_stopped(task: _OwnTask, body: Any, error: ChordError) -> None:
    """After a member was stopped, also fail the groups and links that follow the body, which Celery leaves pending."""
    if body.task != RESUME and isinstance(error.__cause__, TaskRevokedError):
        rest = listed(body.options.get("chain")) if body.subtask_type == "group" else [body]
        store_never_called(task.attempt, rest, error, states.FAILURE)


def _error_links(body: Any) -> list[Any]:
    return maybe_list(body["options"].get("link_error")) or []


def _dependency_error(app: Any, chord: Chord, part: Part) -> ChordError:
    """The error is as final as any member's, in case a workflow has called the chord."""
    cause = error_of_call(app, chord, part)
    what = f": {REVOKED_TOO_LATE}" if part.reason == REVOKED_TOO_LATE else f" raised {cause!r}"
    error = ChordError(f"Dependency {part.task_id}{what}")
    error.__cause__ = cause
    if finality := finality_of(cause):
        vars(error)[FINALITY] = finality.value
    return error


def _fail_canvas(self: _OwnTask, task_id: str, bot_id: str, last_error: str) -> None:
    """Call the error links of a discarded call and fail its later steps, with its id's dead letter if there is one."""
    handler = self.app.outbox.tasks.get(bot_id)
    task = handler.task if handler else self
    call = decode_message(self.attempt.run.call.message, self.app, task.serializer)
    request = Context(call, id=task_id, task=task.name, delivery_info=self.request.delivery_info)
    self.attempt.hidden = hidden_values(request.args or (), request.kwargs, parameters_of(call))  # For its error.
    meta: dict[str, Any] = {}
    is_taken = last_error == id_taken(task_id)
    run, outbox = self.attempt.run, self.app.outbox
    dropped = [] if last_error.startswith(REFUSED_OUTCOME) else [_discarded_call(run, task_id, bot_id)]
    reused_ids = reused_task_ids(outbox.store, run.runtime.checks, dropped, None, outbox.tasks.decode)
    if is_taken and not (request.chain or request.callbacks):
        for reused in reused_ids:
            reused.fail(run.runtime.checks)
        return  # Nothing follows it, so the stored task stands for it.
    with suppress(Exception):  # The backend may be down or disabled.
        meta = {} if is_taken else task.backend.get_task_meta(task_id, cache=False)
        if last_error.startswith(REFUSED_OUTCOME) and meta["status"] == states.SUCCESS:
            task.backend.forget(task_id)  # The run has stored a success, which Celery would not overwrite.
            meta = {}
    error = meta["result"] if meta.get("status") == states.FAILURE else DefinitiveError(last_error)
    # Celery cannot store only the later steps' results, and the stored task's own must stay as it is.
    result_id = self.request.id if is_taken or meta.get("status") in states.READY_STATES else task_id
    store = not request.ignore_result or task.store_errors_even_if_ignored
    headers = context_headers({**call, "id": task_id})
    inherit_headers(request.errbacks, headers)
    with self.attempt.following(headers), inline_error_links(self.app, request.errbacks, self.request.id, headers):
        task.backend.mark_as_failure(result_id, error, meta.get("traceback"), request=request, store_result=store)


def _discarded_call(run: ClaimedTask, task_id: str, bot_id: str) -> NewTask:
    """Return the call for which the running call of `FAIL_CANVAS` was stored. A worker computes its keys."""
    effect = run.effect
    request = {name: value for name, value in json.loads(run.call.message).items() if name != DISCARDED_CALL}
    return NewTask(
        tenant_id=effect.tenant_id,
        task_id=task_id,
        bot_id=bot_id,
        message=json.dumps(request, separators=(",", ":")),
        queue=effect.queue.name,
        named=Named(),
        trace=only_tags(effect.trace),
    )


def _publish(self: _OwnTask, *args: Any, name: str, kwargs: Any, options: dict[str, Any]) -> None:
    """Publish an ordinary task. This is retried until the broker takes it, or has twice given no answer."""
    if has_no_broker(self.app):  # The call can be stored once its task has been made durable.
        task = self.app.tasks.get(name)
        if not (is_selected(self.app, name) if task is None else is_durable(task)):
            raise ordinary_call_error(name)
        with self.attempt.following(), _without_parent(self.request):
            self.app.outbox_send_task(name, args, kwargs, **options)
        return
    if first_durable(self.app, options.get("chain")) is None:
        ids = [one["options"].get("task_id") for one in walk({"options": options})]
        close_replaced(self.attempt.run.store, list(filter(None, ids)))
    producer = bounded_producer(self.app, verify=True)
    sent_options = with_producer(options, producer)
    sent_headers = sent_options.pop(SENT_HEADERS, {})
    was_unanswered = sent_options.pop(UNANSWERED, False)
    if producer is not None:
        producer.fixed_headers = sent_headers
    try:
        with _alarm_if_lasting(self, "broker"), _without_parent(self.request):
            publisher(self.app)(name, args, kwargs, **sent_options)  # Overrides of `send_task` have seen the call.
    except NotTakenError as error:
        if not error.may_have_arrived:
            raise
        if was_unanswered:
            advice = "it may have run, so retry this call only if it has not"
            raise DefinitiveError(f"{name} was sent twice, and the broker gave no answer; {advice}") from error
        stored = {**options, **producer.stored_options(error)}
        raise self.retry(kwargs={**self.request.kwargs, "options": stored}, exc=error, countdown=1) from error


@contextmanager
def _without_parent(request: Any) -> Iterator[None]:
    """Keep Celery from recording the running task as the parent of the block's calls."""
    request.called_directly = True
    try:
        yield
    finally:
        request.called_directly = False


@contextmanager
def _alarm_if_lasting(task: _OwnTask, server: str) -> Iterator[None]:
    """Raise an alarm if the block fails, and the running call has been retried for over a minute."""
    run = task.attempt.run
    try:
        yield
    except Exception:
        if task.request.retries and run.now() - run.effect.created_at > _LASTING_FAILURE:
            command = f"outbox tasks list --name {task.name}"
            text = f"the {server} has not taken what tasks have sent for over a minute; `{command}` shows why"
            run.runtime.meters.alarm(Alarm.UNDELIVERED, server, text, Target(TargetKind.TASK_NAME, task.name))
        raise


def _store_result(self: _OwnTask, task_id: str, text: str) -> None:
    """Store the failure of a task that will not run, for the result backend "outbox"."""
    self.backend.put(self.backend.get_key_for_task(task_id), text)


def _write_result(self: _OwnTask, *fields: Any) -> None:
    """Write a result that a Redis result backend did not take."""
    if not isinstance(self.app.backend, RedisResults):
        raise Reject("the result backend is no longer Redis", requeue=False)
    with _alarm_if_lasting(self, "result backend"):
        self.app.backend.write_late(*fields)


def _forget_results(self: _OwnTask, backend: str, *task_ids: str) -> None:
    """Remove the results of erased tasks from the backend with this digest."""
    self.app.outbox.tasks.forget_results(backend, task_ids)


def _move_signals(self: _OwnTask, *_args: Any) -> None:
    """Pass waiting signals to their task or entity."""
    from outbox_core.running.moving_signals import move_signals  # noqa: PLC0415 - a sender does not need it

    move_signals(self)


def _revoke_children(self: _OwnTask, *ids: str) -> None:
    """Stop the tasks that a revoked or cancelled one was waiting for, in the way in which it was stopped."""
    run = self.attempt.run
    stopped_ids = [one.removeprefix(STOPPED_TASK) for one in ids if one.startswith(STOPPED_TASK)]
    stopped = run.store.effects.relatives(stopped_ids) if stopped_ids else ()
    left = left_by_failed(run.store.effects.relatives, [one for task in stopped for one in task.started_ids])
    revoke_tasks(
        self.app.outbox.store,
        run.runtime,
        valid_task_ids([*ids, *left]),
        run.effect.tenant_id,
        terminate=any(task.is_terminated for task in stopped),
        without_undo=any(task.skips_undo for task in stopped),
    )


def _undo(self: _OwnTask, task_id: str) -> None:
    """Call the undos of a task."""
    from outbox_core.workflows.undo_task import call_undos  # noqa: PLC0415 - a sender does not need it

    call_undos(self, task_id)


def _end_canvas(self: _OwnTask, task_id: str) -> None:
    """End the rest of a stopped task's canvas."""
    from outbox_core.tasks.revoking.reporting import end_followers  # noqa: PLC0415 - a sender does not need it

    end_followers(self.attempt, task_id)


def _end_replaced(self: _OwnTask, *task_ids: str) -> None:
    """End the replaced tasks whose ids nothing will take over any more."""
    run = self.attempt.run
    ended = run.store.effects.end_replaced(task_ids)
    if ended:
        report_unread_signals(run.store, ended)
        results = [[task_id, "", ""] for task_id in ended]
        run.follow_ons.append(
            storing_revoked(run.entropy, run.effect.tenant_id, StoredQueue(run.effect.queue.name), results)
        )


def _close_replaced(self: _OwnTask, *task_ids: str) -> None:
    """End replaced tasks, whose results are the exception that ended their chain."""
    close_replaced(self.attempt.run.store, task_ids)


def _store_calls(self: _OwnTask, text: str) -> None:
    """Store further members of a wide group with this task's outcome."""
    run = self.attempt.run
    called_at = run.effect.created_at
    run.follow_ons += held_calls(text, run.now() - called_at, called_at)


def _store_chunk(self: _OwnTask, chunk_id: str, text: str) -> None:
    """Store a chunk. The relay that stored this task has not recorded which call needs it, so it is kept longer."""
    self.attempt.run.store.effects.store_chunks([Chunk(chunk_id, unpacked(text))], RUN_TTL)


def _store_revoked(self: _OwnTask, *tasks: list[Any]) -> None:
    """Store the results of cancelled tasks, and send `task_revoked`. The backend "outbox" derives the results."""
    from outbox_core.tasks.revoking.reporting import announce_cancelled  # noqa: PLC0415 - a sender does not need it

    effects = self.attempt.run.store.effects
    stored = effects.relatives([task_id for task_id, _, _ in tasks])
    if signalled := [task.effect_id for task in stored if task.has_received]:
        for task, workflow in effects.ended_inboxes(signalled):  # A crash may have followed the cancellation.
            pass_signals_on(effects, task, workflow)
    reasons = {task.task_id: DEADLINE_PASSED for task in stored if task.is_overdue}
    for task_id, bot_id, reply_to in tasks:
        handler = self.app.outbox.tasks.get(bot_id)
        backend = handler.task.backend if handler else self.backend
        if reply_to is not None and not isinstance(backend, OutboxBackend):
            request = Context(id=task_id, task=bot_id, correlation_id=task_id, reply_to=reply_to or None)
            backend.mark_as_revoked(task_id, reasons.get(task_id, CANCELLED), request=request)
    # Last, because a retry after an error of the backend would send the signals again.
    announce_cancelled(self.app.outbox, self.attempt.run, [task_id for task_id, name, _ in tasks if name])


def _relay(self: _OwnTask, age_s: float, packed: str) -> None:
    """Store a row of a SQL transaction, or a staged event, that the relay could not."""
    run = self.attempt.run
    outbox = self.app.outbox
    store_set_aside(outbox.store, outbox.runtime, row_set_aside(age_s, packed, run.now() - run.effect.created_at))


def _copy_result(self: _OwnTask, task_id: str, bot_id: str, *call_ids: str) -> None:
    """Wait for a task's result, and store it under the ids of the relayed calls that were merged into the task."""
    run = self.attempt.run
    tenant_id = run.effect.tenant_id
    handler = self.app.outbox.tasks.get(bot_id)
    backend = handler.task.backend if handler else self.backend
    # This is read first, because a run stores its result before its outcome. It stands in if none was stored.
    derived = OutboxBackend(app=self.app).for_tenant(tenant_id).get_task_meta(task_id, cache=False)
    stored = backend.get_task_meta(task_id, cache=False)
    meta = stored if stored["status"] in states.READY_STATES else derived
    if meta["status"] in states.READY_STATES:
        for call_id in call_ids:
            # In a run, the backend's errors are only logged. But only a run marks a chosen id with its tenant.
            with assigned(current_attempt, self.attempt if writing_tenant(call_id) else None):
                backend.store_result(call_id, meta["result"], meta["status"], traceback=meta.get("traceback"))
    elif derived["status"] != states.IGNORED and run.store.effects.recipient(task_id):
        waited = (run.now() - run.effect.created_at).total_seconds()
        raise self.retry(countdown=min(_FIRST_CHECK_S + waited / 5, _LONGEST_CHECK_S))


def _unknown(self: _OwnTask, *_args: Any, **_kwargs: Any) -> None:
    """Stand in for a task that this worker lacks, so that Celery can be told of its revoked or expired calls."""
    raise Reject(f"{self.name} cannot be called", requeue=False)


def _map(self: _OwnTask, task: Any, it: Any) -> list[Any]:
    return _starmap(self, task, [(item,) for item in it])


def _starmap(self: _OwnTask, task: Any, it: Any) -> list[Any]:
    inner = signature(task, app=self.app).type
    can_run_stored(inner)
    if reason := _reason_to_wait(self.attempt.run, inner):
        error = TransientError(f"task {inner.name} is {reason}")
        raise self.retry(exc=error, countdown=_LONGEST_CHECK_S, max_retries=self.request.retries + 1)
    results = []
    for index, item in enumerate(it):
        with assigned(mapped_task, inner), assigned(current_inline_call, ("item", str(index))):
            results.append(inner(*item))
    return results


def _reason_to_wait(run: ClaimedTask, task: Any) -> str:
    """A map calls the task's function directly, so no claim has checked the task's pauses and holds."""
    if any(scope.holds_task(task.name, "") for scope in run.store.pauses()):
        return "paused"
    if not task.outbox_flow.limited:
        return ""
    tenant_id = run.effect.tenant_id
    quotas = task.outbox_flow.quotas(task_bot_id(task.name))
    controls = outbox_of(task).store.limiters.controls_of([quota.limiter_key(tenant_id) for quota in quotas])
    return "held" if any(controls.hold(quota, tenant_id).until > run.now() for quota in quotas) else ""


def _accumulate(_self: _OwnTask, *args: Any, index: int | None = None, **_kwargs: Any) -> Any:
    return args if index is None else args[index]
