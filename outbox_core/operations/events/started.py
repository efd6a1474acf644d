"""Work out what events have started.

Three records tell that. Effects have the current state, but expire within a week. Run records last longer. The journal
lasts as long as the event, but has only what the drain has matched. The event itself lists its backfills.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, cast

from outbox_core.common.ids import join_key, split_key, task_key
from outbox_core.common.redaction import redact_value
from outbox_core.engine.model.effect import DEAD_EVENT
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.outcomes import ENQUEUED, REMATCHED
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import UnlessIndexIsPending
from outbox_core.operations.events.model import StartedWork, StoredEvent
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.operations.explain.model import skip_text
from outbox_core.subscriptions.matching import MATCHING_SKIPS, POISON, effects_for_event
from outbox_core.subscriptions.past_matches import past_subscriptions
from outbox_core.tasks.states import TaskState, task_state

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from outbox_core.engine.model.effect import NewEffect
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.events.model import Event
    from outbox_core.events.store.model import JournalEntry
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.operations.events.store.model import FoundEvent

UNMATCHED = "no subscription matched"
_WAITING = "waiting for a worker to match it"
_PAUSED = "not matched yet, because its tenant is paused"
_UNKNOWN = "its matches are no longer recorded"
_ENDED = "ended"
_EVENTS_PER_READ = 100
_MAX_NAMED = 5


def describe_events(store: Store, events: Sequence[FoundEvent]) -> list[StoredEvent]:
    """Return the events with their work. Raises TransientError."""
    described: list[StoredEvent] = []
    for start in range(0, len(events), _EVENTS_PER_READ):
        some = events[start : start + _EVENTS_PER_READ]
        described += map(_Records(store, some).describe, some)
    return described


class _Records:
    """The records of some events. They are read in the order in which they are written, after the cursors."""

    def __init__(self, store: Store, events: Sequence[FoundEvent]) -> None:
        keys = [found.key for found in events]
        self._store = store
        self._drains = store.part(MongoEventSearch).drains([found.event for found in events])
        effects = store.part(MongoEventSearch).effects(keys)
        self._runs = store.part(MongoEventSearch).runs(keys)
        self._tasks = self._read_tasks()
        self._now = store.maintenance.now()
        self._subscription_sets: dict[str, Sequence[Subscription] | None] = {}
        self._dead = {join_key(one.tenant_id, one.event_id): one for one in effects if one.kind == DEAD_EVENT}
        work = {key: StartedWork(LaunchName.parse(key).sub_id, run.name, _ENDED) for key, run in self._runs.items()}
        work |= {one.effect_id: self._of_effect(one) for one in effects if one.kind != DEAD_EVENT}
        self._work: dict[str, dict[str, StartedWork]] = defaultdict(dict)
        for effect_id, started in work.items():
            event_key = join_key(*split_key(effect_id)[:2])
            self._work[event_key][effect_id] = self._of_task(effect_id) or started

    def _read_tasks(self) -> dict[str, StoredEffect]:
        """Return the tasks that the launches have called, or their newest copies, and those that replaced them."""
        called = {task_key(split_key(key)[0], run.task_id) for key, run in self._runs.items() if run.task_id}
        tasks = {task.effect_id: task for task in self._store.part(MongoEventSearch).tasks(called)}
        tasks |= self._newest_copies(tasks)
        replacing = self._store.part(MongoEventSearch).tasks(
            [key for task in tasks.values() for key in _replacing_ids(task)]
        )
        return {task.effect_id: task for task in replacing} | tasks

    def _newest_copies(self, tasks: Mapping[str, StoredEffect]) -> dict[str, StoredEffect]:
        """Return the last copy that `outbox tasks again` has made of each call, by the effect id of that call."""
        event_ids = defaultdict(set)
        for launch_id, run in self._runs.items():
            tenant_id, event_id, *_ = split_key(launch_id)
            task = tasks.get(task_key(tenant_id, run.task_id))
            if task is None and run.task_id:  # A copy can be kept for longer than its first call.
                event_ids[tenant_id].add(event_id)
            elif task is not None and task.has_origin and task.state == State.DONE:
                event_ids[tenant_id].add(task.origin_event_id)  # After a merge, this is another event.
        found: list[StoredEffect] = []
        with UnlessIndexIsPending():
            for tenant_id, of_tenant in event_ids.items():
                found += self._store.part(MongoEventSearch).subscribed_tasks(tenant_id, of_tenant)
        copies = [task for task in found if task.first_call.task_id != task.task_id]
        copies.sort(key=lambda copy: copy.created_at or EPOCH)
        return {task_key(copy.tenant_id, copy.first_call.task_id): copy for copy in copies}

    def _of_effect(self, effect: StoredEffect) -> StartedWork:
        name = effect.name or effect.kind
        if effect.outcome == ENQUEUED:  # Only its task can tell more.
            return StartedWork(effect.sub_id, name, _ENDED)
        return StartedWork(effect.sub_id, name, task_state(effect, self._now), effect.effect_id)

    def _of_task(self, launch_id: str) -> StartedWork | None:
        run = self._runs.get(launch_id)
        if run is None:
            return None
        tenant_id = split_key(launch_id)[0]
        sub_id = LaunchName.parse(launch_id).sub_id
        task = self._tasks.get(task_key(tenant_id, run.task_id))
        if task is None or not (task.has_origin or task.name == run.name):  # A bot may also return a task's id.
            return None
        state = task_state(task, self._now)
        if task.is_continued:
            states = {self._tasks[key].state for key in _replacing_ids(task) if key in self._tasks}
            state = TaskState.FAILED if State.FAILED in states else TaskState.SUSPENDED
        return StartedWork(sub_id, run.name, state, task.effect_id)

    def describe(self, found: FoundEvent) -> StoredEvent:
        """Return one of the events."""
        event = found.event
        matches = () if found.damage else self._matches(event)
        work = {one.effect_id: StartedWork(one.sub_id, one.bot_id or one.kind, _ENDED) for one in matches}
        for name in event.backfilled_launches:
            work[name.key(event.tenant_id, event.event_id)] = StartedWork(name.sub_id, name.sub_id, _ENDED)
        work |= self._work[found.key]
        started = tuple(work[effect_id] for effect_id in _in_order(work, event))
        return StoredEvent(
            type=event.attributes.type,
            subject=event.attributes.subject,
            data=cast("Mapping[str, Any]", redact_value(event.data)),
            status=_summary(started) or self._why_nothing(found),
            started=started,
            event_id=event.event_id,
            tenant_id=event.tenant_id,
            seq=event.seq or None,
            source=event.attributes.source,
            action=event.attributes.action,
            recorded_at=event.recorded_at,
            cause=event.cause,
            erased=event.erased,
        )

    def _batches(self, event: Event) -> list[JournalEntry]:
        return [one for one in self._drains[event.tenant_id].entries if one.first_seq <= event.seq <= one.last_seq]

    def _subscriptions(self, event: Event, batch: JournalEntry) -> Sequence[Subscription] | None:
        """A set's name is a digest of its content, so tenants with the same set share one read."""
        if batch.rules is None:
            return None
        if batch.rules not in self._subscription_sets:
            tenant = self._store.tenant(event.tenant_id)
            self._subscription_sets[batch.rules] = past_subscriptions(tenant, batch.rules)
        return self._subscription_sets[batch.rules]

    def _matches(self, event: Event) -> Iterator[NewEffect]:
        """Yield the effects that the event's drain has stored, according to the journal."""
        for batch in self._batches(event):
            if batch.rows and dict(batch.skips).get(event.seq, "") in MATCHING_SKIPS:
                effects, _skip = effects_for_event(event, self._subscriptions(event, batch) or (), batch.boards, {})
                yield from effects

    def _why_nothing(self, found: FoundEvent) -> str:
        event = found.event
        drained = self._drains[event.tenant_id]
        if found.damage:
            return f"it cannot be read: {found.damage}"
        if not 0 < event.seq <= drained.seq:
            return _PAUSED if drained.is_paused else _WAITING
        batches = self._batches(event)
        skip = dict(batches[-1].skips).get(event.seq) if batches else None
        if skip == POISON:
            return _after_failed_drain(self._dead.get(found.key))
        if skip:
            return skip_text(skip)
        is_known = batches and all(self._subscriptions(event, batch) is not None for batch in batches if batch.rows)
        return UNMATCHED if is_known else _UNKNOWN


