"""Hints announce committed work within a process, or to a program's own object. A lost hint only delays work."""

from __future__ import annotations

from typing import Protocol


class Hints(Protocol):
    """Best-effort notifications. No call blocks or raises; each returns whether the hint was accepted.

    `token` is always None. These methods are optional, because applications may implement this port:

    - `tasks(tenant_id, queue, token, seconds)` announces effects that are due in a queue after a delay.
    - `unblock(tenant_id)` announces effects that wait for an ordering key.
    - `when(ready, send)` calls `send` soon after `ready()` becomes true.
    - `prune_more(position)` asks for pruning to be continued.
    - `unconsumed(queues)` returns the queues that no worker consumes. It may block for a few seconds.
    """

    def drain(self, tenant_id: str, token: str | None = None) -> bool:
        """Announce undrained events that a tick has found."""
        ...

    def turn(self, tenant_id: str, token: str | None = None) -> bool:
        """Announce new events."""
        ...

    def slice(self, tenant_id: str, token: str | None) -> bool:
        """Announce due effects in the default queue."""
        ...

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """Request a poll of a consumer."""
        ...

    def wake(self, tenant_id: str) -> bool:
        """Wake a tenant's consumers because its lifecycle stream has new events."""
        ...


class NoHints:
    """Send no hints, leaving workers to find all work."""

    def drain(self, tenant_id: str, token: str | None = None) -> bool:  # noqa: ARG002 - the port's names
        """Drop the hint."""
        return False

    def turn(self, tenant_id: str, token: str | None = None) -> bool:  # noqa: ARG002 - the port's names
        """Drop the hint."""
        return False

    def slice(self, tenant_id: str, token: str | None) -> bool:  # noqa: ARG002 - the port's names
        """Drop the hint."""
        return False

    def poll(self, tenant_id: str, consumer_id: str) -> bool:  # noqa: ARG002 - the port's names
        """Drop the hint."""
        return False

    def wake(self, tenant_id: str) -> bool:  # noqa: ARG002 - the port's name
        """Drop the hint."""
        return False
