"""Detect that a transactional batch has written for a call, and has then failed or retried the call.

The batch's transaction would commit the write although the call has not succeeded. A write does not say which call it
is for, so it is attributed to the calls that the function has read just before it: one call in a loop, and all of them
for a bulk write. A call's mark is the result, failure or retry that the function has set for it.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.model.batches import BatchCall, Fails, Retries
from outbox_core.errors import StrictModeError

if TYPE_CHECKING:
    from outbox_core.common.checks import Checks

_DATA = frozenset({"id", "args", "kwargs", "request", "run"})


class BatchWrites:
    """The calls for which one run of a batch function has written."""

    def __init__(self) -> None:
        self._read: set[BatchCall] = set()
        self._last_read: BatchCall | None = None
        self._written: dict[BatchCall, None] = {}

    def note_read(self, call: BatchCall) -> None:
        """Note that the function has read a call. Returning to an earlier one begins another pass over the batch."""
        if call is not self._last_read and call in self._read:
            self._read.clear()
        self._read.add(call)
        self._last_read = call

    def note_write(self) -> None:
        """Note a write. One for a call that is already marked, such as an error record, is deliberate."""
        self._written.update((call, None) for call in self._read if call.mark is None)
        self._read.clear()

    def check(self, checks: Checks, name: str) -> None:
        """Fail a check if a call with a write is marked as failed or retried. Call it before the commit.

        If it raises StrictModeError, the calls at fault lose their marks.
        """
        failed = [call for call in self._written if isinstance(call.mark, Fails | Retries)]
        if not failed:
            return
        detail = f"{name} has written for a call of its batch, and has then failed or retried that call"
        try:
            checks.fail(Check.FAILED_CALL_COMMITS, name, detail, example=failed[0].id)
        except StrictModeError:
            for call in failed:
                call.mark = None
            raise


current_batch_writes: ContextVar[BatchWrites | None] = ContextVar("outbox_batch_writes", default=None)


def note_batch_write() -> None:
    """Note a write, call or event in the current transaction, if the transaction belongs to a batch."""
    if writes := current_batch_writes.get():
        writes.note_write()


class TransactionalCall(BatchCall):
    """A call in a transactional batch, which tells `BatchWrites` whenever its data is read."""

    __slots__ = ()

    def __getattribute__(self, name: str) -> Any:  # noqa: ANN401 - any attribute
        if name in _DATA and (writes := current_batch_writes.get()):
            writes.note_read(self)
        return object.__getattribute__(self, name)
