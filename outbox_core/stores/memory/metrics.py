"""Deployment-wide metrics of the in-memory store."""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from dataclasses import asdict
from datetime import datetime, timedelta
from itertools import groupby, islice
from operator import attrgetter
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.common.payload import stored_text
from outbox_core.effects.dead_letters import LetterKind, kind_of_effect
from outbox_core.effects.flow import broker_queue, limited_bot
from outbox_core.effects.model import TASK
from outbox_core.effects.states import UNFINISHED, State
from outbox_core.lifecycle.consumers import LetterState
from outbox_core.stores.codec.lifecycle import CURSORS, LETTERS, SEQUENCES
from outbox_core.stores.codec.metrics import (
    DeadCount,
    active_alarm_of,
    activity_of,
    alarm_key,
    counters_of,
    paused_tenants,
    progress_of,
    summarized,
)
from outbox_core.stores.codec.pauses import PAUSES
from outbox_core.stores.codec.task_runs import TOTALS, Period, activity_increments, total_increments, totals_of
from outbox_core.stores.memory.effects import due_time
from outbox_core.stores.memory.lifecycle.stream import MemoryLifecycleStream
from outbox_core.tasks.states import task_state
from outbox_core.telemetry.meters import FAILURES_PER_MINUTE, REST
from outbox_core.telemetry.metrics import (
    ACTIVITY_TTL,
    ALARM_ACTIVE_FOR,
    Overview,
    first_of,
    latest_ticks,
    longest_of,
    sequence_or_zero,
)
from outbox_core.telemetry.task_runs import TaskCount, TaskCounts

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from outbox_core.stores.codec.metrics import ConsumerProgress
    from outbox_core.stores.codec.task_runs import Increment
    from outbox_core.stores.memory.database import Document, MemoryDatabase
    from outbox_core.telemetry.meters import Failure, Raised
    from outbox_core.telemetry.metrics import ActiveAlarm, Activity
    from outbox_core.telemetry.task_runs import RecentRuns, Runs, Series

_OPEN_STATES = (*UNFINISHED, State.FAILED)


