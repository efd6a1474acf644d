"""The calls that tell others of a task that ended without running: its chords, and the tasks that it waits for."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_text
from outbox_core.effects.chords import Part, failed_parts, stored_members
from outbox_core.effects.flow import broker_queue
from outbox_core.effects.model import NewTask
from outbox_core.effects.outcomes import DropReason
from outbox_core.effects.states import State
from outbox_core.effects.steps import plain_message

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.system import Entropy
    from outbox_core.effects.model import Effect
    from outbox_core.effects.outcomes import Settlement

REVOKE_CHILDREN = "outbox.revoke"
STORE_REVOKED = "outbox.store_revoked"


def calls_after_outcome(
    entropy: Entropy, effect: Effect, settled: Settlement, follow_ons: Sequence[NewTask]
) -> list[NewTask]:
    """Return the calls for a claimed task that was revoked, expired or could not be run."""
    call = effect.call
    if call is None or not (call.members or call.workflow):
        return []
    if settled.edge.target is not State.FAILED and settled.outcome not in {DropReason.REVOKED, DropReason.EXPIRED}:
        return []
    parts = [task.chord_write for task in follow_ons if isinstance(task.chord_write, Part)]
    reported = {(part.chord_id, part.task_id) for part in parts}
    members = [member for member in call.members if member not in reported]
    calls = failed_parts(entropy, effect.tenant_id, effect.queue, members, settled.outcome or settled.error)
    if call.workflow and settled.outcome == DropReason.REVOKED:
        children = [task_id for step in call.workflow.steps.values() for task_id in step.children]
        calls += _revoking(entropy, effect.tenant_id, effect.queue, children)
    return calls


def calls_after_operator(entropy: Entropy, effect: Mapping[str, Any], reason: str) -> list[NewTask]:
    """Return the calls for a stored task that an operator cancels or discards."""
    tenant_id = effect["tenant_id"]
    queue = stored_text(effect, "queue")
    parts = failed_parts(entropy, tenant_id, queue, stored_members(effect.get("members")), reason)
    return [*parts, *_revoking(entropy, tenant_id, queue, _stored_children(effect.get("steps")))]


def storing_revoked(entropy: Entropy, tenant_id: str, queue: str, tasks: Sequence[Sequence[str]]) -> NewTask:
    """Return the call that tells the result backend of cancelled tasks. Operators' tools have no backend."""
    message = plain_message(*tasks)
    return NewTask(tenant_id=tenant_id, task_id=entropy.token(), bot_id=STORE_REVOKED, message=message, queue=queue)


def _stored_children(steps: object) -> list[str]:
    """Read the ids of the tasks that stored steps wait for, skipping damaged entries."""
    entries = steps.values() if isinstance(steps, Mapping) else ()
    lists = [entry.get("children") for entry in entries if isinstance(entry, Mapping)]
    return [task_id for ids in lists if isinstance(ids, list) for task_id in ids if isinstance(task_id, str)]


def _revoking(entropy: Entropy, tenant_id: str, queue: str, children: Sequence[str]) -> list[NewTask]:
    if not children:
        return []
    message = plain_message(*children)
    task_id = entropy.token()
    return [
        NewTask(
            tenant_id=tenant_id, task_id=task_id, bot_id=REVOKE_CHILDREN, message=message, queue=broker_queue(queue)
        )
    ]
