"""Verify that every drained event has its effects or a recorded reason for having none, and recreate missing ones."""

from __future__ import annotations

import logging
from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.boards.store.boards import MongoCards
from outbox_core.common.ids import DEAD_EVENT as DEAD_EVENT_PART
from outbox_core.common.ids import TASKS, join_key, split_key
from outbox_core.common.scanning import note_scanned
from outbox_core.engine.model.effect import DEAD_EVENT, LAUNCH, NewEffect
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.repeats import RECEIPTS_OF, LaunchName
from outbox_core.engine.model.states import State
from outbox_core.errors import InvalidInputError
from outbox_core.events.model import Event, Undecodable
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.store.model import Cursor
from outbox_core.events.subscriptions import Subscription
from outbox_core.operations.audit.checks import EffectAuditor, LogAuditor, LogRange
from outbox_core.operations.audit.receipts import lost_receipts
from outbox_core.operations.audit.report import MAX_FINDINGS, AuditReport, Fault, Finding, Repair
from outbox_core.operations.replay import with_retries
from outbox_core.subscriptions.backfill import restored_trace
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.store.store import Tenant
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.tasks.store.effects.reading import CreatedEffect

    RepairCallback = Callable[[Sequence[Finding], datetime], Mapping[str, Repair]]
    AuditProgress = Callable[[str, int, int], object]


NUMBERS = "numbers"
ROWS = "rows"
"""The two phases that progress is reported for: sequence numbers, then effects."""

_PAGE = 1_000
_MAX_ENTRIES = 4_096
"""Maximum journal entries per page. A page with more is shortened."""

_log = logging.getLogger("outbox.audit")

_BATCH_SIZE = 100
"""Effects restored per transaction, each with its audit record."""


def audit_tenant(
    store: Tenant,
    runtime: Runtime,
    *,
    first_seq: int = 1,
    last_seq: int | None = None,
    repair: RepairCallback | None = None,
    tell: AuditProgress | None = None,
) -> AuditReport:
    """Audit `first_seq` to `last_seq`, between the retained floor and the current cursor. Read-only.

    Concurrent drains, settlements and TTL expiry cause no findings. The log, journal, subscription snapshots, effects
    and runs are checked against each other. This cannot detect a consistent edit to all of them, or an edit to an event
    that matches no subscription either before or after.

    `repair` receives each page's repairable findings and the server time, and returns a result per effect. `tell`
    receives progress: the phase, the count so far and the total (0 if unknown).

    Raises InvalidInputError for an invalid range, InvariantError for an unreadable cursor, and TransientError, which is
    safe to retry.
    """
    if first_seq < 1 or (last_seq is not None and last_seq < first_seq):
        raise InvalidInputError(f"invalid sequence range {first_seq} to {last_seq}; use an ascending range from 1 up")
    # Everything at or below this cursor was durable before the cursor was read.
    cursor = store.part(MongoDrainProgress).look() or Cursor(seq=0, rev=0, now=store.part(MongoEventLog).head().now)
    return _Audit(store, runtime, cursor, max(first_seq, cursor.floor + 1), last_seq, repair, tell).run()


