"""Build the signature of an undo, with the result of its step as the first argument."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from celery.canvas import signature

from outbox_core.engine.workflows.chords import task_ids
from outbox_core.tasks.canvas.signatures import WITHIN_KEYS
from outbox_core.tasks.values.encoding import decode_value
from outbox_core.workflows.calls import is_group_call

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Tenant
    from outbox_core.engine.workflows.chord_writes import Shape
    from outbox_core.engine.workflows.steps import Undo, Workflow


class UndoSignatures:
    """The undos of one task. `serializer` is that task's."""

    def __init__(self, app: Any, store: Tenant, workflow: Workflow, serializer: str) -> None:
        self._app = app
        self._store = store
        self._workflow = workflow
        self._serializer = serializer
        self._steps = {step.key: step for step in (*workflow.set_aside, *workflow.steps.values())}

    def of(self, undo: Undo, held_key: str) -> Any:
        """Return the signature to call. It needs none of the ordering keys that are held until it has ended."""
        stored = signature(self._decoded(undo.signature), app=self._app)
        keys = [*stored.options.get(WITHIN_KEYS, ()), *undo.held_keys, held_key]
        return stored.clone((self._result(undo),)).set(**{WITHIN_KEYS: keys})

    def _result(self, undo: Undo) -> Any:
        if not undo.use:
            return self._decoded(undo.result) if undo.result else None
        step = self._steps.get((undo.name, undo.step_number))
        if step is None:
            return None
        if step.value:
            return self._decoded(step.value)
        if signal := self._workflow.signal_of(step):
            return json.loads(signal.value)
        return self._late_result(step.chord_id) if step.chord_id else None

    def _late_result(self, chord_id: str) -> Any:
        """Return the result of a `step.call` whose tasks have all finished, but too late for the step."""
        chord = self._store.effects.chord(chord_id)
        if chord is None:
            return None
        values = {one: part.value if part.succeeded else part.late_value for one, part in chord.parts.items()}
        if not all(map(values.get, task_ids(chord.shape))):
            return None

        def results(shape: Shape) -> list[Any]:
            return [self._decoded(values[item]) if isinstance(item, str) else results(item) for item in shape]

        return results(chord.shape) if is_group_call(self._app, chord) else results(chord.shape)[0]

    def _decoded(self, text: str) -> Any:
        return decode_value(self._app, self._serializer, text)
