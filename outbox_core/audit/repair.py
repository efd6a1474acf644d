"""Audit a tenant's log, and make the rows again that are missing."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.audit.tenant import audit_tenant
from outbox_core.dispatch import dispatch_slice
from outbox_core.domain.audit_report import Repair
from outbox_core.domain.effect import DEAD_EVENT, LAUNCH, NewEffect
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.event import Event
from outbox_core.domain.subscription import Subscription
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

_TOGETHER = 100
"""Rows of one transaction, each with its audit row."""


def repair_tenant(
    store: TenantStore,
    runtime: Runtime,
    said: OperatorRequest,
    *,
    first_seq: int = 1,
    last_seq: int | None = None,
    tell: Tell | None = None,
) -> AuditReport:
    """Audit as `audit_tenant` does, and make each missing row again as its rules of then owed it, audited (O03).

    A row waits where its rule is paused now; what its rule has become otherwise is asked when it runs. A launch whose
    run had finished is recognised by its run record, and not repeated. Nothing is made for a card that is gone, nor for
    an event that cannot be read; all else that was found is for a person. A repeat finds nothing to do, and of two at
    once one makes each row. Raises TransientError where the store did not answer for GAP_GRACE: what was made by then
    stands, and is audited.
    """
    made_due = False

    def heed(findings: Sequence[Finding], now: datetime) -> Mapping[str, Repair]:
        nonlocal made_due
        rows, became = _planned(store, [found.owed for found in findings if found.owed is not None])
        for start in range(0, len(rows), _TOGETHER):
            chunk = rows[start : start + _TOGETHER]
            made = _restored(store, runtime, chunk, now, said)
            there = store.effects.rows([row.effect_id for row in chunk if row.effect_id not in made])
            became |= {row.effect_id: _became(row.effect_id, made, there) for row in chunk}
            made_due = made_due or any(row.effect_id in made and row.birth.target is State.PENDING for row in chunk)
            if made:
                _log.warning("tenant %s: %d missing rows were made again by %s", store.tenant_id, len(made), said.by)
        return became

    report = audit_tenant(store, runtime, first_seq=first_seq, last_seq=last_seq, heed=heed, tell=tell)
    if made_due:
        # Whoever died before this has left it to a sweep.
        dispatch_slice(store, runtime)
    return report


def _planned(store: TenantStore, owed: Sequence[NewEffect]) -> tuple[list[NewEffect], dict[str, Repair]]:
    """Return the rows as they are to be made now, and what becomes of those that are not."""
    events = store.log.get({row.event_id for row in owed if row.kind != DEAD_EVENT})
    seen = [event.attributes for event in events.values() if isinstance(event, Event)]
    cards = {one.subject for one in seen if one.concerns_card and not one.tells_of_deletion}
    standing = store.cards.standing(cards) if cards else frozenset()
    rules = store.subscriptions.get({row.sub_id for row in owed if row.kind == LAUNCH})
    rows: list[NewEffect] = []
    became: dict[str, Repair] = {}
    for row in owed:
        event = events.get(row.event_id)
        if row.kind == DEAD_EVENT:
            rows.append(row)
        elif not isinstance(event, Event):
            became[row.effect_id] = Repair.EVENT_GONE
        elif event.attributes.subject in cards - standing and not event.attributes.tells_of_deletion:
            became[row.effect_id] = Repair.CARD_GONE
        else:
            rows.append(_again(row, event, rules.get(row.sub_id)))
    return rows, became


def _became(effect_id: str, made: Container[str], there: Container[str]) -> Repair:
    if effect_id in made:
        return Repair.MADE
    return Repair.THERE if effect_id in there else Repair.KEY_TAKEN


def _again(row: NewEffect, event: Event, rule: Subscription | str | None) -> NewEffect:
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
    )


def _restored(
    store: TenantStore, runtime: Runtime, rows: Sequence[NewEffect], now: datetime, said: OperatorRequest
) -> frozenset[str]:
    """Make rows and their audit rows in one transaction, again where its answer was lost or another one met it."""

    def restore() -> frozenset[str]:
        with store.transactions.begin() as transaction:
            made = store.effects.restore(transaction, rows, now, said)
            transaction.commit()
        return made

    return retry_transient(runtime.clock, runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds(), restore)
