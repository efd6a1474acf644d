"""What `self.step.receive` returns."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from datetime import datetime


@dataclass(frozen=True)
class Signal:
    """A signal that a workflow has received."""

    name: str
    """The name under which it was sent."""
    value: Any
    """Its JSON value."""
    id: str
    """The sender's `signal_id`, or a random one. `self.step.reply` also takes it in place of the signal."""
    sent_at: datetime | None
    """When it was stored, or written in its transaction. It is None if release 0.8.0 or an earlier one stored it."""
