"""Store the calls that another program has sent as broker messages."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from celery.app.task import Context

from outbox_core.common.checks import checks_of, is_too_late
from outbox_core.common.ids import task_key
from outbox_core.common.redaction import redact_text
from outbox_core.common.tags import TAGS
from outbox_core.common.user_code import catchable
from outbox_core.engine.keys.named import Named
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.run.running import assigned
from outbox_core.events.transaction import retry_transaction
from outbox_core.tasks.headers import custom_headers
from outbox_core.tasks.sending.calls import IS_SENT, build_call
from outbox_core.tasks.sending.publishing import Publication, argument_reprs
from outbox_core.tasks.sending.reused import compare_duplicate, with_first_arguments
from outbox_core.tasks.sending.routing import own_router
from outbox_core.tasks.sending.send import copies_results
from outbox_core.tasks.sending.tags import SENT_TAGS
from outbox_core.tasks.serialization import decode_message
from outbox_core.tasks.sql.relay import enqueue_relayed

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect

_logger = logging.getLogger("outbox.run")


class Received(NamedTuple):
    """A message for a task. `text` has the fields of its request, encoded by `serializer`."""

    task_name: str
    task_id: str
    queue: str
    serializer: str
    text: str


def store_received(app: Any, messages: Sequence[Received]) -> list[str]:
    """Store messages in order. Returns for each why it cannot be stored, or "". Raises TransientError."""
    calls: dict[int, NewTask] = {}
    problems = [""] * len(messages)
    for position, message in enumerate(messages):
        try:
            with assigned(is_too_late, True):
                calls[position] = _call(app, message)
        except catchable() as error:  # Decoders are user code.
            _logger.warning("the message for task %s cannot be stored: %s", message.task_id, redact_text(repr(error)))
            problems[position] = f"storing it raised {type(error).__name__}"
    if not calls:
        return problems
    outbox = app.outbox
    write = partial(enqueue_relayed, outbox.store, outbox.runtime, list(calls.values()))
    tenant = outbox.tenant(DEFAULT_TENANT)
    duplicates = retry_transaction(tenant, outbox.runtime, write).duplicates
    keys = [task_key(DEFAULT_TENANT, task_id) for task_id in duplicates]
    stored = {task.task_id: task for task in tenant.effects.stored(keys).values()} if keys else {}
    for position, call in calls.items():
        if call.task_id in stored:
            problems[position] = _reason_to_run(app, call, stored[call.task_id])
    for task_id in duplicates - {call.task_id for position, call in calls.items() if problems[position]}:
        _logger.warning("the message for task %s is ignored, because a call with its id is stored already", task_id)
    return problems


def _is_in_other_canvas(call: NewTask, stored: StoredEffect) -> bool:
    """Return whether a chain or group would wait for ever for a duplicate. A redelivered one has its place."""
    place = call.place
    return bool(place and (place.group or place.later) and stored.related != place.fields()["related"])


def _reason_to_run(app: Any, call: NewTask, stored: StoredEffect) -> str:
    """Return why a message with a stored call's id is no repetition of that call, or "" if it is dropped.

    Its sender cannot be given an error, so such a message runs as it would in plain Celery.
    """
    if _is_in_other_canvas(call, stored):
        return "a call in another canvas has its id"
    checks = checks_of(app)
    reused = compare_duplicate(app.outbox.store, checks, call, stored, None, app.outbox.tasks.decode)
    return "a call of another task or Django schema has its id" if reused and reused.is_refused(checks) else ""


def _call(app: Any, message: Received) -> NewTask:
    task = app.tasks[message.task_name]
    fields = decode_message(message.text, app, message.serializer)
    tags = fields.pop(SENT_TAGS, None)
    nested = {"headers": fields["headers"]} if "headers" in fields else {}
    options = {
        **Context(fields).as_execution_options(),
        **{name: fields.get(name) for name in ("eta", "ignore_result")},
        **_own_reprs(app, fields),
        "headers": {**custom_headers(fields), **nested},
        "priority": fields["delivery_info"]["priority"],
        "queue": message.queue,
        "serializer": message.serializer,
        "router": own_router(app),
        IS_SENT: True,
    }
    if tags:
        options[TAGS] = tags
    publication = Publication(task)
    publication.is_observed = False  # Its sender has sent the signals.
    build = partial(build_call, task, DEFAULT_TENANT, fields["args"], fields["kwargs"], publication=publication)
    try:
        call = build(options)
    except catchable():  # A worker calls the key function again, and reports what it raises.
        call = build({**options, "ordering_key": ""}, chosen_id=True)
        may_merge = task.outbox_unique.for_call(options, chosen_id=False) is not None
        call = replace(call, named=Named(may_merge=may_merge))
    if call.unique:
        call = replace(call, unique=replace(call.unique, copies_result=copies_results(task, options)))
    # As after a SQL transaction, its sender has an id, and may have revoked it.
    return replace(with_first_arguments(call), relayed=True)


def _own_reprs(app: Any, fields: dict[str, Any]) -> dict[str, str]:
    """Return `argsrepr` and `kwargsrepr` if the sender has chosen them. Celery's own would show secrets."""
    usual = [argument_reprs(app, kind(fields["args"]), fields["kwargs"]) for kind in (tuple, list)]
    return {name: fields[name] for name in usual[0] if fields.get(name) not in (None, *(one[name] for one in usual))}
