"""Send a chain, group or chord only when all of it has been built and checked.

Celery's own code builds the calls. They are collected here, and then stored in one write.
"""

from __future__ import annotations

import logging
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial, wraps
from typing import TYPE_CHECKING, Any

from celery.canvas import group

from outbox_core.common.checks import checks_of
from outbox_core.common.ids import as_id
from outbox_core.common.redaction import REDACTED, redact_arguments
from outbox_core.common.user_code import catchable, positional_parameters
from outbox_core.engine.model.effect import PUBLISH
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.run.running import acting_for, assigned, current_tenant
from outbox_core.tasks.canvas.batches import in_batches
from outbox_core.tasks.canvas.limits import (
    refuse_canvas_deadline,
    refuse_canvas_deadlines,
    refusing_deadline,
    require_calls_fit,
    require_headers_fit,
)
from outbox_core.tasks.canvas.placing import place_of_message, without_members_places
from outbox_core.tasks.canvas.signatures import first_durable, shallow_copy, task_of, tasks_in
from outbox_core.tasks.canvas.tags import (
    has_tagged_part,
    keeping_tags_of_chunks,
    keeping_tags_of_header,
    keeping_tags_of_parts,
    with_canvas_tags,
    with_tagged_parts,
)
from outbox_core.tasks.canvas.watching import watch_canvas
from outbox_core.tasks.current import Canvas, Message, current_attempt, current_canvas
from outbox_core.tasks.internals import default_options, unproxied, wrap_canvas, wrap_canvas_options, wrap_canvas_parts
from outbox_core.tasks.no_broker import require_broker
from outbox_core.tasks.results import bind_to_tenants, restored_result, tenants_of_chosen_ids
from outbox_core.tasks.sending.broker import bounded_producer, with_producer
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.sending.given_ids import noting_new_ids
from outbox_core.tasks.sending.joining import transaction_of
from outbox_core.tasks.sending.outgoing import Outgoing, is_made_by_task, send_once
from outbox_core.tasks.sending.postponed import limited_waits
from outbox_core.tasks.sending.routing import expected_route
from outbox_core.tasks.sending.stored_calls import canvas_of, store_calls
from outbox_core.tasks.sending.tags import given_tags, keeping_own_tags
from outbox_core.tasks.serialization import dump_body
from outbox_core.tasks.sql.rows import is_sql_transaction
from outbox_core.tasks.task import is_durable, remote_task
from outbox_core.tasks.threads import check_thread_tenant
from outbox_core.tasks.waits import NotTakenError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.engine.model.effect import NewTask

_logger = logging.getLogger("outbox.run")
_SUBSCRIPTIONS_PER_DEADLINE = 200


def send_canvas(canvas: Canvas, session: object, *, follows: bool) -> None:
    """Store the calls. The ordinary ones are published now or, if they must wait for a commit, by a stored task."""
    require_calls_fit(canvas.app, canvas.calls)
    for chord in canvas.chords.values():
        chord.store()
    _subscribe(canvas)
    has_chord = any(call.chord_write for call in canvas.calls)
    if follows or has_chord or transaction_of(session, canvas.app.outbox) is not None:
        calls = [*without_members_places(canvas.calls), *(relayed(canvas, one) for one in canvas.messages)]
        attempt = current_attempt.get()
        if attempt is None or not attempt.is_ending:  # A run divides the calls that follow it when it ends.
            calls = in_batches(canvas.app.outbox.runtime.entropy, StoredQueue.parse(canvas.queue), calls)
        store_calls(canvas.app, calls, session)
        return
    for message in canvas.messages:
        dump_body((message.args, message.kwargs), _serializer(canvas, message))
    store_calls(canvas.app, canvas.calls, session)
    _publish(canvas)


def _subscribe(canvas: Canvas) -> None:
    """A canvas is stored even if the backend is down. Waiting for a result then subscribes to it."""
    try:
        for backend, functions in canvas.subscriptions.items():
            for start in range(0, len(functions), _SUBSCRIPTIONS_PER_DEADLINE):
                backend.call_with_deadline(partial(_call_each, functions[start : start + _SUBSCRIPTIONS_PER_DEADLINE]))
    except catchable() as error:  # Each backend has its own errors.
        _logger.warning("the result backend failed, and the tasks are stored regardless: %r", error)


def _call_each(functions: Sequence[Callable[[], object]]) -> None:
    for function in functions:
        function()


def _publish(canvas: Canvas) -> None:
    """Once some calls are stored, those that the broker does not take are left to `outbox.publish`."""
    if not canvas.messages:
        return
    is_bounded = canvas.calls or current_attempt.get()
    producer: Any = bounded_producer(canvas.app, verify=True) if is_bounded else None
    unpublished = []
    for message in canvas.messages:
        try:
            message.publish(message.name, message.args, message.kwargs, **with_producer(message.options, producer))
        except NotTakenError as error:
            unpublished.append(replace(message, options={**message.options, **producer.stored_options(error)}))
    if unpublished:
        store_calls(canvas.app, [relayed(canvas, message) for message in unpublished])


def relayed(canvas: Canvas, message: Message) -> NewTask:
    """Return the call of `outbox.publish` that publishes a message."""
    options = {name: value for name, value in message.options.items() if name not in {"task_type", "result_cls"}}
    for name in {"queue", "exchange"} & options.keys():
        options[name] = getattr(options[name], "name", options[name])
    if isinstance(options.get("expires"), int | float):
        options["expires"] = (canvas.app.now() + timedelta(seconds=options["expires"])).isoformat()
    kwargs = {"name": message.name, "kwargs": message.kwargs, "options": options}
    own_options = {"queue": canvas.queue, "serializer": _serializer(canvas, message), "ignore_result": True}
    if "argsrepr" in options or "kwargsrepr" in options or _has_secret_argument(canvas.app, message):
        own_options |= {"argsrepr": "(...)", "kwargsrepr": repr({"name": message.name})}
    call = build_call(canvas.app.tasks[PUBLISH], current_tenant.get(), message.args, kwargs, own_options)
    return replace(call, place=place_of_message(canvas.app, message.name, message.options))


