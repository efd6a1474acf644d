"""Replay or discard a tenant's dead letters: in pages, at a pace, each once however many operators do the same."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from outbox_core.dead_letters.queries import list_dead_letters
from outbox_core.dispatch import dispatch_slice
from outbox_core.domain.dead_letter import DeadFilter, LetterKind
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.errors import DefinitiveError, RowsRefusedError
from outbox_core.domain.event import Event, Tombstone, Undecodable
from outbox_core.domain.identity import dead_event_key, join_key
from outbox_core.domain.settling import SettleReport, Settling
from outbox_core.drain.planning import match_event, surroundings
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.domain.dead_letter import DeadLetter, OperatorRequest
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_T = TypeVar("_T")

_log = logging.getLogger("outbox.dead")

TOGETHER = 100
"""Letters of one page, and of one transaction."""

_LONGEST_REST_S = 0.5


class RateLimiter:
    """At most `rate` letters a second over all tenants of one command; what a stall cost is not made up for."""

    def __init__(self, runtime: Runtime, rate: int) -> None:
        self.rate = rate
        self._runtime = runtime
        self._free_at = runtime.clock.monotonic()

    def wait(self, letters: int) -> bool:
        """Wait until so many may be settled; False where the process is to stop."""
        clock = self._runtime.clock
        while not self._runtime.stopping():
            left = self._free_at - clock.monotonic()
            if left <= 0:
                self._free_at = clock.monotonic() + letters / self.rate
                return True
            clock.sleep(min(left, _LONGEST_REST_S))
        return False


def settle_dead_letters(
    store: TenantStore,
    runtime: Runtime,
    settling: Settling,
    said: OperatorRequest,
    letters: DeadFilter | Sequence[DeadLetter],
    *,
    pace: RateLimiter,
    tell: Callable[[SettleReport], object] | None = None,
) -> SettleReport:
    """Settle letters, those that a filter finds or those that are named, at a pace; return what became of them.

    A filter must say `until`: what is parked later is left alone, so that a letter which fails again is not replayed by
    the same command; nor is one that failed again after its page was listed. Each page of rows is one transaction with
    its audit rows; of two operators one has each letter.
    `tell` is called after each page. Stops between pages where the process is to stop; whoever dies on the way leaves
    whole pages, and the same again goes on with what is left. Raises TransientError where the store did not answer for
    GAP_GRACE: what was done by then stands, and is audited.
    """
    turn, report = _Turn(store, runtime, settling, said), SettleReport()
    for page in _pages(store, runtime, letters, min(TOGETHER, pace.rate)):
        if not pace.wait(len(page)):
            return report + SettleReport(ended=False)
        report += turn.settle(page)
        if tell is not None:
            tell(report)
    return report


def _pages(
    store: TenantStore, runtime: Runtime, letters: DeadFilter | Sequence[DeadLetter], size: int
) -> Iterator[Sequence[DeadLetter]]:
    if not isinstance(letters, DeadFilter):
        for start in range(0, len(letters), size):
            yield letters[start : start + size]
        return
    asked, after = letters, None
    while True:
        page = _patiently(runtime, partial(list_dead_letters, store, asked, after=after, limit=size))
        if page.letters:
            yield page.letters
        if page.next is None:
            return
        after = page.next


class _Turn:
    """Settles pages of letters under one operation."""

    def __init__(self, store: TenantStore, runtime: Runtime, settling: Settling, said: OperatorRequest) -> None:
        self._store = store
        self._runtime = runtime
        self._settling = settling
        self._said = said

    def settle(self, page: Sequence[DeadLetter]) -> SettleReport:
        """Settle a page, and have somebody look at what is due now."""
        replays = self._settling is Settling.REPLAY
        rows = [one for one in page if one.kind is LetterKind.EFFECT or (one.kind is LetterKind.EVENT and not replays)]
        report = self._rows(rows)
        due = report.settled if replays else 0
        for one in page:
            if one.kind is LetterKind.EVENT and replays:
                report += self._event(one)
        due += report.rows
        asked = SettleReport()
        for one in page:
            if one.kind is LetterKind.DELIVERY:
                asked += self._delivery(one)
        if due:
            # Whoever died before this has left it to a sweep.
            dispatch_slice(self._store, self._runtime)
        if asked.settled and replays:
            self._runtime.hints.wake(self._store.tenant_id)
        return report + asked

    def _rows(self, letters: Sequence[DeadLetter]) -> SettleReport:
        """Settle failed rows in one transaction; where the store refuses one of them, each in one of its own."""
        if not letters:
            return SettleReport()
        try:
            settled = _patiently(self._runtime, lambda: self._in_one(letters))
        except DefinitiveError as error:
            if len(letters) == 1:
                return _failed(letters[0], error)
            report = SettleReport()
            for letter in letters:
                report += self._rows([letter])
            return report
        ours = sum(letter.letter_id in settled for letter in letters)
        if ours:
            _log.info(
                "tenant %s: %s of %d dead letters by %s", self._store.tenant_id, self._settling, ours, self._said.by
            )
        return SettleReport(settled=ours, taken=len(letters) - ours)

    def _in_one(self, letters: Sequence[DeadLetter]) -> frozenset[str]:
        effects, upto = self._store.effects, max(letter.parked_at for letter in letters)
        settle = effects.replay if self._settling is Settling.REPLAY else effects.discard
        with self._store.transactions.begin() as transaction:
            settled = settle(transaction, [letter.key for letter in letters], self._said, upto=upto)
            transaction.commit()
        return settled

    def _event(self, letter: DeadLetter) -> SettleReport:
        try:
            became = rematch_event(self._store, self._runtime, letter, self._said)
        except DefinitiveError as error:
            return _failed(letter, error)
        if became.why:
            return SettleReport(failed=1, rows=became.rows, failures={letter.letter_id: became.why})
        return SettleReport(settled=int(became.settled), taken=int(not became.settled), rows=became.rows)

    def _delivery(self, letter: DeadLetter) -> SettleReport:
        consumers, said = self._store.consumers, self._said
        settle = consumers.ask_replay if self._settling is Settling.REPLAY else consumers.resolve
        try:
            named = (letter.consumer_id, letter.event_id, said.by, said.why, said.operation)
            settled = _patiently(self._runtime, lambda: settle(*named, upto=letter.parked_at))
        except DefinitiveError as error:
            return _failed(letter, error)
        return SettleReport(settled=int(settled), taken=int(not settled))


def _failed(letter: DeadLetter, error: Exception) -> SettleReport:
    return SettleReport(failed=1, failures={letter.letter_id: " ".join(str(error).split())})


def _patiently(runtime: Runtime, call: Callable[[], _T]) -> _T:
    return retry_transient(runtime.clock, runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds(), call)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rematched:
    """What became of a dead event's letter: `settled`, or somebody else had it, or it stays dead for the reason `why`.

    `rows` were made new.
    """

    settled: bool = False
    rows: int = 0
    why: str = ""


def rematch_event(store: TenantStore, runtime: Runtime, letter: DeadLetter, said: OperatorRequest) -> Rematched:
    """Read a dead event once more, make the rows that it is owed now, then settle its letter, audited (O01).

    It is judged as by a drain: its card must still stand, and a rule owes nothing to an event from before it began.
    Rows that are there already are left as they are, and a launch whose run had finished is not repeated. Where it
    fails again the letter stays as it was; where somebody else settles it just then, rows may have been made. Who dies
    between the two writes leaves a letter that is settled by a repeat.
    Raises TransientError where the store did not answer for GAP_GRACE.
    """
    give_up = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    made: set[str] = set()
    became = retry_transient(runtime.clock, give_up, lambda: _rematch(store, runtime, letter, said, made))
    return replace(became, rows=len(made))


def _rematch(
    store: TenantStore, runtime: Runtime, letter: DeadLetter, said: OperatorRequest, made: set[str]
) -> Rematched:
    """Match it once; `made` has the rows of tries whose end was lost as well."""
    found = store.log.read_after(letter.seq - 1, 1) if letter.seq > 0 else []
    entry = found[0] if found else None
    if store.effects.rows([letter.letter_id]).get(letter.letter_id, {}).get("state") != State.FAILED:
        # By somebody else, or by a first try of this very call.
        return Rematched(settled=_settle(store, letter, said, 0))
    if entry is None or isinstance(entry, Tombstone) or _key_of(store, entry) != letter.letter_id:
        return Rematched(why=f"the log has no such event under the number {letter.seq}")
    if isinstance(entry, Undecodable):
        return Rematched(why=f"it still cannot be read: {entry.error}")
    around = surroundings(store, runtime, [entry])
    verdict = match_event(store, runtime, entry, around, again=True)
    if verdict.failure:
        return Rematched(why=f"it still fails: {verdict.failure}")
    if verdict.rows:
        # Kept first, as by a drain: what a row was made by is then known for as long as the row is.
        store.subscriptions.remember(around.enabled)
        try:
            made |= store.effects.materialize(verdict.rows, store.progress.load().now)
        except RowsRefusedError as error:
            reason = next(iter(error.reasons.values()), str(error))
            made |= error.inserted
            return Rematched(why=f"the store refuses its rows: {reason}")
    settled = _settle(store, letter, said, len(verdict.rows))
    if settled:
        _log.info("tenant %s: event %d is matched again: %d new rows", store.tenant_id, letter.seq, len(made))
    return Rematched(settled=settled)


def _settle(store: TenantStore, letter: DeadLetter, said: OperatorRequest, rows: int) -> bool:
    with store.transactions.begin() as transaction:
        settled = store.effects.rematched(transaction, letter.letter_id, said, rows)
        transaction.commit()
    return settled


def _key_of(store: TenantStore, entry: Event | Undecodable) -> str:
    """Return the id of the letter that an entry would have: a restored database gives numbers again."""
    if isinstance(entry, Event):
        return dead_event_key(store.tenant_id, join_key(store.tenant_id, entry.event_id))
    return dead_event_key(store.tenant_id, entry.document_id)
