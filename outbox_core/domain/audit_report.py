"""What an audit of a tenant's log proves, and what it finds."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from outbox_core.domain.effect import LAUNCH

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.domain.effect import NewEffect

MAX_FINDINGS = 1_000
"""How many findings a report holds; it counts the rest."""

UNPROVEN = "unproven"


class Fault(StrEnum):
    """What is wrong with a stretch of a log, or with one row."""

    COUNTER_BELOW_CURSOR = "counter_below_cursor"
    EVENT_MISSING = "event_missing"
    EVENT_ALTERED = "event_altered"
    JOURNAL_MISSING = "journal_missing"
    JOURNAL_ALTERED = "journal_altered"
    RULES_MISSING = "rules_missing"
    ROW_MISSING = "row_missing"
    ROW_ALTERED = "row_altered"
    ROW_UNOWED = "row_unowed"
    ROW_WITHOUT_EVENT = "row_without_event"


TO_DO: Mapping[Fault, str] = {
    Fault.COUNTER_BELOW_CURSOR: (
        "lift last_seq of the tenant's event_sequences to the cursor's number at least, as after a restore of an older "
        "copy: until then nothing is drained"
    ),
    Fault.EVENT_MISSING: "restore the events from a backup, or append them again under their own event ids",
    Fault.EVENT_ALTERED: "compare board_events with a backup: an event never changes",
    Fault.JOURNAL_MISSING: (
        "find out who moved the cursor or removed the entry; set the cursor's seq two below the first of these numbers "
        "(at least 0) to have them drained again: rows that are there stay as they are"
    ),
    Fault.JOURNAL_ALTERED: "compare drain_journal and the cursor's own journal with a backup: an entry never changes",
    Fault.RULES_MISSING: "restore rule_sets and rule_versions from a backup; what the batch owes is not proven",
    Fault.ROW_MISSING: "`outbox audit --repair` makes the row again; a launch whose run had finished is not repeated",
    Fault.ROW_ALTERED: "compare trigger_effects and board_events with a backup: what a row was made from never changes",
    Fault.ROW_UNOWED: "find out who wrote the row; `outbox subscriptions disable` lets a pending one drop",
    Fault.ROW_WITHOUT_EVENT: "find out who wrote the row or removed its event; its bot runs on no event that is gone",
}
"""What a person does about each."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One fault: the numbers that it is about, and what of them is known. `owed` is the row that a repair makes."""

    fault: Fault
    tenant_id: str
    first_seq: int
    last_seq: int
    text: str
    effect_id: str = ""
    event_id: str = ""
    entry_id: str = ""
    owed: NewEffect | None = None

    @property
    def to_do(self) -> str:
        """What a person does about it."""
        return TO_DO[self.fault]


class Repair(StrEnum):
    """What became of a row that was missing."""

    MADE = "made_again"
    """It stands again, due or paused as its rule is now; the repair is audited."""

    THERE = "there_already"
    """Somebody else had made it again meanwhile."""

    KEY_TAKEN = "key_taken"
    """A row that is none of the tenant's stands under its key; nothing was made."""

    CARD_GONE = "card_gone"
    """The event's card is gone by now, so nothing is owed to it any more; nothing was made."""

    EVENT_GONE = "event_gone"
    """The event cannot be read any more; nothing was made."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditReport:
    """What was proven of the numbers `first_seq` to `last_seq`, all at or below the cursor as it was at `now`.

    `numbers` counts them by what became of each: `matched`, `unmatched`, the reason of a recorded skip, or `unproven`
    where it is not known which rules they were matched with. `rows` counts rows by why all is well with them:

    - `standing`: as it was made, whatever became of it since;
    - `ran`: gone, and its run record says that the bot finished;
    - `left`: gone, and old enough to have left by its time to live;
    - `settled`: gone, and the audit says that an operator had discarded it, or had its event matched again;
    - `raced`: made by a batch of rules that are kept, which did not count;
    - `rematched`: made when an operator replayed a dead event.

    `found` counts the findings by fault, `findings` are the first of them, `more` counts the rest. Where a repair was
    asked for, `repairs` says what became of the first rows that were missing, by effect id, and `mended` counts all
    that stand again.
    """

    tenant_id: str
    now: datetime
    cursor_seq: int
    first_seq: int
    last_seq: int
    numbers: Mapping[str, int]
    rows: Mapping[str, int]
    found: Mapping[str, int]
    findings: tuple[Finding, ...]
    repairs: Mapping[str, Repair] = field(default_factory=dict)
    mended: int = 0

    @property
    def more(self) -> int:
        """How many findings there are besides those that it holds."""
        return sum(self.found.values()) - len(self.findings)

    @property
    def proven(self) -> bool:
        """Whether the log is consistent and every event could be checked."""
        return self.consistent and not self.numbers.get(UNPROVEN)

    @property
    def consistent(self) -> bool:
        """Whether no fault was found, or all were repaired."""
        return sum(self.found.values()) == self.mended


def may_have_run(owed: NewEffect) -> bool:
    """Say whether a run record could tell of the row."""
    return owed.kind == LAUNCH
