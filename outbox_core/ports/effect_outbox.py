"""The rows of one tenant: materialize, claim, settle; the only port that handles a claim_id."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.domain.dead_letter import DeadFilter, LetterGroup, OperatorRequest, Place
    from outbox_core.domain.effect import Claim, NewEffect, Settlement
    from outbox_core.domain.event import Attributes
    from outbox_core.ports.transactions import Transaction


@dataclass(frozen=True, slots=True)
class Settled:
    """What a settle came to: the ids it wrote, and those whose claim was lost (fenced out, left alone)."""

    owned: frozenset[str]
    fenced_out: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Made:
    """What a row was made as, and nothing of what became of it; what cannot be read of it is None, or ""."""

    effect_id: str
    seq: int | None
    event_id: str
    kind: str
    sub_id: str
    attributes: Attributes | None


LOOKED_AT = 1_000
"""How many rows a page looks at, at most, for those of one subscription."""


@dataclass(frozen=True, slots=True)
class RowPage:
    """Rows as they are stored, and from where the next page goes on, "" after the last; `looked` at so many rows."""

    rows: Sequence[Mapping[str, Any]]
    next_after: str
    looked: int


class EffectOutbox(Protocol):
    """One consistency boundary: rows and run records. Every call may raise TransientError.

    Times are the server's. Every write over known ids filters on row, tenant, claim_id and state (E26).
    """

    def check(self, effect: NewEffect) -> None:
        """Raise UnstorableRowError where the row could not be written: not encodable, or over its bound. No I/O."""
        ...

    def materialize(self, effects: Sequence[NewEffect], now: datetime) -> frozenset[str]:
        """Insert the rows, durably on a majority, stamped with `now`; return the ids that are new.

        An id that exists is left exactly as it is, claimed and done ones included. Returns only if every row is
        durable; raises RowsRefusedError where the store refused some for good, TransientError for anything else, a
        write-concern error included. A repeat is harmless. Source: docs/decisions/0001.
        """
        ...

    def claim_due(self, limit: int, *, worker: str, lease: timedelta, crowded: bool = False) -> Claim:
        """Take up to `limit` due rows in due order under a fresh claim_id.

        Pending and lease-over rows stand in one order. Where the oldest is lease-over or runs alone it is taken by
        itself, else the batch is filled from the others. `crowded` says that others claim from the same line, so that
        this claim does not fight them for each row: where four times `limit` are due it takes the oldest eighth of a
        batch and a sample of the rest; `Claim.lost` tells of such a fight. A row that does not decode parks and does
        not stop the rest; where nothing is due one that never could be is looked for and parked (`Claim.parked` counts
        both).
        A claim whose answer was lost is found again before this returns (E43).
        """
        ...

    def renew(self, claim: Claim, effect_ids: Iterable[str], lease: timedelta) -> int:
        """Let the lease of these rows end `lease` from now, where the claim still holds them; return how many.

        Never shortens a lease.
        """
        ...

    def release(self, claim: Claim, effect_ids: Iterable[str]) -> int:
        """Give rows back unrun, at their old place in line, attempts kept; return how many the claim still held."""
        ...

    def finished_runs(self, effect_ids: Iterable[str]) -> frozenset[str]:
        """Return those whose run record says that the bot finished without error."""
        ...

    def settle(self, claim: Claim, settlements: Mapping[str, Settlement]) -> Settled:
        """Write run records, then rows.

        A repeat after a lost answer counts a row that stands in its settlement's target state under this claim as
        owned. A run record is written only over one of an older or the same claim.
        """
        ...

    def mark_consumed(self, transaction: Transaction, claim: Claim, effect_id: str) -> None:
        """Note down, inside the transaction that consumes its labels, that they were consumed for this row (E36).

        Raises ClaimLostError where the claim does not hold the row any more; the transaction must then be left.
        """
        ...

    def settle_in(self, transaction: Transaction, claim: Claim, effect_id: str, settlement: Settlement) -> None:
        """Write one row's run record and settlement inside a transaction.

        Raises ClaimLostError where the claim does not hold the row any more; the transaction must then be left.
        """
        ...

    def is_due(self) -> bool:
        """Say whether a live row is due now, by the server's time."""
        ...

    def next_due(self) -> datetime | None:
        """Return when the next live row is due, None where there is none."""
        ...

    def get(self, effect_id: str) -> Mapping[str, Any]:
        """Return the stored row with its run under `run`; raise EffectNotFoundError where there is none."""
        ...

    def list(
        self, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        """Return stored rows in the order of their ids, from above `after`."""
        ...

    def page(self, state: str, *, sub_id: str | None = None, after: str = "", limit: int = 100) -> RowPage:
        """Return rows of one state in that state's own order, as they are stored.

        Live ones by due time, the longest due first; paused ones by rule, then as live ones; failed ones by the time
        at which they were parked, done ones by that at which they were done, the newest first. Of one time, the first
        born comes first, or last where the newest do. A row without such a time is left out.

        `after` is a `next_after`; InvalidInputError for any other text. With a `sub_id` a page may hold fewer than
        `limit`, or none, and have a next: no page looks at more than LOOKED_AT rows.
        """
        ...

    def rows(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """Return those rows that are there, as they are stored, by their ids."""
        ...

    def runs(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """Return those run records that are there, as they are stored, by their ids; a row may have left before it."""
        ...

    def counts(self) -> Mapping[str, int]:
        """Return how many rows are in each state, done ones by outcome as `done:<outcome>`, all of one moment.

        Counted by index keys: no row is read. A row in no state of the state machine is not counted.
        """
        ...

    def dead(self, asked: DeadFilter, *, after: Place | None = None, limit: int = 100) -> Sequence[Mapping[str, Any]]:
        """Return failed rows, as they are stored, by the time at which they were parked and their keys.

        From above `after`; a row's `updated_at` is when it was parked, and one without such a time is left out. Keys
        come in the store's own order: one that is no text, which only a damaged row has, stops no page. Other kinds
        than the rows' match nothing. No other row is read.
        """
        ...

    def dead_counts(self, asked: DeadFilter) -> Mapping[LetterGroup, int]:
        """Return how many rows `dead` has in all, by kind, bot and error class; counted by index keys alone."""
        ...

    def replay(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        said: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        """Make failed rows due again with a fresh budget, each audited in the same transaction (O01).

        Returns the ids of those that this operation replayed, in a first try of this very call included: of two
        operators one has each, and one that failed again is not replayed twice by one operation. One that was parked
        after `upto` is left alone: it failed anew after it was listed. So is a dead event: see `rematched`. Keys are
        those of `dead`; of one that is no text the id is its representation. Raises ContentionError where another one
        settles a row meanwhile; the transaction is then undone, and must run again.
        """
        ...

    def discard(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        said: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        """Settle failed rows, dead events too, as discarded; otherwise as `replay`."""
        ...

    def rematched(self, transaction: Transaction, effect_id: str, said: OperatorRequest, rows: int) -> bool:
        """Settle a dead event whose `rows` are materialized now, audited; False where it is no dead event any more.

        True where a first try of this operation did so. Raises as `replay`.
        """
        ...

    def lay_down(self, sub_ids: Collection[str], limit: int) -> int:
        """Pause what these subscriptions owe among the first `limit` rows that are due; return how many.

        For rules that are paused: claimed batch by batch, their rows would stand in the way of all behind them. What
        is claimed is left to whoever has it.
        """
        ...

    def resume(self, sub_id: str, limit: int, but: Collection[str] = ()) -> int:
        """Make up to `limit` paused rows of a subscription pending, the longest due first; return how many.

        Those that name one of the bots `but` stay. The others keep their place in line. 0 says that none is left,
        whoever else resumes them at the same time.
        """
        ...

    def history_of(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[Mapping[str, Any]]:
        """Return every row under the keys of these events as it is stored, by key.

        The dead events among them too, and those of these stored documents.
        """
        ...

    def runs_of(self, event_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """Return every run record under the keys of these events as it is stored, by id; a row may have left before."""
        ...

    def made(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[Made]:
        """Return every row under the keys of these events, and the dead events of these documents, in one read."""
        ...

    def walk(self, after: str, limit: int) -> Sequence[Made]:
        """Return up to `limit` rows in the order of their ids, from above `after`, without what rules match."""
        ...

    def restore(
        self, transaction: Transaction, effects: Sequence[NewEffect], now: datetime, said: OperatorRequest
    ) -> frozenset[str]:
        """Insert rows that are gone, stamped with `now`, each audited in the same transaction (O03).

        Returns those that this operation made, in a first try of this very call included. An id that exists is left
        exactly as it is. Raises ContentionError where another one makes a row meanwhile; the transaction is then
        undone, and must run again.
        """
        ...