class _Audit:
    """The state of a running audit."""

    def __init__(
        self,
        store: Tenant,
        runtime: Runtime,
        cursor: Cursor,
        first_seq: int,
        last_seq: int | None,
        repair: RepairCallback | None,
        tell: AuditProgress | None,
    ) -> None:
        self._store = store
        self._clock = runtime.clock
        self._cursor = cursor
        self._first_seq = first_seq
        self._upto = cursor.seq if last_seq is None else min(last_seq, cursor.seq)
        # Effects above the cursor come from a running or crashed drain. Their events must be in the log too.
        self._last_effect_seq = last_seq
        self._repair = repair
        self._progress = tell or (lambda _what, _seen, _all: None)
        self._started = runtime.clock.monotonic()
        self._log_auditor = LogAuditor(store, first_seq)
        self._effect_auditor = EffectAuditor(store, cursor.floor)
        self._found: Counter[str] = Counter()
        self._findings: list[Finding] = []
        self._repairs: dict[str, Repair] = {}
        self._repaired = 0

    def run(self) -> AuditReport:
        """Scan the log, then the effects, and return the report."""
        self._record(list(self._check_counter()))
        after = self._first_seq - 1
        while after < self._upto:
            page = self._page(after)
            expected, findings = self._log_auditor.check(page)
            self._record([*findings, *self._effect_auditor.check(expected, self._now())])
            after = page.last_seq
            self._progress(NUMBERS, after - self._first_seq + 1, self._upto - self._first_seq + 1)
        self._scan_effects()
        return AuditReport(
            tenant_id=self._store.tenant_id,
            now=self._cursor.now,
            cursor_seq=self._cursor.seq,
            first_seq=self._first_seq,
            last_seq=self._upto,
            numbers=dict(self._log_auditor.numbers),
            rows=dict(self._effect_auditor.counts),
            found=dict(self._found),
            findings=tuple(self._findings),
            repairs=self._repairs,
            mended=self._repaired,
            floor=self._cursor.floor,
        )

    def _now(self) -> datetime:
        """Estimate server time from the time elapsed since the cursor was read."""
        return self._cursor.now + timedelta(seconds=self._clock.monotonic() - self._started)

    def _check_counter(self) -> Iterator[Finding]:
        # Read the counter after the cursor, since it only grows.
        head = self._store.part(MongoEventLog).head()
        if head.last_seq < self._cursor.seq:
            yield Finding(
                fault=Fault.COUNTER_BELOW_CURSOR,
                tenant_id=self._store.tenant_id,
                first_seq=head.last_seq + 1,
                last_seq=self._cursor.seq,
                text=f"the sequence counter ({head.last_seq}) is below the cursor ({self._cursor.seq})",
            )

    def _page(self, after: int) -> LogRange:
        """Read the next page of the log with its journal entries."""
        read = self._store.part(MongoEventLog).read_after(after, _PAGE, bare=True)
        entries = [entry for entry in read if entry.seq <= self._upto]
        last = entries[-1].seq if len(entries) == _PAGE else self._upto
        while True:
            # Include the preceding sequence number to get the first entry's predecessor.
            journal = self._store.part(MongoDrainProgress).journal(max(after - 1, 0), last, _MAX_ENTRIES)
            if len(journal) < _MAX_ENTRIES or last == after + 1:
                break
            last = after + (last - after) // 2
        within = [entry for entry in entries if entry.seq <= last]
        note_scanned(len(within), "events")
        return LogRange(first_seq=after + 1, last_seq=last, entries=within, journal=journal)

    def _scan_effects(self) -> None:
        """Scan the tenant's effects for any whose event is not in the log."""
        after = ""
        seen = 0
        while effects := self._store.part(MongoAdministeredEffects).walk(after, _PAGE):
            tasks = filter(_is_task, effects)
            self._record([finding for task in tasks for finding in self._effect_auditor.check_task(task)])
            within = [effect for effect in effects if not _is_task(effect) and self._covers(effect.seq)]
            self._record(list(self._without_event(within)))
            after = effects[-1].effect_id
            seen += len(effects)
            note_scanned(len(effects), "tasks")
            self._progress(ROWS, seen, 0)

    def _covers(self, seq: int | None) -> bool:
        if seq is None:
            return True
        return self._first_seq <= seq and (self._last_effect_seq is None or seq <= self._last_effect_seq)

    def _without_event(self, effects: Sequence[CreatedEffect]) -> Iterator[Finding]:
        event_ids = {effect.effect_id: _event_of(effect) for effect in effects}
        logged = self._store.part(MongoEventLog).find(set(event_ids.values())) if event_ids else {}
        for effect in effects:
            if event_ids[effect.effect_id] in logged or (effect.kind == DEAD_EVENT and self._is_unreadable(effect)):
                continue
            seq = effect.seq or 0
            yield Finding(
                fault=Fault.ROW_WITHOUT_EVENT,
                tenant_id=self._store.tenant_id,
                first_seq=seq,
                last_seq=seq,
                text=f"the log has no event {event_ids[effect.effect_id]}",
                effect_id=effect.effect_id,
                event_id=effect.event_id,
            )

    def _is_unreadable(self, effect: CreatedEffect) -> bool:
        """Return whether a dead event's document exists at its sequence number but is undecodable."""
        if effect.seq is None:
            return False
        found = self._store.part(MongoEventLog).read_after(effect.seq - 1, 1, bare=True)
        document_id = join_key(*split_key(effect.effect_id)[2:])
        return any(
            isinstance(entry, Undecodable) and (entry.seq, entry.document_id) == (effect.seq, document_id)
            for entry in found
        )

    def _record(self, findings: Sequence[Finding]) -> None:
        """Count findings, keep the first MAX_FINDINGS, and pass repairable ones to the repair callback."""
        # Pruning may have overtaken the audit. It deletes no effects, so it cannot explain a missing one.
        may_be_pruned = any(finding.fault is not Fault.ROW_MISSING for finding in findings)
        cursor = self._store.part(MongoDrainProgress).look() if may_be_pruned else None
        if cursor is not None:
            findings = [
                finding
                for finding in findings
                if not 0 < finding.last_seq <= cursor.floor or finding.fault is Fault.COUNTER_BELOW_CURSOR
            ]
        self._found.update(finding.fault.value for finding in findings)
        self._findings += findings[: MAX_FINDINGS - len(self._findings)]
        missing = [finding for finding in findings if finding.owed is not None]
        if missing and self._repair is not None:
            results = self._repair(missing, self._now())
            self._repaired += sum(result in {Repair.MADE, Repair.THERE} for result in results.values())
            room = MAX_FINDINGS - len(self._repairs)
            self._repairs |= dict(list(results.items())[:room])


def _is_task(effect: CreatedEffect) -> bool:
    return split_key(effect.effect_id)[1] == TASKS


