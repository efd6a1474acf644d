"""The transaction that is open around the application's code."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from outbox_core.common.checks import Checks

current_transaction: ContextVar[object] = ContextVar("outbox_transaction", default=None)
"""The current transaction: an OutboxTransaction, a list that contains a caller's session, or None."""


class CheckedTransaction:
    """A transaction that the outbox has opened for the application's code, whose writes are checked."""

    @property
    def session(self) -> Any:  # noqa: ANN401 - the driver's type
        """The driver's session, or None in memory."""
        raise NotImplementedError

    @property
    def checks(self) -> Checks:
        """The app's response to failed checks."""
        raise NotImplementedError
