"""Hints wake workers after a commit. A lost, duplicated or forged hint can only delay work."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from outbox_core.ports.slots import AnyLane


class Hints(Protocol):
    """Best-effort notifications. No call raises: an unsendable hint is dropped, and a tick finds the work.

    Only `waiting` blocks. The others return whether the hint was accepted; if not, the caller releases its slot.

    These methods are optional, because applications may implement this port:

    - `turn_later(tenant_id, seconds)` is like `turn`, but may delay the hint that long.
    - `tasks(tenant_id, queue, token, seconds)` requests a slice of a queue after a delay. The token may be None.
    - `when(ready, send)` calls `send` soon after `ready()` becomes true.
    - `prune_more(position)` asks a worker to continue pruning.
    - `unconsumed(queues)` returns the queues that no worker consumes. It may block for a few seconds.
    """

    def drain(self, tenant_id: str, token: str | None = None) -> bool:
        """Request a drain. `token` identifies the slot taken for it, if any."""
        ...

    def turn(self, tenant_id: str, token: str | None = None) -> bool:
        """Request a turn, which drains and then runs the effects. `token` passes on the drain slot."""
        ...

    def slice(self, tenant_id: str, token: str) -> bool:
        """Request a slice to run due effects. `token` identifies the slot taken for it."""
        ...

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """Request a poll of a consumer."""
        ...

    def wake(self, tenant_id: str) -> bool:
        """Wake a tenant's consumers because its lifecycle stream has new events."""
        ...

    def waiting(self, lane: AnyLane) -> int:
        """Return the lane's queue length, or 0 if it cannot be read within a second."""
        ...


class NoHints:
    """Send no hints, leaving ticks to find all work."""

    def drain(self, tenant_id: str, token: str | None = None) -> bool:  # noqa: ARG002 - the port's names
        """Drop the hint."""
        return False

    def turn(self, tenant_id: str, token: str | None = None) -> bool:  # noqa: ARG002 - the port's names
        """Drop the hint."""
        return False

    def slice(self, tenant_id: str, token: str) -> bool:  # noqa: ARG002 - the port's names
        """Drop the hint."""
        return False

    def poll(self, tenant_id: str, consumer_id: str) -> bool:  # noqa: ARG002 - the port's names
        """Drop the hint."""
        return False

    def wake(self, tenant_id: str) -> bool:  # noqa: ARG002 - the port's name
        """Drop the hint."""
        return False

    def waiting(self, lane: AnyLane) -> int:  # noqa: ARG002 - the port's name
        """Return 0."""
        return 0
