"""Resume the caller of a `step.call` in the same write that stores the called task's outcome.

A `step.call` is stored as a chord, whose check and end normally give the result to the caller. If `checkout` calls only
`charge`, and `charge` succeeds in its first run, its worker writes the result into the step of `checkout` directly.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, cast

from outbox_core.common.ids import is_built_in
from outbox_core.engine.model.work_kind import Startable, WorkKind
from outbox_core.engine.workflows.chord_writes import Part
from outbox_core.engine.workflows.steps import MAX_STARTED_BYTES, MAX_STEP_BYTES, MAX_UNDOS, StepKind, wait_target

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.effect import Effect, NewTask, StoredCall
    from outbox_core.engine.workflows.steps import StoredStep, Workflow


@dataclass(frozen=True, slots=True)
class SuspendedTask:
    """A pending task that has steps, as it was read in order to resume it."""

    effect: Effect
    workflow: Workflow
    waits_for: str
    """The step in which it waits; see `wait_target`."""
    document: Mapping[str, Any]
    """The whole document. Only the store uses it, to detect any change since the read."""


@dataclass(frozen=True, slots=True)
class Resumption:
    """A suspended caller, and the step to store at `position`, which has the result of its call."""

    caller: SuspendedTask
    position: int
    step: StoredStep

    @property
    def startable(self) -> Startable:
        """The caller, which is due once the step is stored."""
        effect = self.caller.effect
        return Startable(effect.task_id, WorkKind(effect.tenant_id, str(effect.queue), effect.bot_id), effect.rank)

    @property
    def is_awaited(self) -> bool:
        """Whether the caller waits for the result itself, and not in a `receive`."""
        return self.caller.waits_for == wait_target(self.step.kind, self.step.name)

    def as_claimed(self, now: datetime) -> Effect:
        """Return the caller as a claim would read it after the step has been stored."""
        effect = self.caller.effect
        call = cast("StoredCall", effect.call)
        earlier = self.caller.workflow
        claims = effect.claims + 1
        workflow = replace(
            earlier,
            steps={**earlier.steps, self.position: self.step},
            received=earlier.received + 1,
            retries_base=call.retries if self.is_awaited else earlier.retries_base,
            open_wait=earlier.open_wait and replace(earlier.open_wait, claims=claims),
        )
        return replace(effect, claims=claims, due_at=now, call=replace(call, workflow=workflow))


def resuming_call(effect: Effect, follow_ons: Sequence[NewTask]) -> NewTask | None:
    """Return the follow-on call that carries the task's result to a waiting caller, if it can resume it directly.

    Only in a task's first run is it certain that its chord has no other member, and has not been reopened.
    """
    if effect.call is None or effect.claims > 1 or effect.call.workflow or effect.first_created_at:
        return None
    match [call for call in follow_ons if call.chord_write]:
        case [call] if isinstance(call.chord_write, Part) and call.chord_write.caller_id:
            return call
        case _:
            return None


def resumption_of(caller: SuspendedTask | None, part: Part, now: datetime) -> Resumption | None:
    """Return the resumption that gives a called task's result to its caller.

    Returns None unless this task is the whole call, the caller is waiting for it, and the result fits in its document.
    """
    steps = caller.workflow.steps if caller else {}
    position = next((at for at, step in steps.items() if step.chord_id == part.chord_id), None)
    if caller is None or position is None:
        return None
    step = steps[position]
    is_received = bool(step.started_id) and caller.waits_for.startswith(wait_target(StepKind.RECEIVE, ""))
    is_waiting = (is_received or caller.waits_for == wait_target(step.kind, step.name)) and not step.has_result
    used = sum(other.size for other in steps.values())
    room = MAX_STARTED_BYTES if step.started_id else MAX_STEP_BYTES
    if not is_waiting or step.children != (part.task_id,) or used + len(part.value) > room:
        return None
    if is_built_in(caller.effect.name) and len(part.value) > MAX_STEP_BYTES // (4 * MAX_UNDOS):
        return None  # The end of the chord leaves out the result of an undo.
    at = now.replace(microsecond=now.microsecond // 1_000 * 1_000)  # As it is stored.
    return Resumption(caller, position, replace(step.with_call_value(part.value), ended_claim="", at=at))
