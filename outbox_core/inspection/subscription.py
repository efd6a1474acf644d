"""Explain a subscription's current state and how it matched recently drained events."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.errors import SubscriptionNotFoundError
from outbox_core.domain.event import Event
from outbox_core.domain.explanation import Reason, SubscriptionExplanation, Verdict, judged, names_alone, skip_text
from outbox_core.domain.identity import launch_key
from outbox_core.drain.matching import BY_RULES
from outbox_core.inspection.context import ExplainContext
from outbox_core.inspection.listing import event_id_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.event import LogEntry
    from outbox_core.domain.limits import Limits
    from outbox_core.domain.pause import Pause
    from outbox_core.domain.subscription import Subscription
    from outbox_core.ports.drain_progress import JournalEntry
    from outbox_core.ports.store import TenantStore

GONE = "gone"
_BATCHES_EACH = 10
"""Average batches read per sequence number. An event is drained again if the cursor is rewound."""

_NOT_ASKED = "not asked"
_UNKNOWN = "unknown"


def explain_subscription(
    store: TenantStore, limits: Limits, pauses: Sequence[Pause], sub_id: str, *, limit: int = 100
) -> SubscriptionExplanation:
    """Explain how a subscription matched the last `limit` drained sequence numbers at the time.

    Read-only. Raises SubscriptionNotFoundError if no version of the subscription is stored.
    """
    context = ExplainContext(store, limits, pauses)
    rule = context.rules.get(sub_id)
    if rule is None and not store.subscriptions.versions(sub_id):
        unreadable = store.subscriptions.get([sub_id]).get(sub_id)
        why = f": it cannot be read: {unreadable}" if isinstance(unreadable, str) else ""
        raise SubscriptionNotFoundError(f"tenant {store.tenant_id} has no subscription {sub_id[:100]!r}{why}")
    entries = store.log.read_before(context.cursor.seq + 1, limit, bare=True) if context.head else ()
    entries = [entry for entry in entries if entry.seq > context.cursor.floor]
    journal = store.progress.journal(entries[-1].seq - 1, entries[0].seq, _BATCHES_EACH * limit) if entries else ()
    matched: list[Event] = []
    reasons: dict[str, Reason] = {}
    for entry in entries:
        name, text = _match_result(context, sub_id, entry, journal)
        if not name and isinstance(entry, Event):
            matched.append(entry)
            continue
        before = reasons.get(name)
        event_id = event_id_of(store.tenant_id, entry)
        reasons[name] = (
            Reason(name=name, count=1, text=text, seq=entry.seq, event_id=event_id)
            if before is None
            else Reason(name=name, count=before.count + 1, text=before.text, seq=before.seq, event_id=before.event_id)
        )
    rows = _effect_counts(store, sub_id, matched)
    by_frequency = tuple(sorted(reasons.values(), key=lambda reason: (-reason.count, reason.name)))
    paused = "" if rule is None else context.tenant_paused() or context.paused(sub_id, rule.bot_id)
    return SubscriptionExplanation(
        tenant_id=store.tenant_id,
        sub_id=sub_id,
        verdict=_verdict(rule, paused, len(entries), len(matched), by_frequency, rows, pruned=context.cursor.floor > 0),
        rule=None if rule is None else replace(rule, vars=names_alone(rule.vars)),
        paused=paused,
        first_seq=entries[-1].seq if entries else 0,
        last_seq=entries[0].seq if entries else 0,
        matched=len(matched),
        reasons=by_frequency,
        rows=rows,
    )


def _match_result(
    context: ExplainContext, sub_id: str, entry: LogEntry, journal: Sequence[JournalEntry]
) -> tuple[str, str]:
    """Return a match if the entry matched in any batch, otherwise the result of its latest batch."""
    covering = [item for item in journal if item.first_seq <= entry.seq <= item.last_seq]
    covering.sort(key=lambda item: (item.drained_at is not None, item.drained_at or context.now))
    batches: Sequence[JournalEntry | None] = covering or [None]
    results = [_batch_result(context, sub_id, entry, item) for item in batches]
    return next((item for item in results if not item[0]), results[-1])


def _batch_result(
    context: ExplainContext, sub_id: str, entry: LogEntry, drained: JournalEntry | None
) -> tuple[str, str]:
    """Return the name and description of the reason for a mismatch, or empty strings for a match."""
    skip = "" if drained is None else dict(drained.skips).get(entry.seq, "")
    if not isinstance(entry, Event) or skip not in BY_RULES:
        return skip or _UNKNOWN, skip_text(skip) if skip else "no journal entry covers the event"
    snapshot = None if drained is None else context.rules_of(drained)
    if snapshot is None:
        rule = context.rules.get(sub_id)
        rule = rule if rule is not None and rule.enabled else None
    else:
        rule = snapshot.get(sub_id)
    if rule is None:
        return _NOT_ASKED, "the subscription did not exist or was disabled"
    verdict = judged(rule, entry.attributes, entry.seq, then=True)
    if verdict.verdict is Verdict.MATCHED:
        return "", ""
    return verdict.term or verdict.verdict.value, f"the subscription {verdict.text}"


def _effect_counts(store: TenantStore, sub_id: str, matched: Sequence[Event]) -> Mapping[str, int]:
    keys = [launch_key(store.tenant_id, event.event_id, sub_id) for event in matched]
    found = store.effects.rows(keys)
    counted = Counter(
        f"{row['state']}:{row.get('outcome')}" if row.get("state") == State.DONE else str(row.get("state"))
        for row in found.values()
    )
    if len(found) < len(keys):
        counted[GONE] = len(keys) - len(found)
    return dict(sorted(counted.items()))


def _verdict(
    rule: Subscription | None,
    paused: str,
    scanned: int,
    matched: int,
    reasons: Sequence[Reason],
    rows: Mapping[str, int],
    *,
    pruned: bool,
) -> str:
    if rule is None:
        status = "was removed"
    elif not rule.enabled:
        status = "is disabled"
    else:
        status = f"is enabled, but {paused}" if paused else "is enabled"
    if not scanned:
        return f"{status}; no events have been drained {'since the last pruning' if pruned else 'yet'}"
    text = f"{status}; matched {matched} of the last {scanned} events"
    if rows:
        text += " (" + ", ".join(f"{count} {name}" for name, count in rows.items()) + ")"
    if reasons and not matched:
        text += f"; most common reason: {reasons[0].text}"
    return text
