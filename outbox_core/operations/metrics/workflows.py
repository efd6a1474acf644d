"""What the stored workflows wait for, which are held, and which have unread signals, with bounded labels."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING, TypeVar

from outbox_core.common.redaction import without_values
from outbox_core.engine.telemetry.labels import without_ids
from outbox_core.engine.telemetry.meters import REST
from outbox_core.engine.telemetry.task_runs import MAX_SERIES, By, WorkflowMetrics
from outbox_core.operations.metrics.store.workflows import MongoWorkflowCounts
from outbox_core.operations.tasks.lookup import rows_by_id, with_undone_secrets
from outbox_core.operations.tasks.summary import EXPORT_BUDGET
from outbox_core.tasks.display import hidden_in_message

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.engine.store.store import Store
    from outbox_core.engine.telemetry.task_runs import TaskMetrics

_K = TypeVar("_K")

MAX_STEP_LABELS = 20
"""How many steps of one task and kind get their own label. Ids that are only letters are not recognized as such."""

BACKLOG = 10_000
"""A task with more calls than this is read by itself, so that it cannot use up the budget of the others."""


def workflow_metrics(store: Store, tasks: TaskMetrics, now: datetime) -> WorkflowMetrics:
    """Read the figures as of the server time `now`."""
    counts = store.part(MongoWorkflowCounts)
    sizes = {series.key: sum(states.values()) for series, states in tasks.stored.items() if series.by is By.NAME}
    # The counts have shared one budget among the names. The margin is for the calls that were made since.
    backlogs = {name: size + BACKLOG for name, size in sizes.items() if size > BACKLOG}
    windows = counts.calls(backlogs, MAX_STEP_LABELS + 1, EXPORT_BUDGET)
    names = sorted({one.name for one in windows if one.waits or one.held or one.unread})
    labels = {name: name for name in names[:MAX_SERIES]}
    waits: dict[tuple[str, str, str], timedelta] = {}
    held: Counter[str] = Counter()
    unread: Counter[tuple[str, str]] = Counter()
    ages: dict[tuple[str, str], timedelta] = {}
    for one in windows:
        name = labels.get(one.name, REST)
        held[name] += one.held
        calls = (
            with_undone_secrets(store, rows_by_id(store, [effect_id for *_, effect_id in one.waits]))
            if one.name in labels
            else ()
        )
        secrets = {call.effect_id: hidden_in_message(call.message) for call in calls}
        for position, (target, since, effect_id) in enumerate(one.waits):
            kind, _, step = target.partition(":")
            has_label = position < MAX_STEP_LABELS and effect_id in secrets
            label = without_ids(without_values(step, secrets[effect_id])) if has_label else REST
            _keep_longest(waits, (name, kind, label), now - since)
    for place, found in (("window", windows), ("line", counts.lines(EXPORT_BUDGET))):
        for one in found:
            key = (one.name if place == "line" else labels.get(one.name, REST), place)
            unread[key] += one.unread
            if one.sent_at:
                _keep_longest(ages, key, now - one.sent_at)
    return WorkflowMetrics(waits=waits, held=+held, unread=+unread, unread_ages=ages)


def _keep_longest(ages: dict[_K, timedelta], key: _K, age: timedelta) -> None:
    ages[key] = max(age, ages.get(key, timedelta(0)))
