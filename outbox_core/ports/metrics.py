"""What a deployment can be watched by: numbers over all tenants, and what processes tell of themselves."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from outbox_core.domain.overview import Overview, Raised


class MetricsStore(Protocol):
    """Nothing decides by a figure. Every call may raise TransientError."""

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        """Add to counts, each by its name and label; what was added is there to stay.

        UnreachableError means that none was added. After any other it may have happened, so none is added again.
        """
        ...

    def raised(self, conditions: Iterable[Raised]) -> None:
        """Note that conditions hold now; a repeat notes the same, a moment later."""
        ...

    def read(self, top: int) -> Overview:
        """Return the numbers of all tenants, those by tenant for the first `top` of each kind.

        Rows are counted by index keys, never read. What grows with the number of tenants is bounded.
        """
        ...
