"""The Celery tasks for beat's ticks, and for the hints that senders and workers of earlier releases publish.

A worker acknowledges them on receipt and passes them to its dispatcher, so they never wait for a pool process.
An invalid message changes nothing.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from celery import Task

from outbox_core.domain.errors import OutboxError
from outbox_core.domain.identity import is_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.api import Outbox

_logger = logging.getLogger("outbox.bootstrap")

_TICKS = ("drain_tick", "sweep_tick", "repair_undrained", "consumers_tick", "prune")
_HINTS = {
    "drain_tenant": ("tenant", "token"),
    "run_turn": ("tenant", "token"),
    "run_slice": ("tenant", "token"),
    "run_tasks": ("tenant", "token", "queue"),
    "poll_consumer": ("tenant", "consumer"),
    "wake_consumers": ("tenant",),
    "prune_more": ("what", "after", "queued"),
}


class MessageTask(Task):
    """A task that a worker handles in its main process."""

    send_events = False
    throws = (OutboxError,)

    def start_strategy(self, app: Any, consumer: Any, **_options: Any) -> Callable[..., None]:  # noqa: ARG002 - Celery's signature
        """Return the worker's handler of this task's messages."""
        name = self.name.removeprefix("outbox.")

        def handle(message: Any, _body: Any, acknowledge: Callable[..., None], *_: Any) -> None:
            # First, because Celery acknowledges a message that cannot be decoded.
            tenant_id = _tenant(message) if name in {"poll_consumer", "wake_consumers"} else None
            acknowledge(_logger, consumer.connection_errors)
            service = getattr(consumer, "outbox_service", None)
            if service is None:
                return
            service.ticker.receive(name)
            if name == "sweep_tick" and service.dispatcher is not None:
                service.dispatcher.recovery.loop.wake()
            if tenant_id:
                service.wake(tenant_id)

        return handle


def _tenant(message: Any) -> str | None:
    match message.payload:
        case [_, {"tenant": str() as tenant_id}, _] if is_id(tenant_id):
            return tenant_id
        case _:
            return None


def register_tasks(app: Any, outbox: Outbox, base: type[MessageTask]) -> dict[str, Any]:
    """Register the tasks without finalizing the app, and return them by name without the `outbox.` prefix.

    Their functions run only if a program calls them directly.
    """
    parameters = {**dict.fromkeys(_TICKS, ()), **_HINTS}
    return {
        name: app.task(name=f"outbox.{name}", base=base, shared=False)(_function(outbox, name, names))
        for name, names in parameters.items()
    }


def _function(outbox: Outbox, name: str, parameters: tuple[str, ...]) -> Callable[..., None]:
    def call(**arguments: object) -> None:
        method = getattr(outbox, "run_slice" if name == "run_tasks" else name)
        method(*(arguments.get(parameter, "" if parameter == "queue" else None) for parameter in parameters))

    return call
