"""Released methods of `Outbox` that workers no longer use."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.worker.api import WorkerMethods

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.run.slice import SliceReport
    from outbox_core.events.drain import DrainReport


@dataclass(frozen=True, slots=True)
class TurnReport:
    """The reports of a turn's drain and, if it claimed effects, its slice."""

    drained: DrainReport
    worked: SliceReport | None


class FormerMethods(WorkerMethods):
    """Combinations of `drain_tenant` and `run_slice`."""

    def run_turn(self, tenant: object, token: object = None) -> TurnReport | None:
        """Call `drain_tenant`, and then `run_slice`. Returns None as they do."""
        drained = self.drain_tenant(tenant, token)
        if drained is None:
            return None
        worked = self.run_slice(tenant)
        return TurnReport(drained, worked if worked and worked.claimed else None)

    def run_shared_turn(self, tenants: Sequence[object]) -> None:
        """Call `run_turn` for each tenant."""
        for tenant in [tenants] if isinstance(tenants, str) else tenants:
            self.run_turn(tenant)

    def run_shared_slice(self, tenants: Sequence[object], queue: str = "") -> None:
        """Call `run_slice` for each tenant."""
        for tenant in [tenants] if isinstance(tenants, str) else tenants:
            self.run_slice(tenant, queue=queue)
