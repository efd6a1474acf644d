"""Assemble the deployment's overview from parts, each of which may be unknown."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import lacks_index
from outbox_core.engine.store.workers import only_default_queue
from outbox_core.errors import OutboxError
from outbox_core.operations.demand import wanted_processes
from outbox_core.operations.schedules.reading import schedule_health
from outbox_core.operations.tasks.held import without_ended_holds
from outbox_core.telemetry.metrics import CONSUMER_FIGURES, with_consumers

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.telemetry.metrics import MetricsStore, Overview

_log = logging.getLogger("outbox.metrics")


def with_figure(overview: Overview, name: str, read: Callable[[], Any]) -> Overview:
    """Return the overview with one more field, which is unknown if it cannot be read."""
    if name in overview.unknown:
        return overview
    try:
        return replace(overview, **{name: read()})
    except OutboxError as error:
        if not lacks_index(error):  # The number of pending schema steps reports that.
            _log.warning("the figures of %r are left out, because they cannot be read: %s", name, error)
        return overview.without(name)


def with_postgres_consumers(overview: Overview, metrics: MetricsStore, top: int) -> Overview:
    """Add the consumers' figures. An outage of their database must not hide the figures of tasks."""
    try:
        return with_consumers(overview, metrics.read(top))
    except OutboxError as error:
        _log.warning("the consumers in PostgreSQL are left out, because it cannot be read: %s", error)
        return overview.without(*CONSUMER_FIGURES)


def with_tasks_demand(overview: Overview, store: Store, runtime: Runtime, top: int) -> Overview:
    """Add the health of schedules and the processes that work could use, and label the default queue "".

    The alarms of holds that have ended are left out.
    """
    now = overview.now
    with suppress(OutboxError):  # The alarms are then shown as they were reported.
        overview = without_ended_holds(overview, store, top)
    default_queue = cache(partial(only_default_queue, store.workers))
    overview = with_figure(overview, "due", partial(_labelled, overview.due, default_queue))
    overview = with_figure(overview, "wanted", lambda: dict(wanted_processes(store, runtime, now, default_queue())))
    return with_figure(overview, "schedules", lambda: schedule_health(store, now))


def _labelled(counts: Mapping[str, int], default_queue: Callable[[], str]) -> dict[str, int]:
    labelled: Counter[str] = Counter()
    for queue, count in counts.items():
        labelled[StoredQueue.parse(queue).label(default_queue())] += count
    return dict(labelled)


def with_upkeep_demand(overview: Overview) -> Overview:
    """Add one process to the default queue for each kind of work that waits for a worker, but is not yet an effect."""
    if "wanted" in overview.unknown:  # A small part of it would make an autoscaler stop workers.
        return overview
    wanted = Counter(overview.wanted)
    has_events = bool(overview.oldest_undrained)
    has_sql_calls = bool(overview.relay and overview.relay.rows)
    has_lifecycle_events = len(overview.waiting) > overview.consumers_stopped
    if processes := has_events + has_sql_calls + has_lifecycle_events:
        wanted[""] += processes
    overview = replace(overview, wanted=dict(wanted))
    is_partial = "waiting" in overview.unknown or bool(overview.relay and overview.relay.error)
    return overview.without("wanted") if is_partial else overview
