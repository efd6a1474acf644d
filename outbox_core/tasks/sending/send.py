"""Divert an app's `send_task`, so that calls of durable tasks go to MongoDB and all others to the broker."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.backends.base import DisabledBackend
from celery.utils.nodenames import anon_nodename
from kombu.common import Broadcast

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of, is_too_late
from outbox_core.common.ids import as_id, is_built_in
from outbox_core.common.process import PerProcess
from outbox_core.engine.model.causes import current_work
from outbox_core.engine.model.effect import ACCUMULATE, DEFAULT_TENANT, MAP, PUBLISH, STARMAP
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.run.running import current_tenant
from outbox_core.engine.workflows.ending import STORE_RESULT
from outbox_core.errors import InvalidInputError, OutboxError
from outbox_core.tasks.awaiting import RESULT_METHODS, SIGNATURE_METHODS, replies_by_message
from outbox_core.tasks.canvas.backend import extend_backend
from outbox_core.tasks.canvas.collecting import extend_canvas, relayed
from outbox_core.tasks.canvas.own_ids import extend_replace
from outbox_core.tasks.canvas.signatures import CHUNKS, FOLLOW_ON_OPTIONS, chord_members, require_mappable, with_tenant
from outbox_core.tasks.canvas.tags import with_tagged_parts
from outbox_core.tasks.current import Canvas, Message, current_attempt
from outbox_core.tasks.headers import NEW_KEYWORDS
from outbox_core.tasks.ids import new_task_id, ordered_id
from outbox_core.tasks.internals import (
    add_async_methods,
    default_options,
    divert_send_task,
    extend_current_task,
    filter_result_states,
    publisher,
    wrap_backends,
    wrap_result_revoke,
)
from outbox_core.tasks.no_broker import has_no_broker
from outbox_core.tasks.results import OutboxBackend, bind_to_tenant, noting_results, restored_result
from outbox_core.tasks.sending.broker import BoundedProducer, Broker, bounded_producer, with_producer
from outbox_core.tasks.sending.calls import build_call, check_follow_ons
from outbox_core.tasks.sending.confirming import confirmed
from outbox_core.tasks.sending.definition import check_call_options, note_call
from outbox_core.tasks.sending.given_ids import with_given_id
from outbox_core.tasks.sending.joining import is_in_transaction
from outbox_core.tasks.sending.notices import send_sent_event
from outbox_core.tasks.sending.outgoing import Outgoing, is_made_by_task, recorded_tenant, send_once
from outbox_core.tasks.sending.postponed import limited_waits, may_postpone, own_queue, store_postponed
from outbox_core.tasks.sending.publishing import Publication
from outbox_core.tasks.sending.routing import SeveralQueuesError, broadcast_name, may_publish
from outbox_core.tasks.sending.selection import is_selected
from outbox_core.tasks.sending.stored_calls import canvas_of, store_calls
from outbox_core.tasks.sending.tags import given_tags, with_sent_tags
from outbox_core.tasks.sending.unique import check_merging, expect_merge, refuse_unique
from outbox_core.tasks.sending.watches import watch
from outbox_core.tasks.task import calling_task, context_task, is_durable, is_in_memory, outbox_of, remote_task
from outbox_core.tasks.threads import check_thread_tenant, current_origin, inherited_tags
from outbox_core.tasks.waits import NotTakenError
from outbox_core.telemetry.logs import escape_logs

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.tasks.task import DurableTask

_logger = logging.getLogger("outbox.run")

_POSITIONAL = ("countdown", "eta", "task_id")
_MAPS = {"celery.map": MAP, "celery.starmap": STARMAP}


def extend_sending(app: Any) -> None:
    """Make an app store the calls of its durable tasks, and the chains, groups and chords that contain any."""
    app.outbox_broker = PerProcess(partial(Broker, app))
    app.outbox_result_servers = {}
    app.outbox._close_others = partial(_close_connections, app)  # noqa: SLF001 - it is not for applications
    divert_send_task(app, partial(send_task, app, partial(_publish_with_id, app, publisher(app))))
    wrap_backends(app, extend_backend)
    extend_canvas()
    extend_replace()
    escape_logs()
    add_async_methods(RESULT_METHODS, SIGNATURE_METHODS)
    wrap_result_revoke(noting_results)
    filter_result_states(confirmed)
    extend_current_task(context_task)


def _publish_with_id(
    app: Any, publish: Callable[..., Any], name: str, args: Any, kwargs: Any, /, *rest: Any, **options: Any
) -> Any:
    """Give an ordinary call an ordered id. It is a key in the result backend, and its receiver may store the call."""
    task_id = ordered_id(app)
    if task_id is None or len(rest) > len(_POSITIONAL):
        return publish(name, args, kwargs, *rest, **options)
    return publish(name, args, kwargs, **_with_id(task_id, rest, options))


def _with_id(default_id: str, positional: Sequence[Any], options: dict[str, Any]) -> dict[str, Any]:
    """Return all options of an ordinary call by name, with its id."""
    named = {**dict(zip(_POSITIONAL, positional, strict=False)), **options}
    return {**named, "task_id": named.get("task_id") or default_id}


def _close_connections(app: Any) -> None:
    for slot in (app.outbox_broker, *app.outbox_result_servers.values()):
        if (connections := slot.swap(None)) is not None:
            connections.close()


def send_task(  # noqa: PLR0911 - one for each way to send
    app: Any,
    publish: Callable[..., Any],
    /,
    name: str,
    args: Any = None,
    kwargs: Any = None,
    *rest: Any,
    **options: Any,
) -> Any:
    """Store or publish a call, and return its AsyncResult."""
    may_be_eager = "task_type" not in options  # `apply_async` has read that setting already, which is slow.
    if may_be_eager and options.get("session") is None and not current_attempt.get() and is_in_memory(app):
        return publish(name, args, kwargs, *rest, **options)
    canvas = canvas_of(app)
    if canvas is None and is_made_by_task() and not _is_own_call(options):
        send = partial(send_task, app, publish, name, args, kwargs, *rest, **options)
        return send_once(_outgoing(app, name, (args or (), kwargs or {}), options, send))
    task = _durable_task(app, name, options) or _builtin(app, name, kwargs, options, canvas)
    if canvas is None and is_replaying():
        return app.AsyncResult(options.get("task_id") or new_task_id(app))
    if task is None:
        if options.get("session") is not None:
            raise InvalidInputError(f"task {name} cannot join a transaction, because it is not durable")
        if options.get("ordering_key") not in (None, ""):
            raise InvalidInputError(f"task {name} cannot have an ordering key, because it is not durable")
        refuse_unique(name, options)
        if name == CHUNKS and (tags := {**inherited_tags(), **given_tags(options)}):  # Its task makes the calls.
            kwargs = with_tagged_parts(app, {"task": name, "kwargs": kwargs, "options": {}}, tags)["kwargs"]
        options = with_sent_tags(app, name, options)
        _note_ordinary_call(app, options)
        if canvas is None:
            _check_ordinary_call(app, name, options)
            return _publish(app, Message(name, args, kwargs, options, publish), rest)
    options = {**dict(zip(_POSITIONAL[: len(rest)], rest, strict=True)), **options}
    if task is None and canvas is not None:
        return _defer(canvas, Message(name, args, kwargs, options, publish))
    defaults = {} if "task_type" in options else default_options(task)
    try:
        return _store(task, args, kwargs, {**defaults, **options})
    except SeveralQueuesError as error:
        if not _is_left_to_broker(task, options, canvas, error):
            raise
        detail = str(error)
    checks_of(app).fail(Check.TASK_STAYS_ORDINARY, name, detail)
    _note_ordinary_call(app, options)
    message = Message(name, args, {**(kwargs or {}), **options.pop(NEW_KEYWORDS, {})}, options, publish)
    return _publish(app, message) if canvas is None else _defer(canvas, message)


def _is_left_to_broker(task: Any, options: dict[str, Any], canvas: Canvas | None, error: SeveralQueuesError) -> bool:
    """Return whether to publish a durable task's call whose route does not lead to one queue."""
    if canvas is None:  # The calls that follow an ordinary task are given its tenant, unasked.
        names_tenant = options.get("tenant") and not options.get("parent_id")
        return not names_tenant and may_publish(task, options, error)
    attempt = current_attempt.get()
    if is_too_late.get() and attempt and attempt.task.name != PUBLISH and has_no_broker(task.app):
        return True  # Its `outbox.publish` fails, instead of the task that has run before it.
    return canvas.own_id is None and may_publish(task, options, error)  # A subscription stores its call.


