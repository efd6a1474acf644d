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
    value: Any
    id: str
    """The sender's `signal_id`, or a random one."""
    sent_at: datetime | None
    """None if the signal was stored without a time."""
