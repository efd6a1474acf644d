"""Explain a rule: what it is now, and what it made of the last events that were drained."""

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
"""How many batches there may be for each number, on average: a cursor that was set back drains again."""

_NOT_ASKED = "not asked"
_UNKNOWN = "unknown"


def explain_subscription(
    store: TenantStore, limits: Limits, pauses: Sequence[Pause], sub_id: str, *, limit: int = 100
) -> SubscriptionExplanation:
    """Explain a rule by the last `limit` numbers below the cursor, each as its batch was matched then.

    Raises SubscriptionNotFoundError where no such rule was ever kept; changes nothing.
    """
    known = ExplainContext(store, limits, pauses)
    rule = known.rules.get(sub_id)
    if rule is None and not store.subscriptions.versions(sub_id):
        unreadable = store.subscriptions.get([sub_id]).get(sub_id)
        why = f": it cannot be read: {unreadable}" if isinstance(unreadable, str) else ""
        raise SubscriptionNotFoundError(f"tenant {store.tenant_id} has no subscription {sub_id[:100]!r}{why}")
    entries = store.log.read_before(known.cursor.seq + 1, limit, bare=True) if known.head else ()
    journal = store.progress.journal(entries[-1].seq - 1, entries[0].seq, _BATCHES_EACH * limit) if entries else ()
    matched: list[Event] = []
    reasons: dict[str, Reason] = {}
    for entry in entries:
        name, text = _came_of_all(known, sub_id, entry, journal)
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
    rows = _rows(store, sub_id, matched)
    most_first = tuple(sorted(reasons.values(), key=lambda reason: (-reason.count, reason.name)))
    paused = "" if rule is None else known.tenant_paused() or known.paused(sub_id, rule.bot_id)
    return SubscriptionExplanation(
        tenant_id=store.tenant_id,
        sub_id=sub_id,
        verdict=_verdict(rule, paused, len(entries), len(matched), most_first, rows),
        rule=None if rule is None else replace(rule, vars=names_alone(rule.vars)),
        paused=paused,
        first_seq=entries[-1].seq if entries else 0,
        last_seq=entries[0].seq if entries else 0,
        matched=len(matched),
        reasons=most_first,
        rows=rows,
    )


def _came_of_all(
    known: ExplainContext, sub_id: str, entry: LogEntry, journal: Sequence[JournalEntry]
) -> tuple[str, str]:
    """Return what came of one number: that it matched, where it did in any of its batches, else what the last says."""
    covering = [one for one in journal if one.first_seq <= entry.seq <= one.last_seq]
    covering.sort(key=lambda one: (one.drained_at is not None, one.drained_at or known.now))
    batches: Sequence[JournalEntry | None] = covering or [None]
    came = [_came_of(known, sub_id, entry, one) for one in batches]
    return next((one for one in came if not one[0]), came[-1])


def _came_of(known: ExplainContext, sub_id: str, entry: LogEntry, drained: JournalEntry | None) -> tuple[str, str]:
    """Return why the rule did not match one number, by a short name and in words; "" where it did."""
    skip = "" if drained is None else dict(drained.skips).get(entry.seq, "")
    if not isinstance(entry, Event) or skip not in BY_RULES:
        return skip or _UNKNOWN, skip_text(skip) if skip else "no entry of the journal tells of it"
    then = None if drained is None else known.rules_of(drained)
    if then is None:
        rule = known.rules.get(sub_id)
        rule = rule if rule is not None and rule.enabled else None
    else:
        rule = then.get(sub_id)
    if rule is None:
        return _NOT_ASKED, "the rule was not there, or not enabled"
    verdict = judged(rule, entry.attributes, entry.seq, then=True)
    if verdict.verdict is Verdict.MATCHED:
        return "", ""
    return verdict.term or verdict.verdict.value, f"the rule {verdict.text}"


def _rows(store: TenantStore, sub_id: str, matched: Sequence[Event]) -> Mapping[str, int]:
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
    looked: int,
    matched: int,
    reasons: Sequence[Reason],
    rows: Mapping[str, int],
) -> str:
    if rule is None:
        is_now = "is removed"
    elif not rule.enabled:
        is_now = "is disabled"
    else:
        is_now = f"is enabled, but {paused}" if paused else "is enabled"
    if not looked:
        return f"{is_now}; no event was drained yet"
    told = f"{is_now}; matched {matched} of the last {looked} events"
    if rows:
        told += " (" + ", ".join(f"{count} {name}" for name, count in rows.items()) + ")"
    if reasons and not matched:
        told += f"; most often: {reasons[0].text}"
    return told
