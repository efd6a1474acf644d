"""What an explanation knows: the cursor, the journal, the rules of then and of now, and what is paused."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from outbox_core.domain.pause import Paused
from outbox_core.inspection.history import moment
from outbox_core.ports.drain_progress import Cursor

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.event import LogEntry
    from outbox_core.domain.limits import Limits
    from outbox_core.domain.pause import Pause
    from outbox_core.domain.subscription import Subscription
    from outbox_core.ports.drain_progress import JournalEntry
    from outbox_core.ports.store import TenantStore

_MOST_ENTRIES = 100
"""How many batches of one event are looked at: a cursor that was set back drains again."""


class ExplainContext:
    """One tenant as an explanation reads it: its head and its cursor first, the rest once, when it is asked for.

    What the cursor has passed is told by rows and entries that are read after it: else a drain that goes on meanwhile
    would leave an event without its rows. `now` is the server's time.
    """

    def __init__(self, store: TenantStore, limits: Limits, pauses: Sequence[Pause]) -> None:
        self.store = store
        self.limits = limits
        head = store.log.head()
        self.cursor = store.progress.look() or Cursor(seq=0, rev=0, now=head.now)
        self.head = head.last_seq if head.last_seq >= self.cursor.seq else store.log.head().last_seq
        self.now: datetime = self.cursor.now
        self._pauses = pauses
        self.unreadable: list[str] = []
        self._standing: dict[str, bool] = {}
        self._sets: dict[str, Mapping[str, Subscription] | None] = {}

    @cached_property
    def rules(self) -> Mapping[str, Subscription]:
        """The rules of now, disabled ones too; `unreadable` has the errors of the others from then on."""
        return {rule.sub_id: rule for rule in self.store.subscriptions.all(self.unreadable.append)}

    def rule(self, sub_id: str) -> Subscription | str | None:
        """Return a rule of now; why it cannot be read; or None where there is none."""
        return self.rules.get(sub_id) or self.store.subscriptions.get([sub_id]).get(sub_id)

    @cached_property
    def ahead(self) -> Sequence[LogEntry]:
        """What the next batch of a drain would read."""
        return self.store.log.read_after(self.cursor.seq, self.limits.event_batch, bare=True)

    def stands(self, card_id: str) -> bool:
        """Say whether a card is there, and not deleted."""
        if card_id not in self._standing:
            self._standing[card_id] = card_id in self.store.cards.standing({card_id})
        return self._standing[card_id]

    def entries_of(self, seq: int) -> Sequence[JournalEntry]:
        """Return the journal's entries of the batches that passed a number, the last drained last."""
        found = self.store.progress.journal(seq - 1, seq, _MOST_ENTRIES)
        own = [entry for entry in found if entry.first_seq <= seq <= entry.last_seq]
        # One of before times were kept is older than any that says its time.
        return sorted(own, key=lambda entry: (entry.drained_at is not None, entry.drained_at or self.now))

    def rules_of(self, entry: JournalEntry) -> Mapping[str, Subscription] | None:
        """Return the rules that a batch was matched with; None where they are not known."""
        if entry.rules is None:
            return None
        if entry.rules not in self._sets:
            kept = self.store.subscriptions.remembered(entry.rules) if entry.rules else ()
            self._sets[entry.rules] = None if kept is None else {rule.sub_id: rule for rule in kept}
        return self._sets[entry.rules]

    def tenant_paused(self) -> str:
        """Return who paused the tenant, since when and why; "" where it is not paused."""
        return self._said(lambda pause: pause.scope.kind is Paused.TENANT)

    def paused(self, sub_id: str, bot_id: str) -> str:
        """Return who paused a rule or its bot; "" where neither is paused."""
        return self._said(
            lambda pause: (
                (pause.scope.kind is Paused.SUBSCRIPTION and pause.scope.name == sub_id)
                or (pause.scope.kind is Paused.BOT and pause.scope.name == bot_id)
            )
        )

    def _said(self, concerns: Callable[[Pause], bool]) -> str:
        for pause in self._pauses:
            if pause.scope.tenant_id in {"", self.store.tenant_id} and concerns(pause):
                what = f"the {pause.scope.kind.value} {pause.scope.name or pause.scope.tenant_id}"
                return f"{what} is paused since {moment(pause.at)} by {pause.by}: {pause.why}"
        return ""
