"""The store's protocol for erasing one tenant's events."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.events.model import Event


class EventData(Protocol):
    """Every call can be repeated, and may raise TransientError."""

    def require_privilege(self) -> None:
        """Raise AccessDeniedError unless the user may erase events. Changes nothing."""

    def add_batch(self, sources: Collection[str], batch: str) -> None:
        """Record that a batch has had the data of these events, and of the events of these earlier batches."""

    def erase_outcomes(self, event_ids: Collection[str], transaction: Transaction) -> None:
        """Discard the failed effects of these events, and remove the errors and results of all that have ended."""

    def erase_keys(self, effect_ids: Collection[str]) -> bool:
        """Remove the ordering keys of erased effects. Returns False if one still has to pass its key on."""

    def erase_chunks(self, event_ids: Collection[str], work: Sequence[StoredEffect]) -> bool:
        """Delete the chunks that were written during this work and that nothing lists, such as those of merged calls.

        Returns False if one is too new to be told from the chunk of a call that is about to be stored.
        """

    def erase(self, events: Sequence[Event], transaction: Transaction) -> None:
        """Remove the events' data and subjects, and the copies of the subjects in their effects. A card's id stays."""