def _has_secret_argument(app: Any, message: Message) -> bool:
    """Listings would mask a positional argument only by the parameters of `outbox.publish`."""
    task = app.tasks.get(message.name)
    if task is None or not message.args:
        return False
    return REDACTED in redact_arguments(["value"] * len(message.args), positional_parameters(task.run))


def _serializer(canvas: Canvas, message: Message) -> str:
    return str(message.options.get("serializer") or canvas.app.conf.task_serializer)


@contextmanager
def collected(app: Any, queue: str, session: object = None, *, follows: bool = False) -> Iterator[Canvas]:
    """Collect the block's calls, and send them unless it raises. With `follows`, they wait for a task's outcome."""
    # A SQL transaction must not wait for the result backend, so its results are subscribed to when they are awaited.
    canvas = Canvas(app, queue, subscribes=not follows and not is_sql_transaction(transaction_of(session, app.outbox)))
    if outer := canvas_of(app):
        canvas.headers = outer.headers
    with limited_waits(app):
        with assigned(current_canvas, canvas):
            yield canvas
        if canvas.messages:
            require_broker(app, canvas.messages[0].name)
        send_canvas(canvas, session, follows=follows)


@cache
def extend_canvas() -> None:
    """Make Celery's chains, groups and chords collect their calls if they contain a durable task."""
    wrap_canvas(_collecting, _on_a_copy)
    wrap_canvas_options(refusing_deadline)
    wrap_canvas_parts(keeping_tags_of_parts, keeping_tags_of_header, keeping_tags_of_chunks)


def _collecting(original: Callable[..., Any]) -> Callable[..., Any]:
    @noting_new_ids
    @wraps(original)
    def apply(signature: Any, /, *args: Any, **options: Any) -> Any:  # noqa: PLR0911 - one for each way to send
        app = unproxied(signature.app)
        if not hasattr(app, "outbox"):
            return original(signature, *args, **options)
        if is_made_by_task() and not canvas_of(app):
            return send_once(_outgoing(app, signature, args, options, partial(apply, signature, *args, **options)))
        refuse_canvas_deadline(app, signature, {**signature.options, **options})
        options = with_canvas_tags(app, signature, options)
        if canvas_of(app) and options.get("session") is None:
            with keeping_own_tags(app, signature, options):
                return original(signature, *args, **options)
        durable = first_durable(app, [signature, *(options.get("chain") or ())])
        if is_replaying():
            return signature.clone().freeze()
        if durable is None:
            return original(signature, *args, **options)
        refuse_canvas_deadlines(app, signature)
        if has_tagged_part(signature):
            signature = signature.clone()  # The constructor gives that part's tags to its tasks.
        session = options.pop("session", None)  # Celery would copy it with the other options.
        send = partial(original, signature, *args, **options)
        if app.conf.task_always_eager:
            return send()
        require_headers_fit(app, signature)
        tenant = options.get("tenant", signature.options.get("tenant"))
        if tenant is None and not isinstance(signature, group):  # A group's members may have different tenants.
            tenant = durable["options"].get("tenant")
        if tenant is None:
            check_thread_tenant(checks_of(app), durable["task"], f"task {durable['task']} is called")
        with (
            acting_for(as_id(tenant or current_tenant.get())),
            keeping_own_tags(app, signature, options),
            collected(app, _queue_of(app, durable), session) as canvas,
        ):
            result = send()
            bind_to_tenants(result, tenants_of_chosen_ids(canvas.calls))
            watch_canvas(result, signature, canvas.calls)
            return result

    return apply


def _outgoing(app: Any, signature: Any, args: Any, options: dict[str, Any], send: Callable[[], Any]) -> Outgoing[Any]:
    """Describe a canvas that the running task calls."""

    def identity() -> object:
        tasks = [(one["task"], one["args"], one["kwargs"], one["options"].get("tenant")) for one in tasks_in(signature)]
        return tasks, args, [options.get(name) for name in ("tenant", "args", "kwargs")]

    def restore(recorded: Any) -> Any:
        return restored_result(app, recorded) if recorded else signature.clone().freeze()

    return Outgoing(f"a {signature.subtask_type}", identity, send, restore, options.get("session"))


def _queue_of(app: Any, signature: Any) -> str:
    task = task_of(app, signature)
    if not is_durable(task):
        task = remote_task(app, signature["task"])
    options = {**default_options(task), **signature["options"]}
    return str(expected_route(task, signature, options)["queue"])


def _on_a_copy(original: Callable[..., Any]) -> Callable[..., Any]:
    """Run a copy of each chain that has tags or ends in a durable task.

    Celery 5.7 writes the last step's id back to the chain, so a second call would repeat it and lose that step.
    Celery gives the tags only to the first step, and an ordinary task cannot pass them on.
    """

    @wraps(original)
    def run(chain: Any, /, *args: Any, **options: Any) -> Any:
        if (tags := given_tags(options)) and first_durable(chain.app, chain) is not None:
            return original(with_tagged_parts(unproxied(chain.app), chain, tags), *args, **options)
        steps = chain["kwargs"]["tasks"]
        if not steps or first_durable(chain.app, steps[-1]) is None:
            return original(chain, *args, **options)
        return original(shallow_copy(chain), *args, **options)

    return run
