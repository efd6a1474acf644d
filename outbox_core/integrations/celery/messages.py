"""The ordinary Celery tasks that receive hints and ticks. An invalid message changes nothing.

Unknown keyword arguments are ignored, so that old and new versions can share a broker.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from outbox_core.domain.errors import OutboxError
from outbox_core.domain.queues import is_hinted_queue

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.api import Outbox
    from outbox_core.integrations.celery.events import TaskEvents

_logger = logging.getLogger("outbox.bootstrap")
_TICKS = ("drain_tick", "sweep_tick", "repair_undrained", "consumers_tick", "prune")


def register_tasks(  # noqa: C901 - one function per task
    app: Any, outbox: Outbox, events: TaskEvents, base: type, *, accept_late: bool
) -> dict[str, Any]:
    """Register the tasks without finalizing the app, and return them by name without the `outbox.` prefix.

    With `accept_late`, a hint whose slot has expired asks for a new one. Prefetched behind long tasks, every hint could
    be late.
    """

    def with_slot(work: Callable[..., object], tenant: object, token: object, *queue: str) -> None:
        if work(tenant, token, *queue) is None and token is not None and accept_late:
            work(tenant, None, *queue)

    def drain_tenant(*, tenant: object = None, token: object = None, **_newer: object) -> None:
        with_slot(outbox.drain_tenant, tenant, token)

    def run_turn(*, tenant: object = None, token: object = None, others: object = None, **_newer: object) -> None:
        if token is None:
            outbox.run_shared_turn(_tenants(tenant, others))
        else:
            with_slot(outbox.run_turn, tenant, token)

    def run_slice(*, tenant: object = None, token: object = None, **_newer: object) -> None:
        with_slot(outbox.run_slice, tenant, token)

    def run_tasks(*, tenant: object = None, token: object = None, queue: str = "", **more: object) -> None:
        if not is_hinted_queue(queue):
            _logger.warning("a message for run_tasks was refused: %.80r is not a queue name", queue)
        elif token is None:
            outbox.run_shared_slice(_tenants(tenant, more.get("others")), queue)
        else:
            with_slot(outbox.run_slice, tenant, token, queue)

    def poll_consumer(*, tenant: object = None, consumer: object = None, **_newer: object) -> None:
        outbox.poll_consumer(tenant, consumer)

    def wake_consumers(*, tenant: object = None, **_newer: object) -> None:
        outbox.wake_consumers(tenant)

    def prune_more(*, what: object = None, after: object = None, queued: object = None, **_newer: object) -> None:
        outbox.prune_more(what, after, queued)

    hints = (prune_more, drain_tenant, run_turn, run_slice, run_tasks, poll_consumer, wake_consumers)
    functions = {**{one.__name__: one for one in hints}, **{name: _tick(outbox, name) for name in _TICKS}}
    # A monitor sees the tasks and bots that these run, instead of the hints and ticks themselves.
    options = {"send_events": False, "before_start": lambda task, *_: events.follow_worker(task.request)}
    return {
        name: app.task(name=f"outbox.{name}", base=base, shared=False, throws=(OutboxError,), **options)(function)
        for name, function in functions.items()
    }


def _tick(outbox: Outbox, name: str) -> Callable[..., None]:
    def tick(**_newer: object) -> None:
        getattr(outbox, name)()

    return tick


def _tenants(first: object, others: object) -> list[object]:
    return [first, *(others if isinstance(others, list) else ())]
