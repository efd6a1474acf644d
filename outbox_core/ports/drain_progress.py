"""A tenant's drain cursor and its journal of drained batches."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from outbox_core.domain.poison import Poison

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.sequence import Mark


@dataclass(frozen=True, slots=True, kw_only=True)
class Cursor:
    """A snapshot of the cursor. Everything up to `seq` is materialized; `rev` increases with each write.

    `marks` and `poison` are stored because consecutive drains run in different processes. `now` is the server time of
    the read, `entry_id` identifies the last batch, and `journal` counts the entries still buffered on the cursor.
    Events up to `floor` may have been pruned.
    """

    seq: int
    rev: int
    now: datetime
    marks: tuple[Mark, ...] = ()
    poison: Poison = field(default_factory=Poison)
    entry_id: str = ""
    journal: int = 0
    floor: int = 0
    paused: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalEntry:
    """The record of one batch: its range, effect count, and skipped sequence numbers with reasons.

    The drain generates `entry_id`; `follows` is the previous entry's id. The write that moves the cursor also buffers
    the entry on it, so only committed batches have one. Entries move to the journal in groups.

    `rules` names the subscription set used (`Subscriptions.remembered`), and `boards` lists the bound boards that had
    moves. With the log, they determine the expected effects. `rules` and `drained_at` are None if unknown.
    """

    entry_id: str
    follows: str
    first_seq: int
    last_seq: int
    rows: int
    skips: tuple[tuple[int, str], ...]
    rules: str | None = None
    boards: tuple[str, ...] = ()
    drained_at: datetime | None = None


JOURNAL_ITEMS = 64
"""How many entries and skips a cursor buffers before the next batch flushes them to the journal."""


class DrainProgress(Protocol):
    """One consistency boundary: the cursor and its journal. Every call may raise TransientError."""

    def look(self) -> Cursor | None:
        """Return the majority-committed cursor, or None. Creates nothing."""
        ...

    def load(self) -> Cursor:
        """Return the majority-committed cursor, creating it at 0 if it is missing."""
        ...

    def commit(
        self,
        read: Cursor,
        *,
        seq: int,
        marks: tuple[Mark, ...],
        poison: Poison,
        entry: JournalEntry | None,
    ) -> bool:
        """Move the cursor if it still equals `read`, and record the entry. Return whether it moved (E13).

        `seq` must not be below `read.seq`. False means that another drain wrote first, or that this is a retry after a
        lost response: read the cursor again.
        """
        ...

    def journal(self, after: int, upto: int, limit: int) -> Sequence[JournalEntry]:
        """Return up to `limit` entries that overlap (after, upto], sorted by last sequence number.

        Includes entries buffered on the cursor. Omits invalid ones: undecodable, or longer than MAX_EVENT_BATCH.
        """
        ...

    def entries(self, entry_ids: Iterable[str]) -> Mapping[str, JournalEntry]:
        """Return entries by id, from the cursor or the journal. Missing and undecodable ones are omitted."""
        ...