def _replacing_ids(task: StoredEffect) -> list[str]:
    return [task_key(task.tenant_id, task_id) for task_id in task.replaced_by] if task.is_continued else []


def _after_failed_drain(dead: StoredEffect | None) -> str:
    if dead is None:
        return _UNKNOWN
    if dead.state == State.FAILED:
        return skip_text(POISON)
    return UNMATCHED if dead.outcome == REMATCHED else "no worker could match it, and it was cancelled"


def _in_order(effect_ids: Iterable[str], event: Event) -> list[str]:
    """Sort an event's work by subscription, and each subscription's from the first launch to the latest."""
    positions = {name: position for position, name in enumerate(event.backfilled_launches, 1) if name.repeat}

    def order(effect_id: str) -> tuple[str, int]:
        name = LaunchName.parse(effect_id)
        return name.sub_id, positions.get(name, 0)

    return sorted(effect_ids, key=order)


def _summary(started: Sequence[StartedWork]) -> str:
    """Failed work comes first, so that it is not cut off."""
    ordered = sorted(started, key=lambda work: work.state != TaskState.FAILED)
    text = ", ".join(f"{work.name} ({work.state})" for work in ordered[:_MAX_NAMED])
    more = len(started) - _MAX_NAMED
    return f"{text} and {more:,} more" if more > 0 else text
