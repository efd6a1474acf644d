"""The stored form of a task's steps and signals: objects in its effect, whose keys are positions."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter

from outbox_core.effects.steps import Signal, StepKind, Workflow, wait_target

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.effects.steps import Recipient, Step

WORKFLOW_FIELDS = ("steps", "signals", "received")
WOKEN = "woken"
"""The field that a delivery changes if it makes the task due. Workers watch it, and read the queue from its value."""


@cache
def _adapter() -> TypeAdapter[Workflow]:
    return TypeAdapter(Workflow)


def decode_workflow(document: Mapping[str, Any]) -> Workflow | None:
    """Decode the steps and signals of an effect, if it has any. Raises ValueError if they are malformed."""
    if "steps" not in document and "received" not in document:
        return None
    workflow = _adapter().validate_python({name: document[name] for name in WORKFLOW_FIELDS if name in document})
    if document.get("received") != (workflow.received or None):  # Updates compare the stored value.
        raise ValueError("received is not a positive number")
    if any(step.signal is not None and step.signal not in workflow.signals for step in workflow.steps.values()):
        raise ValueError("a step has taken a signal that is not stored")
    return workflow


def step_update(position: int, step: Step, lease_ends: datetime | None) -> dict[str, Any]:
    """Return the update that records a step.

    It is not a pipeline, which would cost more with each earlier step. A step is progress, so crashes are counted anew.
    """
    fields = {f"steps.{position}": _step_document(step), "attempts": 0}
    return {"$set": fields if lease_ends is None else {**fields, "not_before": lease_ends}}


def delivery_update(recipient: Recipient, position: int, item: Step | Signal) -> list[dict[str, Any]]:
    """Return the update that stores a signal or an ended call, and makes the task due if it waits for that."""
    if isinstance(item, Signal):
        entry = {f"signals.{position}": {"$literal": dict(vars(item))}}
        target = wait_target(StepKind.WAIT_FOR, item.name)
    else:
        entry = {f"steps.{position}": {"$literal": _step_document(item)}}
        target = wait_target(item.kind, item.name)
    received = recipient.workflow.received + 1
    waits = {"$eq": ["$waits_for", {"$literal": target}]}
    fields = {
        "received": received,
        "not_before": {"$cond": [waits, {"$min": ["$not_before", "$$NOW"]}, "$not_before"]},
        WOKEN: {"$cond": [waits, {"$literal": f"{received}|{recipient.queue}"}, f"${WOKEN}"]},
    }
    # Two stages, because an object would be merged into the one that it replaces.
    return [{"$set": {**fields, **dict.fromkeys(entry, "$$REMOVE")}}, {"$set": entry}]


def untaken_signals(replaced: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that pass a replaced task's remaining signals to the task that takes over its id."""
    try:
        workflow = decode_workflow(replaced)
    except ValueError:
        return {}
    if workflow is None or not workflow.received:
        return {}
    taken = {step.signal for step in workflow.steps.values()}
    remaining = [signal for position, signal in sorted(workflow.signals.items()) if position not in taken]
    signals = {str(position): dict(vars(signal)) for position, signal in enumerate(remaining)}
    return {"signals": signals, "received": workflow.received + 1}  # A sender that read the old positions reads again.


def _step_document(step: Step) -> dict[str, Any]:
    document = {name: value for name, value in vars(step).items() if value}
    document["kind"] = step.kind.value
    if step.signal is not None:
        document["signal"] = step.signal
    if step.children:
        document["children"] = list(step.children)
    return document
