"""The stored form of a task's steps and signals, which are objects in its document, keyed by position."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from pydantic import TypeAdapter

from outbox_core.common.payload import stored_text
from outbox_core.engine.keys.turns import UNSHARED
from outbox_core.engine.model.chunks import chunk_ids
from outbox_core.engine.model.effect import BEGINNING, read_beginning
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.decoding import with_chunks
from outbox_core.engine.workflows.paths import NO_CHANGE, read_open_wait
from outbox_core.engine.workflows.steps import Signal, StepKind, StoredStep, Workflow, wait_target
from outbox_core.engine.workflows.store.paths_codec import RUN_NOTES, path_values

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.workflows.pages import Ranges
    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import FailedSteps, Wait

WORKFLOW_FIELDS = (
    "steps", "signals", "received", "set_aside", "retries_base", "replacement", "replay", "error_step", "patches",
    "unreached", "undos", "undone_by", "moves_signals", "had_read_signal", "waiting_lines", BEGINNING, *RUN_NOTES,
)  # fmt: skip
CONTINUED = {"state": State.DONE.value, "outcome": DropReason.REPLACED.value, "done_at": None}
"""A filter for the replaced tasks that wait for the last task of a canvas to take over their ids."""

PAGED_FIELD = "consume_marked"
PAGED: Final = "has pages"
"""The value of that field in a task with pages. In a launch, the field is a boolean."""

MOVES_SIGNALS = "moves_signals"
"""The field that says that steps hold signals or replies. The number of signals is then no longer a free position."""

KEEPS_REPLIES = "keeps_replies"
"""The field that says that a restart has stored the task's replies as receipts."""

UNTIL_FINISHED = "until_finished"
"""The field that says that no other call of a task's unique key starts until it has finished, as for an entity."""

WAITING_LINES = "waiting_lines"

RECEIPT_FIELDS = ("replacement", KEEPS_REPLIES, MOVES_SIGNALS, PAGED_FIELD)

WOKEN = "woken"
"""The field that changes when a signal or a call's result makes a task due.

Workers watch it in their change streams, and read the task's queue from its value.
"""

RECEIVED = {"$ifNull": ["$received", 0]}

IS_RECEIVING = {
    "$and": [
        {"$gt": ["$waits_for", wait_target(StepKind.RECEIVE, "")]},
        {"$lt": ["$waits_for", f"{StepKind.RECEIVE};"]},
    ]
}
"""Whether a task waits in a `receive`. Any signal or result resumes such a task, whose run then looks."""


def woken_value(count: int, queue: str) -> str:
    """Return a value of WOKEN. `count` makes it differ from the task's earlier values, so that the change is seen."""
    return f"{count}|{queue}"


def waking(waits: object, count: int, due: object = "$$NOW") -> dict[str, Any]:
    """Return the fields that count arrivals, and make a task `due` and announce it if it `waits` for them."""
    received, queue = {"$add": [RECEIVED, count]}, text_of("$queue", "")
    return {
        "received": received,
        "not_before": {"$cond": [waits, {"$min": ["$not_before", due]}, "$not_before"]},
        WOKEN: {"$cond": [waits, {"$concat": [{"$toString": received}, "|", queue]}, f"${WOKEN}"]},
    }


@cache
def _adapter() -> TypeAdapter[Workflow]:
    return TypeAdapter(Workflow)


def decode_workflow(document: Mapping[str, Any]) -> Workflow | None:
    """Decode the steps and signals of an effect, if it has any. Raises ValueError if they are malformed."""
    if document.keys().isdisjoint(WORKFLOW_FIELDS):
        return None
    workflow = _adapter().validate_python({name: document[name] for name in WORKFLOW_FIELDS if name in document})
    if document.get("received") != (workflow.received or None):  # Updates compare the stored value.
        raise ValueError("received is not a positive number")
    if not {step.signal for step in workflow.steps.values() if not step.taken} <= {None, *workflow.signals}:
        raise ValueError("a step has taken a signal that is not stored")
    return replace(workflow, open_wait=read_open_wait(document))


