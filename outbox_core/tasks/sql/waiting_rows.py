"""Keep direct calls and signals behind the rows that were committed in SQL transactions and wait for the relay."""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.tasks.runtime import TaskRuntime
    from outbox_core.tasks.sql.rows import SqlCalls

_PAUSE_S = 5.0
"""After a failure, PostgreSQL is not asked for this long, so that an outage does not delay every call."""

_log = logging.getLogger("outbox.relay")


def awaiting_relay(call: NewTask) -> NewTask:
    """Mark a call that has a key, or may get one, as one that must follow the calls which wait in PostgreSQL."""
    has_keys = (call.key or call.named or call.unique) and not call.keeps_key
    return replace(call, awaits_relay=True) if has_keys else call


class WaitingRows:
    """Ask PostgreSQL before MongoDB, because a row is deleted only after it is in MongoDB."""

    def __init__(self) -> None:
        self._ask_at = -math.inf
        self.error: TransientError | None = None
        """Why the last answer is not known."""

    def exist(self, calls: SqlCalls, runtime: TaskRuntime, texts: Sequence[str]) -> bool | None:
        """Return whether a committed row has one of the texts, or None if that is not known."""
        if runtime.clock.monotonic() < self._ask_at:
            return None
        try:
            found = calls.contains(texts)
        except TransientError as error:
            self._note_failure(runtime, error)
            return None
        self.error = None
        return found

    def add(self, calls: SqlCalls, runtime: TaskRuntime, payloads: Sequence[str]) -> bool:
        """Add rows, and return whether that has succeeded. If they are also stored directly, their ids count once."""
        try:
            calls.insert_and_commit(payloads)
        except TransientError as error:
            self._note_failure(runtime, error)
            return False
        return True

    def warn(self, runtime: TaskRuntime, consequence: str) -> None:
        """Log what follows from the last failure, at most once an hour."""
        if runtime.log_throttle.is_time(f"{consequence} {type(self.error)}", runtime.clock.monotonic()):
            _log.warning("%s, because PostgreSQL cannot be used: %s", consequence, self.error)

    def report(self, runtime: TaskRuntime, detail: str) -> None:
        """Report that work goes on without knowing whether earlier work waits for the relay."""
        runtime.checks.report(Check.RELAY_NOT_CHECKED, "", detail)
        self.warn(runtime, detail)

    def _note_failure(self, runtime: TaskRuntime, error: TransientError) -> None:
        self.error = error
        self._ask_at = runtime.clock.monotonic() + _PAUSE_S
