"""Findings, repairs and the report of a tenant audit."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.engine.model.effect import NewEffect

MAX_FINDINGS = 1_000
"""Maximum findings listed in a report. The rest are only counted."""

UNPROVEN = "unproven"


class Fault(StrEnum):
    """A kind of inconsistency in a range of the log or in one effect."""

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


_TO_DO: Mapping[Fault, str] = {
    Fault.COUNTER_BELOW_CURSOR: (
        "raise last_seq in the tenant's event_sequences to at least the cursor's seq (needed after restoring an older "
        "backup); nothing is drained until then"
    ),
    Fault.EVENT_MISSING: "restore the events from a backup, or append them again with their original event ids",
    Fault.EVENT_ALTERED: "compare board_events with a backup: an event never changes",
    Fault.JOURNAL_MISSING: (
        "find out who moved the cursor or removed the entry; to drain this range again, set the cursor's seq two below "
        "its first sequence number (at least 0); existing effects are not changed"
    ),
    Fault.JOURNAL_ALTERED: "compare drain_journal and the cursor's own journal with a backup: an entry never changes",
    Fault.RULES_MISSING: "restore rule_sets and rule_versions from a backup; the batch cannot be verified without them",
    Fault.ROW_MISSING: "`outbox audit --repair` recreates the effect; a finished launch is not repeated",
    Fault.ROW_ALTERED: "compare trigger_effects and board_events with a backup: an effect's inputs never change",
    Fault.ROW_UNOWED: "find out who wrote the effect; if it is pending, `outbox subscriptions disable` drops it",
    Fault.ROW_WITHOUT_EVENT: "find out who wrote the effect or removed its event; its bot cannot run without the event",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One fault and the sequence numbers it affects. `owed` is the effect that a repair would create."""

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
        """The recommended action."""
        return _TO_DO[self.fault]


class Repair(StrEnum):
    """The result of repairing a missing effect."""

    MADE = "made_again"
    """Recreated and audited. The effect is due, or paused if its subscription is paused."""

    THERE = "there_already"
    """Another process recreated it first."""

    KEY_TAKEN = "key_taken"
    """Not created: a document that does not belong to the tenant has its key."""

    CARD_GONE = "card_gone"
    """Not created: the event's card no longer exists."""

    EVENT_GONE = "event_gone"
    """Not created: the event can no longer be read."""

    RECEIPTS_UNKNOWN = "receipts_unknown"
    """Not created: it may have had the `run_once` receipts of a moved call."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditReport:
    """The audit of `first_seq` to `last_seq`, all at or below the cursor as of `now` and above the pruned `floor`.

    `numbers` counts sequence numbers by result: `matched`, `unmatched`, a recorded skip reason, or `unproven` if the
    subscriptions they were matched against are unknown. `rows` counts valid effects by category:

    - `standing`: exists as created, in any state;
    - `ran`: removed, and its run record shows that the bot finished;
    - `left`: removed, and old enough to have expired;
    - `settled`: removed, and the audit log shows that an operator discarded it or rematched its event;
    - `raced`: created from a stored subscription set by a batch that did not commit, or by a killed backfill;
    - `rematched`: created when an operator replayed a dead event.

    `found` counts findings by fault, `findings` lists the first ones and `more` counts the rest. After a repair,
    `repairs` maps the first missing effect ids to their results and `mended` counts all effects that exist again.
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
    floor: int = 0

    @property
    def more(self) -> int:
        """The number of findings not listed in `findings`."""
        return sum(self.found.values()) - len(self.findings)

    @property
    def proven(self) -> bool:
        """Whether the log is consistent and every event could be checked."""
        return self.consistent and not self.numbers.get(UNPROVEN)

    @property
    def consistent(self) -> bool:
        """Whether no fault was found, or all were repaired."""
        return sum(self.found.values()) == self.mended
