"""Report the end of stopped tasks to the receivers of `task_revoked`, and to the rest of their canvases."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from celery import signals, states
from celery.app.task import Context
from celery.exceptions import TaskRevokedError

from outbox_core.common.ids import task_key
from outbox_core.common.system import retry_transient
from outbox_core.common.tags import read_tags
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.deadlines import DEADLINE_PASSED
from outbox_core.engine.model.effect import PUBLISH
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES
from outbox_core.engine.run.running import assigned
from outbox_core.engine.store.effects_codec import decode_as_claimed
from outbox_core.engine.workflows.ending import storing_revoked
from outbox_core.errors import OutboxError, TransientError
from outbox_core.tasks.canvas.context import inline_error_links
from outbox_core.tasks.canvas.never_called import store_never_called
from outbox_core.tasks.canvas.plans import listed
from outbox_core.tasks.canvas.signatures import inherit_headers
from outbox_core.tasks.claimed import UNKNOWN, ClaimedTask
from outbox_core.tasks.headers import context_headers
from outbox_core.tasks.threads import acting_for_tags

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Stores
    from outbox_core.tasks.current import CurrentAttempt

_LONGEST_RUN_S = 2.0
"""After this time, the remaining tasks get a new call, so that slow receivers reach no time limit together."""


def reason_for_stop(stores: Stores, job: Job, otherwise: str) -> str:
    """Return the text of a stopped run's TaskRevokedError. The store is read only for a call with a deadline."""
    call = job.effect.call
    if call is None:
        return otherwise
    is_overdue = call.is_overdue
    if not call.revoked and call.deadline_at:
        try:
            stored = stores(job.effect.tenant_id).effects.relatives([job.effect.task_id])
            is_overdue = any(task.is_overdue for task in stored)
        except OutboxError:
            is_overdue = call.deadline_at <= job.now()
    return DEADLINE_PASSED if is_overdue else otherwise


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


def end_followers(attempt: CurrentAttempt, task_id: str) -> None:
    """Store a result for each task that was to follow a stopped one, so that nobody waits for it for ever.

    If only its deadline has stopped the task, its error links are called too, as they are at a time limit.
    """
    app = attempt.task.app
    run = attempt.run
    effect_id = task_key(run.effect.tenant_id, task_id)
    task = run.store.effects.stored([effect_id]).get(effect_id)
    if task is None or task.outcome not in CANCELLED_OUTCOMES:  # It has been retried meanwhile.
        return
    handler = app.outbox.tasks.get(task.name) or app.outbox.tasks.get(UNKNOWN)
    request = _request(app.outbox, run, handler, task)
    later = [*listed(request.chain), *listed(request.callbacks)]
    if task.name == PUBLISH and request.kwargs:
        later = [{"task": request.kwargs["name"], "options": request.kwargs["options"]}]
    error = TaskRevokedError(DEADLINE_PASSED if task.is_overdue else task.outcome)
    store_never_called(attempt, later, error, states.REVOKED)
    if task.is_overdue and request.errbacks:
        headers = context_headers(vars(request))
        inherit_headers(request.errbacks, headers)
        request.chain = None
        request.chord = None
        with (
            assigned(acting_for_tags, read_tags(task.tag_entries)),
            attempt.following(headers),
            inline_error_links(app, request.errbacks, run.effect.task_id, headers),
        ):
            handler.task.backend.mark_as_failure(task_id, error, request=request, store_result=False)


def _request(outbox: Any, run: ClaimedTask, handler: Any, task: StoredEffect) -> Context:
    """Return a task's request. It has only the id if the call was erased or cannot be read."""
    try:
        job = replace(run.job, effect=decode_as_claimed(task))
        return handler.context(ClaimedTask(outbox.store.tenant, run.runtime, job))
    except TransientError:
        raise
    except catchable():  # Decoders of registered types are user code.
        return Context(id=task.task_id)
