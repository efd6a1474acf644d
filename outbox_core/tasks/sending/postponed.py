"""Store, as a built-in task, a write of a running task that the broker or Redis has not taken."""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.system import retry_transient
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.sending.storing import enqueue_tasks

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from outbox_core.engine.model.effect import NewTask


def may_postpone(app: Any) -> bool:
    """Return whether this is a worker of durable tasks. An ordinary task that waits holds a process too."""
    return current_attempt.get() is not None or (app.outbox_installation.in_worker and app.outbox.settings.uses_mongo)


def limited_waits(app: Any) -> AbstractContextManager[None]:
    """Return a context that limits the total wait of an application's durable call, for the broker and MongoDB."""
    limit: AbstractContextManager[None] = app.outbox._limited_waits()  # noqa: SLF001 - it is not for applications
    return limit


def own_queue(app: Any) -> str:
    """Return a queue that this worker consumes."""
    attempt = current_attempt.get()
    default: str = app.conf.task_default_queue
    if attempt is not None:
        return attempt.run.effect.queue.name or default
    consumed = app.amqp.queues.consume_from
    return default if default in consumed else next(iter(consumed), default)


def store_postponed(app: Any, call: NewTask) -> None:
    """Store the call at once, outside any transaction. A durable run waits for MongoDB, as its outcome would."""
    outbox = app.outbox
    patience_s = 0 if current_attempt.get() is None else math.inf
    retry_transient(outbox.runtime.clock, patience_s, partial(enqueue_tasks, outbox.store, outbox.runtime, [call]))
