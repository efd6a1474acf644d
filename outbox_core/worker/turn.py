"""Run a turn: drain a tenant's next events and run their effects in the same worker."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.dispatch import release_slot, take_slice_slot
from outbox_core.drain.tenant import drain_into
from outbox_core.execution.runner import ClaimRunner
from outbox_core.execution.slice import SliceReport, slice_in
from outbox_core.ports.slots import Lane
from outbox_core.worker.preclaim import PreclaimedEffects

if TYPE_CHECKING:
    from outbox_core.drain.tenant import DrainReport
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore


@dataclass(frozen=True, slots=True)
class TurnReport:
    """The reports of a turn's drain and, if it claimed effects, its slice."""

    drained: DrainReport
    worked: SliceReport | None


def run_turn(store: TenantStore, runtime: Runtime, token: str | None = None) -> TurnReport | None:
    """Drain until there are new effects, then run them. Returns None under the same conditions as `drain_tenant`.

    The effects are inserted already claimed, so they start as soon as the cursor advances. The rest of the log is
    requeued first. After a crash their leases expire as usual (E28). Raises TransientError, after releasing the new
    effects, if the store is unavailable.
    """
    slot: str | None = None

    def admit() -> bool:
        nonlocal slot
        if not runtime.limits.tenant_slots:
            return True
        slot = slot or take_slice_slot(store, runtime)
        return slot is not None

    preclaimer = PreclaimedEffects(store.effects, runtime, admit)
    try:
        drained = drain_into(preclaimer, store, runtime, token)
    except BaseException:
        if slot is not None:
            release_slot(store, Lane.SLICE, slot)
        preclaimer.release()
        raise
    if drained is None:
        return None
    claim = preclaimer.claimed
    if claim is None:
        return TurnReport(drained, None)
    report = SliceReport(claimed=len(claim.effects))
    with slice_in(store, runtime, slot, report):
        if claim.effects:
            runner = ClaimRunner(lambda _: store, store.effects, runtime, claim, report)
            runner.run(preclaimer.lookahead, slot=slot, contexts=preclaimer.contexts)
    return TurnReport(drained, report)
