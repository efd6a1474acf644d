"""Tell whether the workflows that workers have reported as held still are.

An alarm stays active for a while after its last report. A held call can go on at its next try, as after a rollback,
and nothing reports that. So the stored calls decide.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import subjects_of
from outbox_core.common.ids import task_bot_id
from outbox_core.engine.telemetry.meters import Alarm, TargetKind
from outbox_core.engine.workflows.paths import LONGEST_HOLD
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.tasks.store.search import MongoSearch

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.engine.store.store import Store
    from outbox_core.operations.tasks.summary import TaskSummary
    from outbox_core.telemetry.metrics import Overview


def without_ended_holds(overview: Overview, store: Store, top: int) -> Overview:
    """Leave out each alarm about a held call, if no call of that task is held any more. May raise TransientError.

    The overview lists only the first `top` alarms, so they are read again without those that have ended.
    """
    if Alarm.FAILED_CHECK.value not in overview.alarms:
        return overview
    metrics = store.part(MongoMetricsStore)
    is_held = cache(lambda name: _may_have_held(store, name, overview.now))
    holds = metrics.alarm_subjects(Alarm.FAILED_CHECK.value, TargetKind.HELD_TASK)
    alarms, conditions = metrics.alarms(top, [subject for subject in holds if not is_held(subject.partition(":")[2])])
    return replace(overview, alarms=alarms, conditions=conditions)


def changed_workflows(store: Store, summary: TaskSummary) -> list[str]:
    """Return the names in a summary that have held calls. Only the tasks that workers have reported are looked at."""
    names = [one.key for one in summary.by_name if one.suspended]
    failed_checks = store.part(MongoMetricsStore).alarm_subjects(Alarm.FAILED_CHECK.value) if names else set()
    reported = set(map(task_bot_id, subjects_of(Check.WORKFLOW_CHANGED, failed_checks)))
    return [name for name in names if name in reported and _may_have_held(store, name, summary.now)]


def _may_have_held(store: Store, name: str, now: datetime) -> bool:
    # The margin is for a try that ends after `now`, which may have been read a while ago.
    return store.part(MongoSearch).may_have_held(task_bot_id(name), now + 2 * LONGEST_HOLD)
