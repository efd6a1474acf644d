"""Which of two configured databases holds the consumers."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable

_RETRY_S = 30.0

_log = logging.getLogger("outbox.lifecycle")


class ConsumerLocation:
    """Keeps PostgreSQL's first answer to whether it holds the consumers. Forked processes inherit it."""

    def __init__(self, ask: Callable[[], bool]) -> None:
        self._ask = ask
        self._retry_at = 0.0
        self.answer: bool | None = None

    def require(self) -> bool:
        """Return the answer. Raises TransientError until there is one, because a guess could move consumers."""
        if self.answer is None:
            try:
                self.answer = self._ask()
            except OutboxError:
                self._retry_at = time.monotonic() + _RETRY_S
                raise
        return self.answer

    def presume(self) -> bool:
        """Return the answer, or False while PostgreSQL is unavailable. After a failure, it is not asked for a while."""
        if self.answer is None and time.monotonic() >= self._retry_at:
            try:
                self.require()
            except OutboxError as error:
                _log.warning("any consumers in PostgreSQL are left out, because it cannot be read: %s", error)
        return bool(self.answer)
