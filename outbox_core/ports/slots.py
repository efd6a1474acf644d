"""Slots limit how many slices and drains a tenant can have queued or running."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Protocol, TypeAlias

if TYPE_CHECKING:
    from datetime import timedelta


class Lane(StrEnum):
    """What a slot is for. A tenant has `Limits.slice_slots` for slices and one for its drain.

    The drain slot is stored on the cursor, so taking it also reads the cursor and a commit can release it.
    """

    SLICE = "slice"
    DRAIN = "drain"


@dataclass(frozen=True, slots=True)
class QueueLane:
    """The slice slots of a named queue. They are separate, so that a queue without workers blocks no other."""

    queue: str

    @property
    def value(self) -> str:
        """The field that stores the slots. A queue name may contain dots, which a field name may not."""
        return f"slice_{self.queue.encode().hex()}"


AnyLane: TypeAlias = Lane | QueueLane


class Slots(Protocol):
    """A slot is a token that expires by server time. Correctness never depends on one.

    The dispatcher takes a slot and sends its token in the message. The worker rotates the token or exits, so ticks and
    hints do not multiply messages and a duplicate runs once. A paused tenant's slots cannot be taken, and rotating or
    extending one frees it. So does rotating it with a zero hold. Every call may raise TransientError.
    """

    def take(self, lane: AnyLane, hold: timedelta) -> str | None:
        """Take a free slot for `hold` and return its token, or None if all are taken. A zero hold needs none."""
        ...

    def rotate(self, lane: AnyLane, token: str, hold: timedelta) -> str | None:
        """Exchange a token for a new one valid for `hold`. Return None if it has expired or was already used."""
        ...

    def extend(self, lane: AnyLane, token: str, hold: timedelta) -> bool:
        """Set a held slot to expire `hold` from now."""
        ...

    def give_back(self, lane: AnyLane, token: str) -> bool:
        """Release a slot. Return whether the lane was full, in which case a dispatch may have been refused.

        A token that is not held changes nothing, and returns False.
        """
        ...
