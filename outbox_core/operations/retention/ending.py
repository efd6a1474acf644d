"""End the retention of dead letters, of the receipts of `run_once`, and of run records.

Dead letters are discarded when they are older than OUTBOX_DEAD_LETTER_RETENTION, except those of called tasks.

A subscribed task's call or a webhook delivery stores records besides its own document. A repeated drain, a repair and a
backfill must always find that the launch has run. Each of these records shows that, and is stored before the previous
one expires:

1. The launch, until the task's retention has passed.
2. The run record, for a week and while its work is stored. It also leads from the event to the task.
3. An entry in the event.

The record of any other bot holds that bot's result, and is kept for RUN_TTL.
"""

from __future__ import annotations

import math
from collections import defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.dead_letters import LetterKind
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.operations.retention.store.pruning import MongoRunRecords
from outbox_core.tasks.registry import handlers_of
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.retention.store.pruning import StoredRun
    from outbox_core.operations.tasks.api import TaskOperatorMethods
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.wiring import Wiring

_BY = "outbox"
_WHY = "older than OUTBOX_DEAD_LETTER_RETENTION"
_LETTERS_INTERVAL_S = 300.0

_RECEIPTS_PAGE = 1_000
_RECEIPTS_INTERVAL_S = 600.0

REVIEW_INTERVAL = timedelta(minutes=1)
_RUNS_PAGE = 500
_RUNS_PAGE_GAP_S = 0.1
"""After an upgrade, months of records are due at once. Other work must not wait for them."""


def discard_old_letters(outbox: TaskOperatorMethods, keep: timedelta) -> float:
    """Discard them as an operator would, and return the seconds until the next pass. Raises TransientError."""
    uses_mongo = outbox.settings.uses_mongo
    database = outbox.store if uses_mongo else outbox.lifecycle
    until = database.maintenance.now() - keep
    if uses_mongo:
        failed = outbox.find_tasks(kind="bot,projection", state=TaskState.FAILED, until=until)
        failed.change("cancel", by=_BY, why=_WHY)
    outbox.dead_letters(kind=(LetterKind.EVENT, LetterKind.DELIVERY), until=until).discard(by=_BY, why=_WHY)
    return _LETTERS_INTERVAL_S * outbox.runtime.entropy.jitter()


def review_receipts(outbox: Wiring) -> float:
    """Review a page of receipts, and return the seconds until the next. Raises TransientError."""
    receipts = outbox.postgres.receipts(outbox.settings.mongo_db)
    reviewed = receipts.review(outbox.store.part(MongoEventSearch).tasks, outbox.store.maintenance.now, _RECEIPTS_PAGE)
    return 0.0 if reviewed == _RECEIPTS_PAGE else _RECEIPTS_INTERVAL_S * outbox.runtime.entropy.jitter()


def review_runs(store: Store, runtime: Runtime) -> float:
    """Review a page of run records, and return the seconds until the next, if there is one. Raises TransientError.

    Of the workers that have read the same page, only the one that changed most of it continues.
    """
    records = store.part(MongoRunRecords)
    now = store.maintenance.estimated_now()
    runs = records.to_review(_retentions(runtime), now, _RUNS_PAGE)
    if not runs:
        return math.inf
    changed = 0
    ends = {run: run.finished_at + DONE_TTL for run in runs}
    if recent := [run for run in runs if ends[run] > now]:
        records.expire_launches(recent)
    if old := [run for run in runs if ends[run] <= now]:
        for run, work in _stored_work(store, old).items():
            ends[run] = max((_kept_until(effect, now) for effect in work), default=now)
    if postponed := {run: at for run, at in ends.items() if at > now}:
        changed += records.postpone(postponed)
    if ended := [run for run in runs if run not in postponed]:
        records.mark_in_events(ended)
        changed += records.expire(ended)
    continues = len(runs) == _RUNS_PAGE and changed > _RUNS_PAGE / 2
    return _RUNS_PAGE_GAP_S * runtime.entropy.jitter() if continues else math.inf


def _retentions(runtime: Runtime) -> dict[str, timedelta]:
    """Return the retention of this worker's tasks and webhooks, by name. A bot takes the launches of its name."""
    handlers = handlers_of(runtime.tasks)
    of_tasks = {name: handler.keep for name, handler in handlers.items() if not runtime.bots.get(name)}
    webhooks = [name for name in runtime.bots.ids() if (bot := runtime.bots.get(name)) and bot.sends_webhooks]
    return of_tasks | dict.fromkeys(webhooks, DONE_TTL)


def _stored_work(store: Store, runs: Sequence[StoredRun]) -> dict[StoredRun, list[StoredEffect]]:
    """Return each record's launch and task, and the copies that `outbox tasks again` has made of that task."""
    effect_ids = {run: (run.launch_id, task_key(run.tenant_id, run.task_id)) for run in runs}
    found = store.part(MongoEventSearch).tasks({effect_id for pair in effect_ids.values() for effect_id in pair})
    stored = defaultdict(list, {effect.effect_id: [effect] for effect in found})
    event_ids = defaultdict(set)
    for run in runs:
        if run.task_id:
            event_ids[run.tenant_id].add(run.event_id)
    for tenant_id, of_tenant in event_ids.items():
        for task in store.part(MongoEventSearch).subscribed_tasks(tenant_id, of_tenant):
            stored[task_key(tenant_id, task.first_call.task_id)].append(task)
    return {run: stored[launch_id] + stored[call_key] for run, (launch_id, call_key) in effect_ids.items()}


def _kept_until(effect: StoredEffect, now: datetime) -> datetime:
    """Return the earliest time at which an effect can expire."""
    return (effect.done_at or now) + DONE_TTL