def _publish(app: Any, message: Message, positional: Sequence[Any] = ()) -> Any:
    """Publish an ordinary call. In a running task, one that the broker does not take is stored for `outbox.publish`."""
    publish = partial(message.publish, message.name, message.args, message.kwargs)
    is_in_task = current_attempt.get() is not None or calling_task(app) is not None
    if len(positional) > len(_POSITIONAL) or not is_in_task or not may_postpone(app):
        return publish(*positional, **message.options)
    options = _with_id(new_task_id(app), positional, message.options)
    retry = app.conf.task_publish_retry if options.get("retry") is None else options["retry"]
    producer = bounded_producer(app, options.get("producer") or options.get("publisher"), verify=True, retry=retry)
    try:
        return publish(**with_producer(options, producer))
    except NotTakenError as error:
        stored_options = {**options, "producer": producer, "publisher": None, **producer.stored_options(error)}
        if error.may_have_arrived:  # If it cannot be stored, Celery may send it only once more.
            options["retry"] = False
    canvas = Canvas(app, own_queue(app))
    try:
        result = _defer(canvas, replace(message, options=stored_options))
        store_postponed(app, relayed(canvas, canvas.messages[0]))
    except OutboxError as error:
        _logger.warning("a call of %s cannot be kept in MongoDB, so it waits for the broker: %s", message.name, error)
        return publish(**options)
    return result


