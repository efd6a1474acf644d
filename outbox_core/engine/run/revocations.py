"""Apply the revocations that found no task, because its transaction had not committed.

For example, process A calls `send_invoice` in a transaction, and process B revokes the call's id before A commits. B
finds no call, and only the revocation is stored. The call has the flag `in_transaction`, so the worker that claims it
reads its revocations, unless the worker's last poll has shown that nothing was revoked since the call was made.

That poll may be older than the revocation. B must therefore not return until it can mark the call as revoked, or until
the workers' polls have seen the revocation.

Celery's methods also revoke an id for which no call has been made yet. The sender of the later call applies such an
early revocation, with `with_early_revocations` in `tasks/revoking/stopping.py`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.revocations import applies
from outbox_core.engine.pauses.scopes import PAUSE_COPY_AGE

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime

    from outbox_core.common.system import Clock
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.store.effects import MongoEffectStore

_COMMIT_CHECK_S = 0.05


def jobs_to_check(jobs: Sequence[Job], last_revoked_at: datetime | None) -> list[Job]:
    """Return the jobs that may have been revoked before their commit. `last_revoked_at` is None if it is not known."""
    marked = [job for job in jobs if job.effect.call and job.effect.call.in_transaction]
    return [job for job in marked if last_revoked_at is None or job.effect.created_at <= last_revoked_at]


def apply_revocations(effects: MongoEffectStore, jobs: Sequence[Job]) -> None:
    """Mark jobs as revoked if their ids have been revoked since the calls were made."""
    times = effects.revocation_times([job.effect.effect_id for job in jobs])
    for job in jobs:
        effect = job.effect
        if effect.call and applies(times.get(effect.effect_id), effect.created_at):
            job.effect = replace(effect, call=replace(effect.call, revoked=True))


def await_commit_or_polls(effects: MongoEffectStore, clock: Clock, task_ids: Collection[str]) -> None:
    """Wait until no open transaction is storing one of these calls, or until every worker has polled again."""
    deadline = clock.monotonic() + PAUSE_COPY_AGE.total_seconds()
    while effects.is_uncommitted(task_ids) and clock.monotonic() < deadline:
        clock.sleep(_COMMIT_CHECK_S)
