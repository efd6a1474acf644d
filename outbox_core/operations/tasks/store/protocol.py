"""The store's protocol for moving one tenant's tasks, erasing them and ending their retention."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.states import State
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.workflows.places import Place


class TaskData(Protocol):
    """`rows` are tasks as they were read earlier. Every call can be repeated, and may raise TransientError."""

    def move(self, rows: Sequence[StoredEffect], queue: str, transaction: Transaction) -> int:
        """Move those that are neither claimed nor done, and return their number. They keep their limits."""

    def needed(self, rows: Sequence[StoredEffect], states: Collection[State]) -> set[str]:
        """Return the ids of those whose canvas, caller, undo or debounced predecessor has a task in these states."""

    def not_erasable(self, rows: Sequence[StoredEffect]) -> set[str]:
        """Return the ids of the tasks whose data, or a copy of it, an unfinished or failed workflow still needs."""

    def review_again(self, rows: Sequence[StoredEffect], at: datetime) -> None:
        """Postpone the check of whether the retention of these done tasks has ended."""

    def keep_undone(self, undos: Sequence[StoredEffect], now: datetime) -> None:
        """Begin the retention again for the done tasks of these calls of `outbox.undo`, and for their calls' chords."""

    def expire(self, rows: Sequence[StoredEffect]) -> None:
        """Leave done tasks to the TTL index. Those whose calls could be stored again keep their ids for the week."""

    def review_chords(self, chord_ids: Sequence[str], now: datetime) -> None:
        """Remove the bodies of those ended chords that have no kept task. Postpone the review of the others."""

    def erase(self, rows: Sequence[StoredEffect], transaction: Transaction) -> Sequence[StoredEffect]:
        """Erase those that have ended, with the copies of their data. Returns them as they were."""

    def erase_output(self, rows: Sequence[StoredEffect]) -> None:
        """Remove these tasks' output, also from the streams that they share. `erase` includes this."""

    def give_places(self, places: Mapping[str, Place]) -> None:
        """Store the place of each of these effects that has none, so that its workflow leads to it."""

    def erase_own_tasks(self) -> None:
        """Erase the copies of signals, errors and calls in the outbox's own finished tasks. No result changes."""

    def forget_failures(self, effect_ids: Sequence[str]) -> None:
        """Remove these tasks from the recent failures that operators see."""
