"""Send Celery's `task_revoked` for the tasks that an operator has cancelled, which no worker will claim."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from celery import signals
from celery.app.task import Context

from outbox_core.common.ids import task_key
from outbox_core.common.system import retry_transient
from outbox_core.engine.store.effects_codec import decode_as_claimed
from outbox_core.engine.workflows.ending import storing_revoked
from outbox_core.errors import TransientError
from outbox_core.tasks.running.claimed import UNKNOWN, ClaimedTask

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.stored import StoredEffect

_LONGEST_RUN_S = 2.0
"""After this time, the remaining tasks get a new call, so that slow receivers reach no time limit together."""


def announce_cancelled(outbox: Any, run: ClaimedTask, task_ids: Sequence[str]) -> None:
    """Send the signal for each of these tasks that is stored.

    Raises TransientError only before the first signal. Celery logs the errors of receivers.
    """
    if not task_ids or not signals.task_revoked.receivers:
        return
    clock = run.runtime.clock
    tenant_id = run.effect.tenant_id
    tasks = list(run.store.effects.stored([task_key(tenant_id, task_id) for task_id in task_ids]).values())
    ends_at = clock.monotonic() + _LONGEST_RUN_S
    for sent, task in enumerate(tasks):
        if sent and clock.monotonic() >= ends_at:
            remaining = [[one.task_id, one.name, None] for one in tasks[sent:]]
            run.follow_ons.append(storing_revoked(run.entropy, tenant_id, run.effect.queue, remaining))
            return
        handler = outbox.tasks.get(task.name) or outbox.tasks.get(UNKNOWN)
        request = retry_transient(clock, math.inf, partial(_request, outbox, run, handler, task))
        signals.task_revoked.send(handler.task, request=request, terminated=False, signum=None, expired=False)


def _request(outbox: Any, run: ClaimedTask, handler: Any, task: StoredEffect) -> Context:
    """Return a task's request. It has only the id if the call was erased or cannot be read."""
    try:
        job = replace(run.job, effect=decode_as_claimed(task))
        return handler.context(ClaimedTask(outbox.store.tenant, run.runtime, job))
    except TransientError:
        raise
    except Exception:  # noqa: BLE001 - decoders of registered types are user code
        return Context(id=task.task_id)
