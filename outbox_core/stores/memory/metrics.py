"""Deployment-wide metrics of the in-memory store."""

from __future__ import annotations

from collections import Counter
from datetime import datetime, timedelta
from itertools import groupby, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from outbox_core.effects.dead_letters import LetterKind, kind_of_effect
from outbox_core.effects.flow import limited_bot
from outbox_core.effects.pauses import PauseKind
from outbox_core.effects.states import UNFINISHED, State
from outbox_core.lifecycle.consumers import LetterState, lag
from outbox_core.stores.memory.effects import due_time
from outbox_core.telemetry.metrics import (
    ACTIVITY_TTL,
    ALARM_ACTIVE_FOR,
    FAILURES_PER_MINUTE,
    REST,
    Overview,
    active_alarm_of,
    activity_of,
    first_of,
    is_number,
    latest_ticks,
    longest_of,
    sequence_or_zero,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.stores.memory.database import Document, MemoryDatabase
    from outbox_core.telemetry.metrics import ActiveAlarm, Activity, Failure, Raised

_JOIN = "|"
_OPEN_STATES = (*UNFINISHED, State.FAILED)


class MemoryMetricsStore:
    """Implements ports.metrics.MetricsStore."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        with self._database.lock:
            for (name, label), by in counts.items():
                key = f"{name}{_JOIN}{label}"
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
            return [activity_of(one) for one in self._all("activity") if one["minute"] > since]

    def raised(self, conditions: Iterable[Raised]) -> None:
        with self._database.lock:
            now = self._database.clock.now()
            for one in conditions:
                key = f"{one.alarm}{_JOIN}{one.subject}"
                before = self._database.get("alarms", key) or {"_id": key, "first_at": now, "times": 0}
                told = {"alarm": one.alarm, "subject": one.subject, "text": one.text}
                self._database.put("alarms", {**before, **told, "last_at": now, "times": before["times"] + 1})

    def read(self, top: int) -> Overview:
        with self._database.lock:
            now = self._database.clock.now()
            pauses = [one for one in self._all("pauses") if one.get("lifted_at") is None]
            paused_tenants = {str(one["tenant_id"]) for one in pauses if one["kind"] == PauseKind.TENANT}
            undrained, oldest_undrained = self._undrained(now, paused_tenants)
            consumers = self._consumers()
            lags = first_of(((key, behind) for key, (behind, _) in consumers.items()), top, (REST, REST))
            dead, classes = self._dead()
            due = self._due(now, paused_tenants)
            paused = Counter({"tenant": 0, "subscription": 0, "bot": 0} | Counter(str(one["kind"]) for one in pauses))
            standing = self._standing(now)
            held = [at for _, one in consumers.values() if (at := one.get("paused_at")) is not None]
            paused["consumer"] = len(held)
            return Overview(
                now=now,
                rows=self._rows(top),
                oldest_due=longest_of(due, top),
                due_tenants=len(due),
                due=first_of(self._due_by_queue(now, paused_tenants).items(), top, REST),
                dead=dead,
                dead_by_class=first_of(classes.items(), top, REST),
                undrained=first_of(undrained.items(), top, REST),
                oldest_undrained=longest_of(oldest_undrained, top),
                undrained_tenants=len(undrained),
                ticks_overdue=self._ticks(now),
                paused=dict(paused),
                oldest_pause=max((now - at for at in [*held, *(one["at"] for one in pauses)]), default=timedelta(0)),
                lags={key: behind for key, behind in lags.items() if behind},
                waiting=longest_of(self._waiting(now, consumers), top),
                consumers_stopped=sum(bool(one.get("stopped_for")) for _, one in consumers.values()),
                alarms=dict(Counter(one.alarm for one in standing)),
                conditions=[one for _, some in groupby(standing, attrgetter("alarm")) for one in islice(some, top)],
                counts={_key(one): float(n) for one in self._all("counters") if is_number(n := one["value"])},
            )

    def _rows(self, top: int) -> dict[tuple[str, str], int]:
        counted = Counter((str(row.get("state")), str(row.get("tenant_id"))) for row in self._all("trigger_effects"))
        rows: dict[tuple[str, str], int] = {}
        for state in _OPEN_STATES:
            of_state = [(tenant, count) for (one, tenant), count in counted.items() if one == state]
            rows |= {(state.value, tenant): count for tenant, count in first_of(of_state, top, REST).items()}
        return rows

    def _due(self, now: datetime, paused: set[str]) -> dict[str, timedelta]:
        ages: dict[str, timedelta] = {}
        for row in self._all("trigger_effects"):
            due = due_time(row)
            tenant = str(row.get("tenant_id"))
            if due is not None and due <= now and tenant not in paused:
                ages[tenant] = max(ages.get(tenant, now - due), now - due)
        return ages

    def _due_by_queue(self, now: datetime, paused: set[str]) -> Counter[str]:
        due = (row for row in self._all("trigger_effects") if (at := due_time(row)) and at <= now)
        queues = (row.get("queue") or "" for row in due if row.get("tenant_id") not in paused)
        return Counter(queue for queue in queues if not limited_bot(queue))

    def _dead(self) -> tuple[dict[str, int], Counter[str]]:
        kinds: dict[str, int] = dict.fromkeys((kind.value for kind in LetterKind), 0)
        classes: Counter[str] = Counter()
        for row in self._all("trigger_effects"):
            if row.get("state") == State.FAILED:
                kinds[kind_of_effect(row).value] += 1
                classes[str(row.get("error_class") or "unknown")] += 1
        for letter in self._all("lifecycle_dead_letters"):
            if letter.get("state") != LetterState.RESOLVED:
                kinds[LetterKind.DELIVERY.value] += 1
                classes[str(letter.get("failure_class") or "unknown")] += 1
        return kinds, classes

    def _standing(self, now: datetime) -> list[ActiveAlarm]:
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

    def _consumers(self) -> dict[tuple[str, str], tuple[int, Document]]:
        found = {}
        for row in self._all("lifecycle_consumer_cursors"):
            if row.get("retired_at") is None:
                head = sequence_or_zero(
                    (self._database.get("lifecycle_sequences", row["tenant_id"]) or {}).get("last_sequence")
                )
                key = (str(row["tenant_id"]), str(row["consumer_id"]))
                found[key] = (lag(row.get("last_acked_sequence"), head), row)
        return found

    def _waiting(
        self, now: datetime, consumers: Mapping[tuple[str, str], tuple[int, Mapping[str, Any]]]
    ) -> dict[tuple[str, str], timedelta]:
        ages = {}
        for key, (_, row) in consumers.items():
            after = max(0, row.get("last_acked_sequence") or 0)
            stream = [one for one in self._all("lifecycle_outbox") if one["tenant_id"] == key[0]]
            later = [one for one in stream if one["sequence"] > after]
            if later and row.get("paused_at") is None:
                ages[key] = now - min(later, key=lambda one: int(one["sequence"]))["occurred_at"]
        return ages

    def _all(self, collection: str) -> list[Document]:
        return list(self._database.documents(collection).values())


def _key(counter: Document) -> tuple[str, str]:
    name, _, label = str(counter["_id"]).partition(_JOIN)
    return name, label
