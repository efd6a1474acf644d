"""Everything about one task, found by its id alone."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.common.ids import as_id, encodable
from outbox_core.common.redaction import redact, redact_value, without_values
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.states import State
from outbox_core.operations.explain.context import ExplainContext
from outbox_core.operations.explain.targets import explain_stored
from outbox_core.operations.masking import ShownCharge, call_for_display, charges_for_display
from outbox_core.operations.tasks.latest_steps import with_latest_steps
from outbox_core.operations.tasks.lookup import find_task, with_arguments
from outbox_core.operations.tasks.model import call_text, error_text, stored_task
from outbox_core.operations.tasks.progress import progress_of
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.operations.tasks.store.workflows import MongoWorkflows
from outbox_core.operations.tasks.undos import UndoSummary, read_undos, shows_undos, undo_status
from outbox_core.tasks.display import MAX_PAYLOAD_CHARS, hidden_in_task, hides_arguments, json_text
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.limits import Limits
    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_entries import ReplacedCall
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.explain.model import EffectExplanation
    from outbox_core.operations.tasks.model import StoredTask


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskDetail:
    """A task at server time `now`. `status` is one sentence, and `reasons` say why it has not run or finished.

    `arguments`, `result` and `traceback` are whole, without secrets. Only the result backend "outbox" stores a
    `result`. `explanation` has the runs, steps, signals and operators' actions. `log` has the last lines of
    the run that `traceback` belongs to. `indented_arguments` has the same arguments on several lines, and is
    empty if that would be too long for Flower to show in full.

    `skipped_wait` is a wait to which a run did not return, and went on. `patches` has the answers of `patched`.

    `undos` are in the order in which they run, and `undo_status` is one sentence about them.

    `limits` has its key and its cost under each limit that has a function for them.

    `replaced` has the last ten calls that had this id before a replacement, newest first.
    """

    task: StoredTask
    now: datetime
    status: str
    reasons: Sequence[str]
    arguments: str
    result: str
    traceback: str
    explanation: EffectExplanation
    log: str = ""
    indented_arguments: str = ""
    skipped_wait: str = ""
    patches: Mapping[str, bool] = field(default_factory=dict)
    undos: Sequence[UndoSummary] = ()
    undo_status: str = ""
    limits: Sequence[ShownCharge] = ()
    replaced: Sequence[ReplacedCall] = ()


def task_detail(
    store: Store,
    limits: Limits,
    any_id: object,
    tenant_id: str | None,
    own_quotas: Mapping[str, tuple[Quota, ...]] | None = None,
) -> TaskDetail:
    """Describe a task, given its task id or effect id. Raises EffectNotFoundError or InvalidInputError."""
    (effect,) = with_arguments(store, [find_task(store, as_id(any_id), tenant_id)])
    context = ExplainContext(store.tenant(effect.tenant_id), limits, store.pauses.all(), store)
    context.own_quotas = own_quotas or {}
    if effect.state == State.CLAIMED:
        effect = effect.with_started(store.part(MongoSearch).started(context.now))
    progress = progress_of(store, [effect]).get(effect.effect_id, "")
    effect, earlier = with_latest_steps(store, effect)
    explanation = explain_stored(context, effect.effect_id, effect, data=True, earlier=earlier)
    task = stored_task(effect, context.now, progress, context.only_default_queue)
    arguments, indented = argument_texts(effect)
    undos = (
        read_undos(store.part(MongoWorkflows), effect.tenant_id, effect.task_id, context.now)
        if shows_undos(effect)
        else ()
    )
    return TaskDetail(
        task=task,
        now=context.now,
        status=explanation.status or (explanation.row.text if explanation.row else ""),
        reasons=explanation.reasons,
        arguments=arguments,
        indented_arguments=indented,
        result=_printable(result_text(effect, earlier.secrets)) if task.state is TaskState.SUCCEEDED else "",
        traceback="" if task.state is TaskState.SUCCEEDED else _printable(error_text(effect, effect.traceback)),
        log="" if task.state is TaskState.SUCCEEDED else _printable(error_text(effect, effect.log)),
        explanation=explanation,
        skipped_wait=explanation.skipped_wait,
        patches=explanation.patches,
        undos=undos,
        undo_status=undo_status(effect, undos),
        limits=charges_for_display(effect),
        replaced=tuple(effect.replaced_calls),
    )


def argument_texts(effect: StoredEffect) -> tuple[str, str]:
    """Return the `arguments` and `indented_arguments` of a `TaskDetail`."""
    call = call_for_display(effect)
    arguments = _printable(call_text(call))
    indented = _printable(call_text(call, indent=2)) if len(arguments) <= MAX_PAYLOAD_CHARS else ""
    return arguments, indented if len(indented) <= MAX_PAYLOAD_CHARS else ""


def result_text(effect: StoredEffect, secrets: Sequence[str]) -> str:
    """Return the result that a task has stored, without its own secrets and these."""
    stored = effect.result
    if not stored:
        return ""
    if hides_arguments(effect):
        return "(hidden)"
    meta = read_message(stored)
    if "result" not in meta:
        return "(not stored as JSON)"
    if meta.get("status") != "SUCCESS":
        return ""
    return without_values(json_text(redact_value(meta["result"])), [*secrets, *hidden_in_task(effect)])


def _printable(text: str) -> str:
    return encodable(redact(text))
