"""Audit a tenant's log and recreate missing effects."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.audit.tenant import audit_tenant
from outbox_core.domain.audit_report import Repair
from outbox_core.domain.effect import DEAD_EVENT, LAUNCH, NewEffect
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.event import Event
from outbox_core.domain.subscription import Subscription
from outbox_core.hinting import hint_queue
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence
    from datetime import datetime

    from outbox_core.audit.tenant import Tell
    from outbox_core.domain.audit_report import AuditReport, Finding
    from outbox_core.domain.dead_letter import OperatorRequest
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.audit")

_BATCH_SIZE = 100
"""Effects restored per transaction, each with its audit record."""


def repair_tenant(
    store: TenantStore,
    runtime: Runtime,
    said: OperatorRequest,
    *,
    first_seq: int = 1,
    last_seq: int | None = None,
    tell: Tell | None = None,
) -> AuditReport:
    """Run `audit_tenant` and recreate missing effects from the subscriptions at drain time, with audit records (O03).

    An effect starts paused if its subscription is paused; other subscription changes are checked when it runs. A launch
    with a finished run record is not repeated. Deleted cards and unreadable events are skipped, and other findings need
    manual repair. Idempotent and safe to run concurrently.

    Raises TransientError if the store is unavailable for GAP_GRACE. Completed repairs remain committed and audited.
    """
    made_due = False

    def repair_page(findings: Sequence[Finding], now: datetime) -> Mapping[str, Repair]:
        nonlocal made_due
        rows, results = _plan(store, [found.owed for found in findings if found.owed is not None])
        for start in range(0, len(rows), _BATCH_SIZE):
            chunk = rows[start : start + _BATCH_SIZE]
            created = _restore(store, runtime, chunk, now, said)
            existing = store.effects.rows([row.effect_id for row in chunk if row.effect_id not in created])
            results |= {row.effect_id: _repair_result(row.effect_id, created, existing) for row in chunk}
            made_due = made_due or any(row.effect_id in created and row.birth.target is State.PENDING for row in chunk)
            if created:
                _log.warning("tenant %s: %d missing effects recreated by %s", store.tenant_id, len(created), said.by)
        return results

    report = audit_tenant(store, runtime, first_seq=first_seq, last_seq=last_seq, heed=repair_page, tell=tell)
    if made_due:
        hint_queue(runtime, store.tenant_id)
    return report


def _plan(store: TenantStore, missing: Sequence[NewEffect]) -> tuple[list[NewEffect], dict[str, Repair]]:
    """Return the effects to recreate, and the reason for skipping each of the others."""
    events = store.log.get({row.event_id for row in missing if row.kind != DEAD_EVENT})
    attributes = [event.attributes for event in events.values() if isinstance(event, Event)]
    cards = {item.subject for item in attributes if item.concerns_card and not item.tells_of_deletion}
    live_cards = store.cards.standing(cards) if cards else frozenset()
    rules = store.subscriptions.get({row.sub_id for row in missing if row.kind == LAUNCH})
    rows: list[NewEffect] = []
    results: dict[str, Repair] = {}
    for row in missing:
        event = events.get(row.event_id)
        if row.kind == DEAD_EVENT:
            rows.append(row)
        elif not isinstance(event, Event):
            results[row.effect_id] = Repair.EVENT_GONE
        elif event.attributes.subject in cards - live_cards and not event.attributes.tells_of_deletion:
            results[row.effect_id] = Repair.CARD_GONE
        else:
            rows.append(_rebuild(row, event, rules.get(row.sub_id)))
    return rows, results


def _repair_result(effect_id: str, created: Container[str], existing: Container[str]) -> Repair:
    if effect_id in created:
        return Repair.MADE
    return Repair.THERE if effect_id in existing else Repair.KEY_TAKEN


def _rebuild(row: NewEffect, event: Event, rule: Subscription | str | None) -> NewEffect:
    return NewEffect(
        tenant_id=row.tenant_id,
        seq=row.seq,
        event_id=row.event_id,
        kind=row.kind,
        attributes=event.attributes,
        sub_id=row.sub_id,
        bot_id=row.bot_id,
        trace=event.trace,
        paused=isinstance(rule, Subscription) and rule.paused,
        again=True,
        not_before=row.not_before,
    )


def _restore(
    store: TenantStore, runtime: Runtime, rows: Sequence[NewEffect], now: datetime, request: OperatorRequest
) -> frozenset[str]:
    """Write effects and audit records in one transaction, retrying after a conflict or a lost response."""

    def restore() -> frozenset[str]:
        with store.transactions.begin() as transaction:
            created = store.effects.restore(transaction, rows, now, request)
            transaction.commit()
        return created

    return retry_transient(runtime.clock, runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds(), restore)