def _event_of(effect: CreatedEffect) -> str:
    """Return the event id in an effect's key. For a dead event, it is the last part of the document id."""
    parts = split_key(effect.effect_id)
    return parts[-1] if parts[1] == DEAD_EVENT_PART else join_key(*parts[1:-1])


def repair_tenant(
    store: Tenant,
    runtime: Runtime,
    request: OperatorRequest,
    *,
    first_seq: int = 1,
    last_seq: int | None = None,
    tell: AuditProgress | None = None,
) -> AuditReport:
    """Run `audit_tenant` and recreate missing effects from the subscriptions at drain time, with audit records.

    An effect starts paused if its subscription is paused; other subscription changes are checked when it runs. A launch
    with a finished run record is not repeated. Deleted cards and unreadable events are skipped, and other findings need
    manual repair. Idempotent and safe to run concurrently.

    Raises TransientError if the store is unavailable for GAP_GRACE. Completed repairs remain committed and audited.
    """
    made_due = False

    def repair_page(findings: Sequence[Finding], now: datetime) -> Mapping[str, Repair]:
        nonlocal made_due
        effects, results = _plan(store, [found.owed for found in findings if found.owed is not None])
        for start in range(0, len(effects), _BATCH_SIZE):
            chunk = effects[start : start + _BATCH_SIZE]
            created = _restore(store, runtime, chunk, now, request)
            existing = store.part(MongoAdministeredEffects).rows(
                [effect.effect_id for effect in chunk if effect.effect_id not in created]
            )
            results |= {effect.effect_id: _repair_result(effect.effect_id, created, existing) for effect in chunk}
            made_due |= any(effect.effect_id in created and effect.birth.target is State.PENDING for effect in chunk)
            if created:
                _log.warning("tenant %s: %d missing effects recreated by %s", store.tenant_id, len(created), request.by)
        return results

    report = audit_tenant(store, runtime, first_seq=first_seq, last_seq=last_seq, repair=repair_page, tell=tell)
    if made_due:
        hint_queue(runtime.hints, store.tenant_id)
    return report


def _plan(store: Tenant, missing: Sequence[NewEffect]) -> tuple[list[NewEffect], dict[str, Repair]]:
    """Return the effects to recreate, and the reason for skipping each of the others."""
    events = store.part(MongoEventLog).get({effect.event_id for effect in missing if effect.kind != DEAD_EVENT})
    readable = [event for event in events.values() if isinstance(event, Event)]
    attributes = [event.attributes for event in readable]
    cards = {item.subject for item in attributes if item.concerns_card and not item.tells_of_deletion}
    live_cards = store.part(MongoCards).standing(cards) if cards else frozenset()
    subscriptions = store.part(MongoSubscriptions).get({effect.sub_id for effect in missing if effect.kind == LAUNCH})
    receipts = lost_receipts(store, missing, readable)
    effects: list[NewEffect] = []
    results: dict[str, Repair] = {}
    for effect in missing:
        event = events.get(effect.event_id)
        if effect.kind == DEAD_EVENT:
            effects.append(effect)
        elif not isinstance(event, Event):
            results[effect.effect_id] = Repair.EVENT_GONE
        elif event.attributes.subject in cards - live_cards and not event.attributes.tells_of_deletion:
            results[effect.effect_id] = Repair.CARD_GONE
        elif (receipts_of := receipts.get(effect.effect_id, "")) is None:
            results[effect.effect_id] = Repair.RECEIPTS_UNKNOWN
        else:
            effects.append(_rebuild(store, effect, event, subscriptions.get(effect.sub_id), receipts_of))
    return effects, results


def _repair_result(effect_id: str, created: Container[str], existing: Container[str]) -> Repair:
    if effect_id in created:
        return Repair.MADE
    return Repair.THERE if effect_id in existing else Repair.KEY_TAKEN


def _rebuild(
    store: Tenant, effect: NewEffect, event: Event, subscription: Subscription | str | None, receipts_of: str
) -> NewEffect:
    trace = restored_trace(store, event, LaunchName(effect.sub_id, effect.repeat)) if effect.repeat else effect.trace
    if receipts_of:
        trace = {**trace, RECEIPTS_OF: receipts_of}
    return NewEffect(
        tenant_id=effect.tenant_id,
        seq=effect.seq,
        event_id=effect.event_id,
        kind=effect.kind,
        attributes=event.attributes,
        sub_id=effect.sub_id,
        bot_id=effect.bot_id,
        trace={**event.trace, **trace},
        paused=isinstance(subscription, Subscription) and subscription.paused,
        again=True,
        repeat=effect.repeat,
        not_before=effect.not_before,
    )


def _restore(
    store: Tenant, runtime: Runtime, effects: Sequence[NewEffect], now: datetime, request: OperatorRequest
) -> frozenset[str]:
    """Write effects and audit records in one transaction, retrying after a conflict or a lost response."""

    def restore() -> frozenset[str]:
        with store.transactions.begin() as transaction:
            created = store.part(MongoAdministeredEffects).restore(transaction, effects, now, request)
            transaction.commit()
        return created

    return with_retries(runtime, restore)
