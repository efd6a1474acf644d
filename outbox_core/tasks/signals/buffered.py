"""What an `outbox.batch()` block keeps of its signals; see `batching.py`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.workflows.signal_lines import Amount

if TYPE_CHECKING:
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.workflows.steps import Recipient, Signal


class Allowance(NamedTuple):
    """What a block knows of a recipient. It looks again once the `room` is used up."""

    tenant_id: str
    task_id: str
    signal_ids: set[str]
    """The ids that senders have chosen. A signal that repeats one is sent at once, so that the two are compared."""
    line: str = ""
    recipient: Recipient | None = None
    room: Amount = Amount()


@dataclass
class BatchedSignal:
    """A signal that a block has buffered."""

    signal: Signal
    known: Allowance
    call: NewTask | None
    """The signature to which it was sent, if any."""
    may_repeat: bool
    written_to: str = ""
    """The task that may have it already, if the block repeats its write."""
