"""Audit a tenant's log: prove that every number below the cursor has its rows, or a recorded reason for none."""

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
from outbox_core.domain.identity import join_key, split_key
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
"""Journal entries of one page: where there are more, the page is made shorter."""


def audit_tenant(
    store: TenantStore,
    runtime: Runtime,
    *,
    first_seq: int = 1,
    last_seq: int | None = None,
    heed: Heed | None = None,
    tell: Tell | None = None,
) -> AuditReport:
    """Prove the numbers from `first_seq` to `last_seq`, at most to the cursor as it is now; write nothing.

    The tenant lives on meanwhile: what is drained, settled, or gone by its time to live is no finding. Proven is what
    stands in the log, its journal, the rules that the journal names, the rows and the runs, each against the others;
    what a person changed in all of them alike cannot be told, nor a change to an event that no rule took before and
    after. `heed` is given the findings of each page that a repair could mend, with the server's time, and says what
    became of each row; `tell` is told how far it is: what it walks, how many it has seen and of how many, 0 where that
    is not known. Raises InvalidInputError for a range that is none, InvariantError where the cursor cannot be read, and
    TransientError; it may then be made again.
    """
    if first_seq < 1 or (last_seq is not None and last_seq < first_seq):
        raise InvalidInputError(f"from {first_seq} to {last_seq} is no range of numbers: they begin with 1, and ascend")
    # What stands at or below this cursor was durable before it was read.
    cursor = store.progress.look() or Cursor(seq=0, rev=0, now=store.log.head().now)
    return _Audit(store, runtime, cursor, first_seq, last_seq, heed, tell).made()


class _Audit:
    """One audit as it goes on: the judges, and what was found so far."""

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
        # Rows above the cursor are those of a drain that is under way, or died: their events are in the log as well.
        self._last_row = last_seq
        self._heed = heed
        self._tell = tell or (lambda _what, _seen, _all: None)
        self._began = runtime.clock.monotonic()
        self._judge = LogAuditor(store, first_seq)
        self._seek = EffectAuditor(store)
        self._found: Counter[str] = Counter()
        self._findings: list[Finding] = []
        self._repairs: dict[str, Repair] = {}
        self._mended = 0

    def made(self) -> AuditReport:
        """Walk the numbers, then the rows; return the report."""
        self._note(self._counter())
        after = self._first_seq - 1
        while after < self._upto:
            page = self._page(after)
            expected, findings = self._judge.judge(page)
            self._note([*findings, *self._seek.seek(expected, self._now())])
            after = page.last_seq
            self._tell(NUMBERS, after - self._first_seq + 1, self._upto - self._first_seq + 1)
        self._walk_rows()
        return AuditReport(
            tenant_id=self._store.tenant_id,
            now=self._cursor.now,
            cursor_seq=self._cursor.seq,
            first_seq=self._first_seq,
            last_seq=self._upto,
            numbers=dict(self._judge.numbers),
            rows=dict(self._seek.rows),
            found=dict(self._found),
            findings=tuple(self._findings),
            repairs=self._repairs,
            mended=self._mended,
        )

    def _now(self) -> datetime:
        """Return the server's time, as it has gone on here since the cursor was read."""
        return self._cursor.now + timedelta(seconds=self._clock.monotonic() - self._began)

    def _counter(self) -> Sequence[Finding]:
        # After the cursor: a counter only grows.
        head = self._store.log.head()
        if head.last_seq >= self._cursor.seq:
            return ()
        text = f"the counter stands at {head.last_seq}, below the cursor at {self._cursor.seq}"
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
        """Read about a thousand numbers after this one, and what the journal tells of them."""
        read = self._store.log.read_after(after, _PAGE, bare=True)
        entries = [entry for entry in read if entry.seq <= self._upto]
        last = entries[-1].seq if len(entries) == _PAGE else self._upto
        while True:
            # With the number before: that is where the entry ends that the page's first one follows.
            journal = self._store.progress.journal(max(after - 1, 0), last, _MOST_ENTRIES)
            if len(journal) < _MOST_ENTRIES or last == after + 1:
                break
            last = after + (last - after) // 2
        within = [entry for entry in entries if entry.seq <= last]
        return Page(first_seq=after + 1, last_seq=last, entries=within, journal=journal)

    def _walk_rows(self) -> None:
        """Look at every row of the tenant for those whose event is not in the log."""
        after, seen = "", 0
        while rows := self._store.effects.walk(after, _PAGE):
            within = [row for row in rows if row.seq is None or self._covers(row.seq)]
            self._note(list(self._without_event(within)))
            after, seen = rows[-1].effect_id, seen + len(rows)
            self._tell(ROWS, seen, 0)

    def _covers(self, seq: int) -> bool:
        return self._first_seq <= seq and (self._last_row is None or seq <= self._last_row)

    def _without_event(self, rows: Sequence[Made]) -> Iterator[Finding]:
        named = {row.effect_id: _event_of(row) for row in rows}
        known = self._store.log.find(set(named.values())) if named else {}
        for row in rows:
            if named[row.effect_id] in known or (row.kind == DEAD_EVENT and self._is_unreadable(row)):
                continue
            seq = row.seq or 0
            yield Finding(
                fault=Fault.ROW_WITHOUT_EVENT,
                tenant_id=self._store.tenant_id,
                first_seq=seq,
                last_seq=seq,
                text=f"the log has no event {named[row.effect_id]}",
                effect_id=row.effect_id,
                event_id=row.event_id,
            )

    def _is_unreadable(self, row: Made) -> bool:
        """Say whether a dead event's document stands under its number, and cannot be read."""
        if row.seq is None:
            return False
        found = self._store.log.read_after(row.seq - 1, 1, bare=True)
        document_id = join_key(*split_key(row.effect_id)[2:])
        return any(
            isinstance(one, Undecodable) and (one.seq, one.document_id) == (row.seq, document_id) for one in found
        )

    def _note(self, findings: Sequence[Finding]) -> None:
        """Count findings, keep the first of all, and have those heeded that a repair could mend."""
        self._found.update(finding.fault.value for finding in findings)
        self._findings += findings[: MAX_FINDINGS - len(self._findings)]
        missing = [finding for finding in findings if finding.owed is not None]
        if missing and self._heed is not None:
            became = self._heed(missing, self._now())
            self._mended += sum(repair in {Repair.MADE, Repair.THERE} for repair in became.values())
            room = MAX_FINDINGS - len(self._repairs)
            self._repairs |= dict(list(became.items())[:room])


def _event_of(row: Made) -> str:
    """Return the event that a row's key names; of a dead event, by its document's id as events have it."""
    parts = split_key(row.effect_id)
    return parts[-1] if parts[1] == DEAD_EVENT_PART else join_key(*parts[1:-1])
