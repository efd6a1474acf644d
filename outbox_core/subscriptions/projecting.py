"""Run the projection of a move on a bound board."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.boards.projectors import Projection
from outbox_core.common.user_code import require_finished
from outbox_core.engine.model.outcomes import THIS_WORKER, Delivered, Failed, PassedOver
from outbox_core.engine.run.running import acting_for, attempt, outcome_from_exception, running

if TYPE_CHECKING:
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.events.model import Event
    from outbox_core.subscriptions.launching import EventJob
    from outbox_core.subscriptions.runtime import Runtime


def check_projection(runtime: Runtime, job: EventJob) -> Outcome | None:
    """Return the outcome of a projection that cannot run. An unbound board is a failure."""
    board = job.effect.attributes.snapshot.board
    binding = job.context.bindings.get(board)
    if binding is None:
        return Failed(f"board {board!r} has no binding, so the move cannot be projected", error_class="BoardNotBound")
    if isinstance(binding, str):
        return Failed(f"the binding of board {board!r} cannot be read: {binding}", error_class="UnreadableBinding")
    if runtime.projectors.get(binding.kind) is None:
        return PassedOver(f"{THIS_WORKER} does not know a projector of kind {binding.kind!r}")
    return None


def project_move(runtime: Runtime, job: EventJob, event: Event) -> Outcome:
    """Call the projector for the board's binding. Projector errors become outcomes.

    Projectors run at least once, with the effect id as their idempotency key.
    """
    effect = job.effect
    binding = job.binding
    projector = runtime.projectors.get(binding.kind)
    if projector is None:
        return PassedOver(f"this process does not know a projector of kind {binding.kind!r}")
    projection = Projection(
        effect_id=effect.effect_id,
        tenant=effect.tenant_id,
        event=event.copy(),
        board=effect.attributes.snapshot.board,
        target=binding.target,
        attempt=effect.attempts + 1,
    )
    try:
        with (
            attempt(runtime, effect, binding.kind),
            acting_for(effect.tenant_id),
            running(runtime, job, binding.kind, runtime.limits.effect_time_limit),
        ):
            require_finished(projector.function(projection), "the projector")
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
        return outcome_from_exception(error)
    return Delivered()
