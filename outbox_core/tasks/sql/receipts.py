"""The receipts of `run_once`, and the protocol of their table."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from datetime import datetime, timedelta


class Receipt(NamedTuple):
    """One write of the task or bot `effect_id`, which was first stored at `called_at`."""

    name: str
    effect_id: str
    key: str
    called_at: datetime
    id_window: timedelta
    """The id is free again this long after the task was done. A task that is stored sooner is the same task."""
    claims: int = 0
    """Tells one run of the task from another. It is not stored."""


class Receipts(Protocol):
    """The table of receipts. Every method may raise TransientError."""

    def run(self, session: object, receipt: Receipt, write: Callable[[], str]) -> str:
        """Return the receipt's result. If there is no receipt, call `write` in a savepoint and store its result."""

    async def arun(self, session: object, receipt: Receipt, write: Callable[[], Awaitable[str]]) -> str:
        """Like `run`, for an asynchronous session."""

    def erase(self, effect_ids: Sequence[str]) -> None:
        """Remove the results of these tasks or bots. Their receipts still prevent a second write."""
