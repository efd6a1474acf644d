"""Define the interface through which workers send each other messages over the broker."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable


class Mailbox(Protocol):
    """Carries messages from one worker to another, and may lose any of them. No call blocks or raises."""

    is_open: bool
    """Whether messages can be received at the moment, as far as this worker knows."""

    def open(self, worker_id: str, on_message: Callable[[bytes], object]) -> None:
        """Start to receive a worker's messages in another thread. Further calls have no effect."""

    def send(self, worker_id: str, message: bytes) -> None:
        """Send a message to a worker."""