class MemoryMetricsStore:
    """Implements `MetricsStore`."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        with self._database.lock:
            for (name, label), by in counts.items():
                key = join_key(name, label)
                before = self._database.get("counters", key) or {"_id": key, "value": 0}
                self._database.put("counters", {**before, "value": before["value"] + by})

    def add_activity(self, done: int, failed: int, failures: Sequence[Failure]) -> None:
        with self._database.lock:
            minute = self._database.clock.now().replace(second=0, microsecond=0)
            before = activity_of(self._database.get("activity", minute.isoformat()) or {"minute": minute})
            kept = [list(one) for one in (*before.failures, *failures)][-FAILURES_PER_MINUTE:]
            counts = {"done": before.done + done, "failed": before.failed + failed}
            self._database.put("activity", {"_id": minute.isoformat(), "minute": minute, **counts, "failures": kept})

    def activity(self) -> Sequence[Activity]:
        with self._database.lock:
            since = self._database.clock.now() - ACTIVITY_TTL
            return [activity_of(one) for one in self._all("activity") if one.get("minute", since) > since]

    def add_runs(self, runs: Mapping[Series, Runs]) -> None:
        with self._database.lock:
            now = self._database.clock.now()
            for increment in total_increments(now, runs):
                self._increment("counters", increment)
            for increment in activity_increments(now.replace(second=0, microsecond=0), runs):
                self._increment("activity", increment)

    def _increment(self, collection: str, increment: Increment) -> None:
        stored = self._database.get(collection, increment.document_id)
        document: Document = deepcopy(stored) if stored else {"_id": increment.document_id, **increment.initial}
        for path, amount in increment.amounts.items():
            *parents, name = path.split(".")
            target = document
            for parent in parents:
                target = target.setdefault(parent, {})
            target[name] = target.get(name, 0) + amount
        self._database.put(collection, document)

    def recent_runs(self, now: datetime, minutes: int) -> Mapping[Series, RecentRuns]:
        period = Period(now, minutes)
        with self._database.lock:
            return period.decode(one for key in period.document_ids if (one := self._database.get("activity", key)))

    def total_runs(self) -> Mapping[Series, Runs]:
        with self._database.lock:
            totals = [one for one in self._all("counters") if str(one["_id"]).startswith(TOTALS)]
            return totals_of(sorted(totals, key=lambda one: (one["since"], one["_id"])))

    def task_counts(self, tenant_id: str | None, budget: int) -> TaskCounts:  # noqa: ARG002 - always exact
        with self._database.lock:
            now = self._database.clock.now()
            counts = Counter(
                (stored_text(one, "bot_id"), stored_text(one, "queue"), task_state(one, now).value)
                for one in self._all("trigger_effects")
                if one.get("kind") == TASK and one.get("state") in _OPEN_STATES
                if tenant_id in (None, one.get("tenant_id"))
            )
        return TaskCounts(now, [TaskCount(*key, tasks) for key, tasks in counts.items()])

    def raised(self, conditions: Iterable[Raised]) -> None:
        with self._database.lock:
            now = self._database.clock.now()
            for one in conditions:
                key = alarm_key(one)
                before = self._database.get("alarms", key) or {"_id": key, "first_at": now, "times": 0}
                self._database.put("alarms", {**before, **asdict(one), "last_at": now, "times": before["times"] + 1})

    def read(self, top: int) -> Overview:
        with self._database.lock:
            now = self._database.clock.now()
            pauses = [{**one, "now": now} for one in self._all(PAUSES) if one.get("lifted_at") is None]
            paused = set(paused_tenants(pauses))
            undrained, oldest_undrained = self._undrained(now, paused)
            due = self._due(now, paused)
            alarms = self._alarms(now)
            overview = Overview(
                now=now,
                rows=self._effect_counts(top),
                oldest_due=longest_of(due, top),
                due_tenants=len(due),
                due=first_of(self._due_by_queue(now, paused).items(), top, REST),
                undrained=first_of(undrained.items(), top, REST),
                oldest_undrained=longest_of(oldest_undrained, top),
                undrained_tenants=len(undrained),
                ticks_overdue=self._ticks(now),
                alarms=dict(Counter(one.alarm for one in alarms)),
                conditions=[one for _, group in groupby(alarms, attrgetter("alarm")) for one in islice(group, top)],
                counts=counters_of(self._all("counters")),
            )
            consumers = self._consumers(now)
            waiting = self._waiting(now, consumers)
            return summarized(overview, top, pauses=pauses, consumers=consumers, waiting=waiting, dead=self._dead())

    def _effect_counts(self, top: int) -> dict[tuple[str, str], int]:
        effects = self._all("trigger_effects")
        counts: dict[tuple[str, str], int] = {}
        for state in _OPEN_STATES:
            by_tenant = Counter(str(effect.get("tenant_id")) for effect in effects if effect.get("state") == state)
            counts |= {(state.value, tenant): count for tenant, count in first_of(by_tenant.items(), top, REST).items()}
        return counts

    def _dead(self) -> Iterator[DeadCount]:
        for effect in self._all("trigger_effects"):
            if effect.get("state") == State.FAILED:
                yield DeadCount(kind_of_effect(effect), effect.get("error_class"), 1)
        for letter in self._all(LETTERS):
            if letter.get("state") != LetterState.RESOLVED:
                yield DeadCount(LetterKind.DELIVERY, letter.get("failure_class"), 1)

    def _due(self, now: datetime, paused: set[str]) -> dict[str, timedelta]:
        ages: dict[str, timedelta] = {}
        for effect in self._all("trigger_effects"):
            due = due_time(effect)
            tenant = str(effect.get("tenant_id"))
            if due is not None and due <= now and tenant not in paused:
                ages[tenant] = max(ages.get(tenant, now - due), now - due)
        return ages

    def _due_by_queue(self, now: datetime, paused: set[str]) -> Counter[str]:
        due = (effect for effect in self._all("trigger_effects") if (at := due_time(effect)) and at <= now)
        queues = (effect.get("queue") or "" for effect in due if effect.get("tenant_id") not in paused)
        return Counter(broker_queue(queue) for queue in queues if not limited_bot(queue))

    def _alarms(self, now: datetime) -> list[ActiveAlarm]:
        """Return the active conditions by alarm, oldest first."""
        stored = [one for one in self._all("alarms") if one["last_at"] > now - ALARM_ACTIVE_FOR]
        stored.sort(key=lambda one: (one["alarm"], one["first_at"], one["_id"]))
        return [active_alarm_of(one["alarm"], {**one, "since": one["first_at"]}) for one in stored]

    def _ticks(self, now: datetime) -> dict[str, timedelta]:
        stored = [(str(one["_id"]), one.get("next_at")) for one in self._all("ticks")]
        return latest_ticks((name, max(timedelta(0), now - at)) for name, at in stored if isinstance(at, datetime))

    def _undrained(self, now: datetime, paused: set[str]) -> tuple[dict[str, int], dict[str, timedelta]]:
        behind: dict[str, int] = {}
        ages: dict[str, timedelta] = {}
        for counter in self._all("event_sequences"):
            tenant = str(counter["_id"])
            reached = sequence_or_zero((self._database.get("trigger_cursors", tenant) or {}).get("seq"))
            head = sequence_or_zero(counter.get("last_seq"))
            if counter.get("undrained") is True and head > reached:
                behind[tenant] = head - reached
                waiting = [e for e in self._all("board_events") if e["tenant_id"] == tenant and e["seq"] > reached]
                first = min(waiting, key=lambda event: int(event["seq"]), default={})
                if isinstance(since := first.get("recorded_at"), datetime) and tenant not in paused:
                    ages[tenant] = max(timedelta(0), now - since)
        return behind, ages

    def _consumers(self, now: datetime) -> list[ConsumerProgress]:
        heads = {counter["_id"]: sequence_or_zero(counter.get("last_sequence")) for counter in self._all(SEQUENCES)}
        active = [document for document in self._all(CURSORS) if document.get("retired_at") is None]
        return [progress_of({**document, "now": now}, heads.get(document["tenant_id"], 0)) for document in active]

    def _waiting(self, now: datetime, consumers: Iterable[ConsumerProgress]) -> dict[tuple[str, str], timedelta]:
        ages = {}
        for consumer in consumers:
            later = MemoryLifecycleStream(self._database, consumer.tenant_id).documents_after(consumer.cursor)
            if later and consumer.paused_for is None:
                ages[consumer.key] = now - later[0]["occurred_at"]
        return ages

    def _all(self, collection: str) -> list[Document]:
        return list(self._database.documents(collection).values())
