"""Store a message that Redis has handed to a stopping worker, but has not recorded. It exists nowhere else."""

from __future__ import annotations

import logging
from typing import Any

from celery.app.task import Context

from outbox_core.common.redaction import redact_text
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.collecting import relayed
from outbox_core.tasks.current import Canvas, Message
from outbox_core.tasks.internals import publisher, serializer_name
from outbox_core.tasks.sending.postponed import own_queue, store_postponed
from outbox_core.tasks.sending.producer import SENT_HEADERS
from outbox_core.tasks.sending.routing import delivered_queue
from outbox_core.worker.celery.intake import request_fields

_logger = logging.getLogger("outbox.dispatcher")

_PASSED_ON = ("eta", "argsrepr", "kwargsrepr")
_NOT_FIXED = ("compression", "argsrepr", "kwargsrepr")
"""The body is encoded again. The arguments' reprs are options, so that listings hide them."""


def store_unrecorded(app: Any, received: Any) -> None:
    """Store a kombu message for `outbox.publish`, or log that it is lost."""
    task_id = received.properties.get("correlation_id")
    try:
        store_postponed(app, relayed(Canvas(app, own_queue(app)), _as_call(app, received)))
    except Exception as error:  # noqa: BLE001 - decoders are user code, and the message may not be a task's
        reason = redact_text(repr(error))
        _logger.error("Redis has no copy of the message %s, and it cannot be stored: %s", task_id, reason)  # noqa: TRY400 - a traceback could show its arguments
    else:
        _logger.warning("Redis has no copy of the message %s, so a worker will publish it again", task_id)


def _as_call(app: Any, received: Any) -> Message:
    """Return the call that sends the same message to the queue that it came from."""
    queue = delivered_queue(app, received.delivery_info)
    if queue is None:
        raise InvalidInputError("it was sent to several queues or workers")
    fields = request_fields(received, None)
    options = {
        **Context(fields).as_execution_options(),
        **{name: fields.get(name) for name in _PASSED_ON},
        "headers": None,
        SENT_HEADERS: {name: value for name, value in received.headers.items() if name not in _NOT_FIXED},
        "priority": fields["delivery_info"]["priority"],
        "queue": queue,
        "serializer": serializer_name(received.content_type),
    }
    given = {name: value for name, value in options.items() if value is not None}
    return Message(fields["task"], fields["args"], fields["kwargs"], given, publisher(app))