def _is_own_call(options: dict[str, Any]) -> bool:
    """Return whether a call is the running task's retry or replacement, which has its id."""
    attempt = current_attempt.get()
    return attempt is not None and options.get("task_id") == attempt.run.effect.task_id


def _outgoing(
    app: Any, name: str, arguments: object, options: dict[str, Any], send: Callable[[], Any]
) -> Outgoing[Any]:
    """Describe a call that the running task makes."""
    task_id = options.get("task_id")
    tenant_id = as_id(options.get("tenant") or recorded_tenant())

    def restore(recorded: Any) -> Any:
        return restored_result(app, recorded) if recorded else app.AsyncResult(task_id or new_task_id(app))

    identity = (tenant_id, task_id or arguments)
    return Outgoing(f"a call of {name}", lambda: identity, send, restore, options.get("session"))


def _note_ordinary_call(app: Any, options: dict[str, Any]) -> None:
    """Mark the running task or bot, for an erasure. The calls that follow its outcome are stored, and need no mark."""
    jobs = current_work.get().jobs
    attempt = current_attempt.get()
    is_follow_on = attempt is not None and attempt.is_ending and canvas_of(app) is not None
    if not jobs or is_follow_on or options.get("ignore_result") or isinstance(app.backend, DisabledBackend):
        return
    for job in jobs:
        job.result.calls_ordinary = True


def _check_ordinary_call(app: Any, name: str, options: dict[str, Any]) -> None:
    """A retry is meant to outlast the rollback that its exception causes."""
    check_call_options(app, name, options, is_durable=False)
    if options.get("retries") or name.startswith("outbox."):
        return
    if is_in_transaction():
        checks_of(app).fail(Check.ORDINARY_CALL_IN_TRANSACTION, name, f"task {name} is called in a transaction")


def _durable_task(app: Any, name: str, options: dict[str, Any]) -> Any:
    """Return the durable task of a call, or None. Removes the option `durable`."""
    requested = options.pop("durable", False)
    task = options.get("task_type")
    if not task and (app.finalized or app.autofinalize):
        task = app.tasks.get(name)
    attempt = current_attempt.get()
    if attempt and attempt.task is task and options.get("task_id") == attempt.run.effect.task_id:
        return task  # The retry of a stored call stays stored, even if its task is no longer durable.
    if task is None:
        wanted = requested or options.get("session") is not None or is_selected(app, name)
        return remote_task(app, name) if wanted else None
    if is_durable(task):
        return None if _retries_a_message(task, options) else task
    if requested:
        raise InvalidInputError(f"task {name} is not durable; give it base=DurableTask, or list it in install()")
    return None


def _retries_a_message(task: DurableTask, options: dict[str, Any]) -> bool:
    """A task that came from the broker retries there, because it may be part of an ordinary chain or chord."""
    retry = options.get("retries") and options.get("task_id")
    return bool(retry) and not current_attempt.get() and task.request.id == retry


def _builtin(app: Any, name: str, kwargs: Any, options: dict[str, Any], canvas: Canvas | None) -> Any:
    """Return the durable task that stands in for one of Celery's built-in tasks, or None. Adjusts the options."""
    if name == "celery.accumulate" and canvas is not None:
        options["queue"] = canvas.queue
        return app.tasks[ACCUMULATE]
    if name not in _MAPS:
        return None
    inner = app.tasks.get(kwargs["task"]["task"])
    if not is_durable(inner):
        return None
    require_mappable(inner)
    options["serializer"] = inner.serializer
    return app.tasks[_MAPS[name]]


