"""A Celery consumer that rejects malformed messages and strips the options that outbox tasks do not use.

Celery builds a request before its error handling applies, so a malformed body or task name crashes the worker's main
process. The message is then requeued and crashes the next worker.

A message can also publish other tasks (callbacks, chains, chords), override the time limit, stay in memory until its
`eta`, or change its logged name. Outbox messages keep only their task, id, expiry and arguments.
"""

from __future__ import annotations

import json
import logging
from typing import TYPE_CHECKING, Any

from celery import signals
from celery.worker.consumer import Consumer as UpstreamConsumer

from outbox_core.common.ids import is_id
from outbox_core.tasks.task import is_durable
from outbox_core.worker.celery.internals.kombu import forget_decoded_body

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

OURS = "outbox."
BUILT_IN = "celery."
"""The prefix of Celery's built-in tasks, some of which publish or run any task named in their arguments."""

# Errors caused by malformed content. Broker errors must propagate, so that the worker reconnects.
_CONTENT_ERRORS = (AttributeError, LookupError, TypeError, ValueError, ArithmeticError)
_MAX_REPR_CHARS = 200

_logger = logging.getLogger(__name__)


class RefusedMessageError(Exception):
    """A message is malformed. The error message is a single log line."""


class Consumer(UpstreamConsumer):
    """Celery's consumer, treating all message content as untrusted."""

    def create_task_handler(self, *args: Any, **options: Any) -> Callable[[Any], object]:  # noqa: ANN401 - Celery's own
        """Wrap Celery's message handler to reject messages whose content causes an error."""
        handle = super().create_task_handler(*args, **options)

        def guarded(message: Any) -> object:  # noqa: ANN401 - kombu's message
            try:
                reduce_to_essentials(message, self.app.tasks)
                return handle(message)
            except RefusedMessageError as error:
                _logger.warning("a message was refused: %s", error)
                message.reject_log_error(_logger, self.connection_errors)
                signals.task_rejected.send(sender=self, message=message, exc=error)
                return None
            except _CONTENT_ERRORS as error:
                return self.on_invalid_task(None, message, error)

        return guarded


def reduce_to_essentials(message: Any, tasks: Mapping[str, Any]) -> None:  # noqa: ANN401 - kombu's message
    """Strip an outbox message down to its task, id, expiry and keyword arguments.

    Raises RefusedMessageError if these are invalid or the task is unknown. Messages for application tasks are
    unchanged.
    """
    headers = message.headers
    name = headers.get("task") if isinstance(headers, dict) else None
    if not isinstance(name, str):
        raise RefusedMessageError("its headers name no task")
    if name not in tasks or name.startswith(BUILT_IN):
        raise RefusedMessageError(f"there is no task {name!r:.80}")
    if not name.startswith(OURS):
        return
    if is_durable(tasks[name]):
        raise RefusedMessageError(f"{name} runs only as a stored call")
    if not is_id(headers.get("id")):
        raise RefusedMessageError(f"for {name}: its id {headers.get('id')!r:.80} is invalid")
    kwargs = _keyword_arguments(message, name)
    expires = headers.get("expires")
    if not isinstance(expires, str | None):
        raise RefusedMessageError(f"for {name}: its expiry {expires!r:.80} is not a timestamp")
    reprs = {"argsrepr": "()", "kwargsrepr": f"{kwargs!r:.{_MAX_REPR_CHARS}}"}
    message.headers = {"lang": "py", "task": name, "id": headers["id"], "expires": expires, **reprs}
    message.properties = {key: value for key, value in message.properties.items() if key in _TRANSPORT_PROPERTIES}
    message.body = json.dumps([[], kwargs, {}]).encode()
    message.content_type = "application/json"
    message.content_encoding = "utf-8"
    forget_decoded_body(message)


_TRANSPORT_PROPERTIES = ("delivery_tag", "delivery_info", "delivery_mode", "body_encoding")
"""The properties that the transport needs to acknowledge a message. Outbox tasks never reply."""


def _keyword_arguments(message: Any, name: str) -> dict[str, object]:  # noqa: ANN401 - kombu's message
    try:
        body = message.payload
    except Exception as error:  # noqa: BLE001 - decoding does no I/O, so any error comes from the content
        raise RefusedMessageError(f"for {name}: {type(error).__name__}: {str(error)!r:.200}") from None
    match body:
        case [[], dict() as kwargs, _] if all(isinstance(key, str) for key in kwargs):
            return kwargs
        case _:
            raise RefusedMessageError(f"for {name}: expected only keyword arguments")
