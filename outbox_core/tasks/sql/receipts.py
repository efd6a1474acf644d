"""The receipts of `run_once`, and the protocol of their table."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from datetime import datetime

GRACE = timedelta(days=30)
"""A receipt outlasts its task by this long, because a frozen worker or a restored backup may still run the task."""

HASH_BITS = 32


class Receipt(NamedTuple):
    """One write of the task or bot `effect_id`, which was first stored at `called_at`."""

    name: str
    effect_id: str
    key: str
    called_at: datetime
    id_window: timedelta
    """The id is free again this long after the task was done. A task that is stored sooner is the same task."""
    task_arguments: int | None
    """A hash of the task's arguments, in HASH_BITS bits. A bot or an inline call has none."""
    own_arguments: int
    """A hash of the function's arguments, without those that differ between runs, such as times."""
    run_mark: int | None
    """A random number of the run, in HASH_BITS bits. A replay, which must change nothing, has none.

    Each use stores it in the caller's transaction, so a run finds its own mark only if that was not rolled back.
    """


class Written(NamedTuple):
    """What a receipt holds. It `is_new` if the function has just run."""

    result: str
    task_arguments: int | None
    own_arguments: int | None
    """A hash is None if its writer had none."""
    is_new: bool
    is_repeated: bool = False
    """Whether the receipt had the mark of this run."""


class Receipts(Protocol):
    """The table of receipts. Every method may raise TransientError."""

    def run(self, session: object, receipt: Receipt, write: Callable[[], str]) -> Written:
        """Mark the receipt and return its content. If there is none, call `write` in a savepoint to create it."""

    async def arun(self, session: object, receipt: Receipt, write: Callable[[], Awaitable[str]]) -> Written:
        """Like `run`, for an asynchronous session."""

    def erase(self, effect_ids: Sequence[str]) -> None:
        """Remove the results of these tasks or bots. Their receipts still prevent a second write."""