def step_update(
    steps: Mapping[int, StoredStep], retries: int, lease_ends: datetime | None, path: PathChange | None
) -> dict[str, Any]:
    """Return the update that records steps at these positions.

    It is not a pipeline, which would cost more with each earlier step. It resets `attempts`, because a task that has
    stored a step has made progress since its earlier crashes.
    """
    fields: dict[str, Any] = {"attempts": 0}
    if path is not None and path is not NO_CHANGE:
        fields |= path_values(path)
    if lease_ends is not None:
        fields["not_before"] = lease_ends
    for position, step in steps.items():
        fields[f"steps.{position}"] = step_document(step)
        fields |= _group_fields(position, step)
        if step.taken:
            fields[f"signals.{step.signal}"] = None
        if step.taken or step.reply_to:
            fields[MOVES_SIGNALS] = True
        if step.is_progress:
            fields["waiting_since"] = None
            if retries:
                fields["retries_base"] = retries
    update = {"$set": {name: value for name, value in fields.items() if value is not None}}
    removed = {name: "" for name, value in fields.items() if value is None}
    return {**update, "$unset": removed} if removed else update


def failed_steps_fields(failed: FailedSteps) -> dict[str, Any]:
    """Return the fields of a pipeline that removes failed steps."""
    fields: dict[str, Any] = {f"steps.{position}": "$$REMOVE" for position in failed.positions}
    fields["set_aside"] = {"$literal": list(map(step_document, failed.set_aside))} if failed.set_aside else "$$REMOVE"
    return fields | _range_fields(failed.pages)


def page_update(moved: Iterable[int], ranges: Ranges, queue: StoredQueue) -> list[dict[str, Any]]:
    """Return the update that replaces steps by their ranges in a page, and marks the task's queue."""
    fields: dict[str, Any] = {f"steps.{position}": "$$REMOVE" for position in moved}
    revoked_queue = {"$literal": str(replace(queue.shared, is_paged=True))}
    fields["queue"] = {"$cond": ["$revoked", revoked_queue, {"$literal": str(replace(queue, is_paged=True))}]}
    return [{"$set": fields | _range_fields(ranges) | {PAGED_FIELD: PAGED}}]


def _range_fields(ranges: Ranges) -> dict[str, Any]:
    return {f"steps.{position}.pages": {"$literal": list(map(list, own))} for position, own in ranges}


def wait_fields(wait: Wait) -> dict[str, Any]:
    """Return the fields of a pipeline that suspends a task."""
    fields: dict[str, Any] = {"waits_for": {"$literal": wait.target}} if wait.target else {}
    if wait.new_step is not None:
        position, step = wait.new_step
        fields |= {f"steps.{position}": {"$literal": step_document(step)}, "attempts": 0}
        fields |= _group_fields(position, step)
    return fields


def _group_fields(position: int, step: StoredStep) -> dict[str, int]:
    """The task keeps the size of a group for its progress, because the step can fail or move to a page."""
    if step.group_size is None or step.error:
        return {}
    return {"last_group_size": step.group_size, "last_group_position": position}


def forgotten_group_fields(forgotten: FailedSteps | None) -> dict[str, Any]:
    """Return the field of a pipeline that removes that size if its step is among these. None means all steps."""
    is_forgotten = forgotten is None or {"$in": ["$last_group_position", list(forgotten.positions)]}
    return {"last_group_size": {"$cond": [is_forgotten, "$$REMOVE", "$last_group_size"]}}


def result_update(queue: str, position: int, step: StoredStep, *, announces: bool = True) -> list[dict[str, Any]]:
    """Return the update that stores the result of a call, and makes the task due if it waits for that.

    With `announces`, the update then also sets WOKEN, so that a worker learns of the task at once.
    """
    entry = f"steps.{position}"
    is_awaited = {"$eq": ["$waits_for", {"$literal": wait_target(step.kind, step.name)}]}
    # Two stages, because an object would be merged into the one that it replaces.
    first: dict[str, Any] = {entry: "$$REMOVE"}
    if ids := chunk_ids(step.value):
        first |= {"queue": {"$literal": str(StoredQueue.parse(queue).large)}, "chunks": with_chunks(ids)}
    fields = waking({"$or": [is_awaited, IS_RECEIVING]} if step.started_id else is_awaited, 1)
    if not announces:
        del fields[WOKEN]
    if step.is_progress:
        base = {"$cond": ["$retries", "$retries", "$$REMOVE"]}
        # A call that ends beside a failing step must not give that step more retries.
        fields["retries_base"] = {"$cond": [is_awaited, base, "$retries_base"]} if step.started_id else base
    return [{"$set": first}, {"$set": {**fields, entry: {"$literal": step_document(step)}}}]