def _store(task: DurableTask, args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
    app = task.app
    outbox_of(task)
    session = options.pop("session", None)
    _inherit(app, options)
    attempt = current_attempt.get()
    if attempt:
        args = attempt.prepare_retry(task, args, kwargs, options)
    tenant = options.get("tenant")
    if tenant is None and current_origin().tenant:  # Only then can the check fail.
        check_thread_tenant(checks_of(app), task.name, f"task {task.name} is called")
    tenant = current_tenant.get() if tenant is None else tenant
    needs_reply = _address_reply(app, task.backend, options)
    if task.name == STORE_RESULT:  # An override of `send_task` may have added the application's.
        options.pop("headers", None)
    if not is_built_in(task.name):
        options["origin"] = options.get("origin") or anon_nodename()
        options["reply_to"] = options.get("reply_to") or app.thread_oid
    publication = Publication(task)
    chosen_id = options.get("task_id") not in (None, getattr(canvas_of(app), "own_id", None))
    if not (attempt and attempt.task is task and _is_own_call(options)):  # It keeps the running call's unique key.
        check_merging(task, options, has_arguments=bool(args or kwargs), chosen_id=chosen_id)
    call = build_call(task, tenant, args, kwargs, options, chosen_id=chosen_id, publication=publication)
    call = with_given_id(call) if chosen_id else call
    result = (options.get("result_cls") or task.AsyncResult)(call.task_id)
    if call.unique:
        if needs_reply:
            raise InvalidInputError(
                f"task {task.name}: the result backend rpc replies to one caller, so calls cannot be merged; "
                "set ignore_result=True, or use another backend"
            )
        caller = attempt.run.effect.task_id if attempt else ""
        call = replace(call, unique=replace(call.unique, copies_result=copies_results(task, options), caller=caller))
    result.duplicate = False
    if call.unique or call.may_exist:
        call = expect_merge(result, call)
        watch(result, call, compares=call.may_exist)
    sends_event = app.conf.task_send_sent_event and not task.name.startswith("outbox.")
    with limited_waits(app) if needs_reply or sends_event else nullcontext():
        if needs_reply:
            _declare_reply_queue(app, task.backend, call.task_id, options.get("producer"))
        store_calls(app, [call], session)
        note_call()
        publication.send_after()
        _register(app, result, options)
        if call.may_exist:
            bind_to_tenant(result, call.tenant_id)
        if sends_event and not result.duplicate:
            send_sent_event(task, call, args, kwargs, options)
    return result


def copies_results(task: DurableTask, options: dict[str, Any]) -> bool:
    """Return whether a call that is merged after its sender has an id needs a copy of the result under that id."""
    return not options.get("ignore_result") and not isinstance(task.backend, OutboxBackend | DisabledBackend)


def _defer(canvas: Canvas, message: Message) -> Any:
    """Keep an ordinary call until the whole canvas has been built."""
    app = canvas.app
    options = {name: value for name, value in message.options.items() if value is not None}
    options.pop("producer", None)  # It returns to its pool before the call is published.
    options.setdefault("task_id", new_task_id(app))
    if isinstance(options.get("queue"), Broadcast):
        options["queue"] = broadcast_name(options["queue"])
    tenant_id = options.pop("tenant", current_tenant.get())
    for name in FOLLOW_ON_OPTIONS:
        check_follow_ons(app, tenant_id, options.get(name))
    if tenant_id != DEFAULT_TENANT:
        options = with_tenant(app, options, tenant_id)
    _inherit(app, options)
    if _address_reply(app, app.backend, options):
        _declare_reply_queue(app, app.backend, options["task_id"], message.options.get("producer"))
    members = [member for _mark, member, _body in chord_members({"options": options})]
    canvas.note_call(members, options.get("serializer") or app.conf.task_serializer, options.get("headers") or {})
    canvas.messages.append(Message(message.name, message.args, message.kwargs, options, message.publish))
    return _register(app, (options.get("result_cls") or app.AsyncResult)(options["task_id"]), options)


def _inherit(app: Any, options: dict[str, Any]) -> None:
    task = calling_task(app)
    if task is None:
        return
    parent = task.request
    options["root_id"] = options.get("root_id") or parent.root_id or parent.id
    options["parent_id"] = options.get("parent_id") or parent.id
    if options.get("priority") is None and app.conf.task_inherit_parent_priority:
        options["priority"] = (parent.delivery_info or {}).get("priority")


def _address_reply(app: Any, backend: Any, options: dict[str, Any]) -> bool:
    """Set `reply_to` and return True if the result comes as a message."""
    if not replies_by_message(backend) or options.get("ignore_result"):
        return False
    options["reply_to"] = options.get("reply_to") or app.thread_oid
    return True


def _declare_reply_queue(app: Any, backend: Any, task_id: str, given_producer: Any) -> None:
    if isinstance(given_producer, BoundedProducer):  # Only beat passes one, and it reads no replies.
        return
    with app.producer_or_acquire(bounded_producer(app)) as producer:
        backend.on_task_call(producer, task_id)


def _register(app: Any, result: Any, options: dict[str, Any]) -> Any:
    result.ignored = options.get("ignore_result")
    parent = calling_task(app)
    if parent and options.get("add_to_parent", True):
        parent.add_trail(result)
    return result
