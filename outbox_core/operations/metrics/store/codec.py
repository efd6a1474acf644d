"""Decode stored counters, activity and alarms, and summarize what a store has read as an `Overview`."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.payload import is_number
from outbox_core.engine.model.dead_letters import LetterKind
from outbox_core.engine.pauses.scopes import PauseKind
from outbox_core.engine.telemetry.meters import REST, Failure
from outbox_core.observers.consumers import lag, resume_after
from outbox_core.telemetry.metrics import Activity, first_of, longest_of, sequence_or_zero

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.telemetry.metrics import Overview


def activity_of(document: Mapping[str, Any]) -> Activity:
    """Decode a stored minute, omitting what is damaged."""
    listed = document["failures"] if isinstance(document.get("failures"), list) else []
    failures = [Failure(*map(str, one)) for one in listed if isinstance(one, list) and len(one) == len(Failure._fields)]
    done = sequence_or_zero(document.get("done"))
    failed = sequence_or_zero(document.get("failed"))
    return Activity(document["minute"], done, failed, failures)


def counters_of(documents: Iterable[Mapping[str, Any]]) -> dict[tuple[str, str], float]:
    """Decode counters by name and label, omitting those that are not numbers."""
    counters = {}
    for document in documents:
        name, _, label = str(document["_id"]).partition("|")
        if is_number(document.get("value")):
            counters[name, label] = float(document["value"])
    return counters


def age_of(document: Mapping[str, Any], field: str) -> timedelta | None:
    """Return the age of a stored time at the document's `now`: zero if it is in the future, None if it is missing."""
    since = document.get(field)
    if not isinstance(since, datetime):
        return None
    now: datetime = document["now"]
    return max(timedelta(0), now - since)


def paused_tenants(pauses: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the tenants that these pause documents pause."""
    return [str(pause.get("tenant_id")) for pause in pauses if pause.get("kind") == PauseKind.TENANT]


@dataclass(frozen=True, slots=True)
class ConsumerProgress:
    """What the metrics need of a consumer that is not retired. `paused_for` is None unless it is paused."""

    tenant_id: str
    consumer_id: str
    cursor: int
    lag: int
    paused_for: timedelta | None
    stopped: bool

    @property
    def key(self) -> tuple[str, str]:
        """Its labels in per-consumer metrics."""
        return self.tenant_id, self.consumer_id


def progress_of(document: Mapping[str, Any], head: int) -> ConsumerProgress:
    """Decode a consumer document that was read with the server time as `now`."""
    cursor = document.get("last_acked_sequence")
    return ConsumerProgress(
        tenant_id=str(document["tenant_id"]),
        consumer_id=str(document.get("consumer_id")),
        cursor=resume_after(sequence_or_zero(cursor)),
        lag=lag(cursor if isinstance(cursor, int) else None, head),
        paused_for=age_of(document, "paused_at"),
        stopped=bool(document.get("stopped_for")),
    )


class DeadCount(NamedTuple):
    """The number of dead letters of one kind and stored error class."""

    kind: LetterKind
    error_class: object
    letters: int


def summarized(
    overview: Overview,
    top: int,
    *,
    pauses: Sequence[Mapping[str, Any]],
    consumers: Sequence[ConsumerProgress],
    waiting: Mapping[tuple[str, str], timedelta],
    dead: Iterable[DeadCount],
) -> Overview:
    """Add the metrics of pauses, consumers and dead letters. `pauses` are the active documents, each with `now`."""
    by_kind = {kind.value: 0 for kind in LetterKind}
    by_class: Counter[str] = Counter()
    for kind, error_class, letters in dead:
        by_kind[kind.value] += letters
        by_class[str(error_class or "unknown")] += letters
    pause_counts = Counter(str(pause.get("kind")) for pause in pauses)
    pause_ages = [age_of(pause, "at") or timedelta(0) for pause in pauses]
    consumer_pause_ages = [consumer.paused_for for consumer in consumers if consumer.paused_for is not None]
    return replace(
        overview,
        dead=by_kind,
        dead_by_class=first_of(by_class.items(), top, REST),
        paused={"tenant": 0, "subscription": 0, "bot": 0, **pause_counts, "consumer": len(consumer_pause_ages)},
        oldest_pause=max([*pause_ages, *consumer_pause_ages], default=timedelta(0)),
        lags=first_of(((consumer.key, consumer.lag) for consumer in consumers if consumer.lag), top, (REST, REST)),
        waiting=longest_of(waiting, top),
        consumers_stopped=sum(consumer.stopped for consumer in consumers),
    )