def continuing_fields(replaced: Mapping[str, Any]) -> tuple[dict[str, Any], list[StoredStep]]:
    """Return the fields that a replacement inherits with a task's id, and the task's steps, each with its signal.

    The fields include the progress, the unread signals, and the undos with the chunks of their results.
    """
    fields: dict[str, Any] = {"replacement": stored_text(replaced, "claim_id")}
    if beginning := read_beginning(replaced):
        fields[BEGINNING] = beginning._asdict()
    if first_ids := replaced.get("first_replaced_by") or replaced.get("replaced_by"):
        fields["first_replaced_by"] = first_ids
    fields |= {name: text for name in ("unique_key", "progress") if (text := stored_text(replaced, name))}
    fields |= {name: True for name in (UNSHARED, UNTIL_FINISHED) if replaced.get(name)}
    try:
        workflow = decode_workflow(replaced)
    except ValueError:
        return fields, []
    if workflow is not None and (undos := [undo for _at, undo in sorted(workflow.undos.items()) if undo.signature]):
        fields["undos"] = {str(at): replace(undo, use=0).document() for at, undo in enumerate(undos)}
        fields["has_undo"] = True
        if ids := [chunk_id for undo in undos for chunk_id in chunk_ids(undo.result)]:
            fields["chunks"] = ids
    if workflow is None or not workflow.received:
        return fields, []
    if workflow.has_read_signal:
        fields["had_read_signal"] = True
    if workflow.waiting_lines:
        fields[WAITING_LINES] = list(workflow.waiting_lines)
    remaining = workflow.unread_signals()
    fields["signals"] = {str(position): signal_document(signal) for position, signal in enumerate(remaining)}
    fields["received"] = workflow.received + 1  # A sender that read the old positions must read again.
    return fields, [replace(step, taken=workflow.signal_of(step)) for step in workflow.steps.values()]


def moves_signals(task: StoredEffect) -> bool:
    """Return whether a task's steps may hold signals or replies."""
    return bool(task.document.get(MOVES_SIGNALS))


def reply_steps(task: StoredEffect) -> list[StoredStep]:
    """Return the replies in a task's document, or none if its steps are malformed."""
    try:
        return [step for step in (decode_workflow(task.document) or Workflow()).steps.values() if step.reply_to]
    except ValueError:
        return []


def signal_receipt_key(effect_id: str, signal_id: str) -> str:
    """Return the key of the receipt which records that a task has taken a signal that its document lacks."""
    return f"outbox-signal-{effect_id}|{signal_id}"


def reply_key(effect_id: str, signal_id: str) -> str:
    """Return the key of a reply whose step has left the task's document."""
    return f"outbox-reply-{effect_id}|{signal_id}"


def has_receipts(task: Mapping[str, Any]) -> bool:
    """Return whether signals or replies may have left a task's document, given its RECEIPT_FIELDS."""
    return bool(
        task.get("replacement") or task.get(KEEPS_REPLIES) or (task.get(MOVES_SIGNALS) and task.get(PAGED_FIELD))
    )


def entries_of(field: str) -> dict[str, Any]:
    """Return the expression for the keys and values of `steps` or `signals`."""
    return {"$objectToArray": {"$cond": [{"$eq": [{"$type": f"${field}"}, "object"]}, f"${field}", {}]}}


_IS_OPEN_CALL = {"$and": ["$$this.v.started_id", {"$not": ["$$this.v.value"]}, {"$not": ["$$this.v.error"]}]}
HAS_OPEN_CALLS = {"$in": [True, {"$map": {"input": entries_of("steps"), "in": _IS_OPEN_CALL}}]}
"""Whether a task has started a call that has not ended."""


def text_of(value: str, otherwise: str) -> dict[str, Any]:
    """Return the expression for a value as a string."""
    return {"$convert": {"input": value, "to": "string", "onError": otherwise, "onNull": otherwise}}


def signal_document(signal: Signal) -> dict[str, Any]:
    """Return the stored form of a signal."""
    return {name: value for name, value in vars(signal).items() if value}


def step_document(step: StoredStep) -> dict[str, Any]:
    """Return the stored form of a step."""
    document = {name: value for name, value in vars(step).items() if value and name != "key"}
    document["kind"] = step.kind.value
    if step.signal is not None:
        document["signal"] = step.signal
    if step.taken:
        document["taken"] = signal_document(step.taken)
    for name in ("signal_names", "awaited", "chosen", "children", "digests"):
        if name in document:
            document[name] = list(document[name])
    if step.pages:
        document["pages"] = list(map(list, step.pages))
    return document
