"""Make a new call from a task that has succeeded."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from kombu.exceptions import KombuError

from outbox_core.effects.flow import broker_queue
from outbox_core.effects.outcomes import DELIVERED
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.collecting import store_calls
from outbox_core.tasks.headers import RESULTS_OF, context_headers
from outbox_core.tasks.internals import default_options
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.serialization import decode_message, serializer_name
from outbox_core.tasks.task import is_durable

if TYPE_CHECKING:
    from outbox_core.effects.stored import StoredEffect


def call_again(app: Any, effect: StoredEffect, task_id: str, session: object) -> None:
    """Call it with the same arguments, queue, key and context, but without its canvas. Raises InvalidInputError."""
    handler = app.outbox.tasks.get(effect.name)
    if effect.outcome != DELIVERED or effect.is_erased or not effect.has_message:
        raise InvalidInputError("only a task that has returned, and whose arguments are kept, can run again")
    if handler is None or not is_durable(handler.task):
        raise InvalidInputError(f"this process has no durable task {effect.name}; start it with that task's app")
    try:
        request = decode_message(effect.message, app, handler.task.serializer)
    except KombuError as error:
        raise InvalidInputError(f"its arguments cannot be read here: {error}") from error
    if RESULTS_OF in request:
        raise InvalidInputError("its first argument is kept by its chord; call the chord again")
    hard, soft = request.get("timelimit") or (None, None)
    options = {
        "serializer": serializer_name(effect.message, app, handler.task.serializer),
        "queue": broker_queue(effect.queue) or app.conf.task_default_queue,
        "ordering_key": effect.given_ordering_key,
        "priority": request.get("delivery_info", {}).get("priority"),
        "time_limit": hard,
        "soft_time_limit": soft,
        **{name: request.get(name) for name in ("argsrepr", "kwargsrepr")},
    }
    headers = context_headers({**request, "id": effect.task_id})
    headers |= {name: request[name] for name in ("scheduled_for",) if name in request}
    given = {name: value for name, value in options.items() if value is not None}
    call = build_call(
        handler.task,
        effect.tenant_id,
        request["args"],
        request["kwargs"],
        {**default_options(handler.task), **given, "headers": headers, "task_id": task_id},
        chosen_id=True,
    )
    store_calls(app, [replace(call, trace={**call.trace, **effect.cause_trace})], session)
