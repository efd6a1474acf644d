"""Verify that every drained sequence number has its effects, or a recorded reason for having none."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.audit.effects import EffectAuditor
from outbox_core.audit.log import LogAuditor, Page
from outbox_core.domain.audit_report import MAX_FINDINGS, AuditReport, Fault, Finding, Repair
from outbox_core.domain.effect import DEAD_EVENT
from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.event import Undecodable
from outbox_core.domain.identity import DEAD_EVENT as DEAD_EVENT_PART
from outbox_core.domain.identity import TASKS, join_key, split_key
from outbox_core.ports.drain_progress import Cursor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.ports.effect_outbox import Made
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

    Heed = Callable[[Sequence[Finding], datetime], Mapping[str, Repair]]
    Tell = Callable[[str, int, int], object]

NUMBERS, ROWS = "numbers", "rows"
_PAGE = 1_000
_MOST_ENTRIES = 4_096
"""Maximum journal entries per page. A page with more is shortened."""


def audit_tenant(
    store: TenantStore,
    runtime: Runtime,
    *,
    first_seq: int = 1,
    last_seq: int | None = None,
    heed: Heed | None = None,
    tell: Tell | None = None,
) -> AuditReport:
    """Audit `first_seq` to `last_seq`, between the retained floor and the current cursor. Read-only.

    Concurrent drains, settlements and TTL expiry cause no findings. The log, journal, subscription snapshots, effects
    and runs are checked against each other. This cannot detect a consistent edit to all of them, or an edit to an event
    that matches no subscription either before or after.

    `heed` receives each page's repairable findings and the server time, and returns a result per effect. `tell`
    receives progress: the phase, the count so far and the total (0 if unknown).

    Raises InvalidInputError for an invalid range, InvariantError for an unreadable cursor, and TransientError, which is
    safe to retry.
    """
    if first_seq < 1 or (last_seq is not None and last_seq < first_seq):
        raise InvalidInputError(f"invalid sequence range {first_seq} to {last_seq}; use an ascending range from 1 up")
    # Everything at or below this cursor was durable before the cursor was read.
    cursor = store.progress.look() or Cursor(seq=0, rev=0, now=store.log.head().now)
    return _Audit(store, runtime, cursor, max(first_seq, cursor.floor + 1), last_seq, heed, tell).run()


class _Audit:
    """The state of a running audit."""

    def __init__(
        self,
        store: TenantStore,
        runtime: Runtime,
        cursor: Cursor,
        first_seq: int,
        last_seq: int | None,
        heed: Heed | None,
        tell: Tell | None,
    ) -> None:
        self._store = store
        self._clock = runtime.clock
        self._cursor = cursor
        self._first_seq = first_seq
        self._upto = cursor.seq if last_seq is None else min(last_seq, cursor.seq)
        # Effects above the cursor come from a running or crashed drain. Their events must be in the log too.
        self._last_row = last_seq
        self._repair = heed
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
        self._record(self._counter())
        after = self._first_seq - 1
        while after < self._upto:
            page = self._page(after)
            expected, findings = self._log_auditor.judge(page)
            self._record([*findings, *self._effect_auditor.seek(expected, self._now())])
            after = page.last_seq
            self._progress(NUMBERS, after - self._first_seq + 1, self._upto - self._first_seq + 1)
        self._walk_rows()
        return AuditReport(
            tenant_id=self._store.tenant_id,
            now=self._cursor.now,
            cursor_seq=self._cursor.seq,
            first_seq=self._first_seq,
            last_seq=self._upto,
            numbers=dict(self._log_auditor.numbers),
            rows=dict(self._effect_auditor.rows),
            found=dict(self._found),
            findings=tuple(self._findings),
            repairs=self._repairs,
            mended=self._repaired,
            floor=self._cursor.floor,
        )

    def _now(self) -> datetime:
        """Estimate server time from the time elapsed since the cursor was read."""
        return self._cursor.now + timedelta(seconds=self._clock.monotonic() - self._started)

    def _counter(self) -> Sequence[Finding]:
        # Read the counter after the cursor, since it only grows.
        head = self._store.log.head()
        if head.last_seq >= self._cursor.seq:
            return ()
        text = f"the sequence counter ({head.last_seq}) is below the cursor ({self._cursor.seq})"
        first = head.last_seq + 1
        return (
            Finding(
                fault=Fault.COUNTER_BELOW_CURSOR,
                tenant_id=self._store.tenant_id,
                first_seq=first,
                last_seq=self._cursor.seq,
                text=text,
            ),
        )

    def _page(self, after: int) -> Page:
        """Read the next page of the log with its journal entries."""
        read = self._store.log.read_after(after, _PAGE, bare=True)
        entries = [entry for entry in read if entry.seq <= self._upto]
        last = entries[-1].seq if len(entries) == _PAGE else self._upto
        while True:
            # Include the preceding sequence number to get the first entry's predecessor.
            journal = self._store.progress.journal(max(after - 1, 0), last, _MOST_ENTRIES)
            if len(journal) < _MOST_ENTRIES or last == after + 1:
                break
            last = after + (last - after) // 2
        within = [entry for entry in entries if entry.seq <= last]
        return Page(first_seq=after + 1, last_seq=last, entries=within, journal=journal)

    def _walk_rows(self) -> None:
        """Scan the tenant's effects for any whose event is not in the log."""
        after, seen = "", 0
        while rows := self._store.effects.walk(after, _PAGE):
            self._record([finding for row in rows if _is_task(row) for finding in self._effect_auditor.check_task(row)])
            within = [row for row in rows if not _is_task(row) and (row.seq is None or self._covers(row.seq))]
            self._record(list(self._without_event(within)))
            after, seen = rows[-1].effect_id, seen + len(rows)
            self._progress(ROWS, seen, 0)

    def _covers(self, seq: int) -> bool:
        return self._first_seq <= seq and (self._last_row is None or seq <= self._last_row)

    def _without_event(self, rows: Sequence[Made]) -> Iterator[Finding]:
        event_ids = {row.effect_id: _event_of(row) for row in rows}
        logged = self._store.log.find(set(event_ids.values())) if event_ids else {}
        for row in rows:
            if event_ids[row.effect_id] in logged or (row.kind == DEAD_EVENT and self._is_unreadable(row)):
                continue
            seq = row.seq or 0
            yield Finding(
                fault=Fault.ROW_WITHOUT_EVENT,
                tenant_id=self._store.tenant_id,
                first_seq=seq,
                last_seq=seq,
                text=f"the log has no event {event_ids[row.effect_id]}",
                effect_id=row.effect_id,
                event_id=row.event_id,
            )

    def _is_unreadable(self, row: Made) -> bool:
        """Return whether a dead event's document exists at its sequence number but is undecodable."""
        if row.seq is None:
            return False
        found = self._store.log.read_after(row.seq - 1, 1, bare=True)
        document_id = join_key(*split_key(row.effect_id)[2:])
        return any(
            isinstance(entry, Undecodable) and (entry.seq, entry.document_id) == (row.seq, document_id)
            for entry in found
        )

    def _record(self, findings: Sequence[Finding]) -> None:
        """Count findings, keep the first MAX_FINDINGS, and pass repairable ones to the repair callback."""
        # Pruning may have overtaken the audit. It deletes no effects, so it cannot explain a missing one.
        if any(one.fault is not Fault.ROW_MISSING for one in findings) and (cursor := self._store.progress.look()):
            findings = [
                one
                for one in findings
                if not 0 < one.last_seq <= cursor.floor or one.fault is Fault.COUNTER_BELOW_CURSOR
            ]
        self._found.update(finding.fault.value for finding in findings)
        self._findings += findings[: MAX_FINDINGS - len(self._findings)]
        missing = [finding for finding in findings if finding.owed is not None]
        if missing and self._repair is not None:
            results = self._repair(missing, self._now())
            self._repaired += sum(repair in {Repair.MADE, Repair.THERE} for repair in results.values())
            room = MAX_FINDINGS - len(self._repairs)
            self._repairs |= dict(list(results.items())[:room])


def _is_task(row: Made) -> bool:
    return split_key(row.effect_id)[1] == TASKS


def _event_of(row: Made) -> str:
    """Return the event id in an effect's key. For a dead event, it is the last part of the document id."""
    parts = split_key(row.effect_id)
    return parts[-1] if parts[1] == DEAD_EVENT_PART else join_key(*parts[1:-1])
