"""The undos that a run adds and drops. Like steps, they are recognized by name in later runs."""

from __future__ import annotations

import sys
from collections import Counter
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.redaction import without_values
from outbox_core.engine.workflows.steps import BODY, MAX_UNDO_BYTES, MAX_UNDOS, Undo
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.signatures import held_keys, refuse_held_limit
from outbox_core.tasks.sending.routing import is_stored_call
from outbox_core.tasks.values.encoding import encode_value
from outbox_core.workflows.gate import Suspension

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.findings import Findings
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.table import StepTable


class Undos:
    """Nothing here writes. `take_changes` returns what must be written, at the latest before the next work."""

    def __init__(self, task: Any, run: ClaimedTask, gate: RunGate, findings: Findings, table: StepTable) -> None:
        self._task = task
        self._run = run
        self._gate = gate
        self._findings = findings
        self._table = table
        self._undos = dict(table.workflow.undos)
        self._positions = {(undo.name, undo.use): at for at, undo in self._undos.items()}
        self._uses: Counter[str] = Counter()
        self._droppable = [at for at, undo in sorted(self._undos.items()) if not undo.use]
        """The positions of the inherited undos and of those that this run has added, unless it has dropped them."""
        self._newest: dict[str, int] = {}
        """For each name, the number of the step of the undo that this run has last added, unless it has dropped it."""
        self._unwritten: dict[int, Undo] = {}
        self._is_new_behind: dict[int, bool] = {}
        """By position, the undos that only this run has added, and whether an earlier run had gone past that place."""
        self.late_name = ""
        """The name of an undo that seems to follow its step, until that name is used again."""
        wait = table.workflow.open_wait
        self._adds_late_undos = wait is not None and not wait.follows_no_call
        """Whether an earlier run may have added such an undo unchecked, so that refusing it would strand the call."""

    @property
    def has_any(self) -> bool:
        """Whether the task has an undo that it has not dropped."""
        return any(undo.signature for undo in self._undos.values())

    @property
    def may_have_changes(self) -> bool:
        """Whether `take_changes` may return anything."""
        return bool(self._undos or self._unwritten)

    @property
    def has_unwritten(self) -> bool:
        """Whether an undo has been added or dropped since the last write."""
        return bool(self._unwritten)

    @property
    def may_be_renamed(self) -> bool:
        """Whether the run has added a new undo while it is resuming, and has not met all the stored ones."""
        return not self._table.path.has_arrived and any(self._unmet())

    def _unmet(self) -> Iterator[Undo]:
        if self._is_new_behind and not self._table.path.may_skip:
            yield from (undo for undo in self._undos.values() if undo.signature and undo.use > self._uses[undo.name])

    def renamed(self) -> Undo | None:
        """Return a stored undo beside which the run has added a new one for finished work, which both might undo.

        The run has either left it out, or has added it twice, because an undo of its name now comes before it.
        """
        behind = [self._undos[at] for at, is_behind in self._is_new_behind.items() if is_behind]
        if not behind or self._table.path.may_skip:
            return None
        stored = self._table.workflow.undos.values()
        shifted = (one for one in stored if one.signature and any(replace(new, use=one.use) == one for new in behind))
        steps = self._table.steps
        unmet = (one for one in self._unmet() if not ((step := steps.get(one.step_key)) and step.in_handler))
        return next(chain(unmet, shifted), None)

    def drop_replaced(self, next_step: StepKey) -> None:
        """Drop the stored undo of a step that is about to be repeated, if the run has added another one instead."""
        for undo in [one for one in self._unmet() if one.step_key == next_step]:
            self._change(self._positions[undo.name, undo.use], undo.dropped(is_after_step=True))

    def add(self, name: str, signature: Any, *, on_failure: bool) -> None:
        """Add an undo for the next step of this name, unless an earlier run has."""
        with self._gate.lock:
            self._require_running()
            self._uses[name] += 1
            use = self._uses[name]
            steps_so_far = self._table.numbers.count(name)
            if use <= steps_so_far and not signature.immutable:
                self._adds_late_undos |= (name, use) in self._positions
                self.late_name = "" if self._adds_late_undos else name
            if not signature.immutable and self._newest.get(name) == steps_so_far + 1:
                raise InvalidInputError(
                    f"add_undo({name!r}): an earlier undo still waits for the next step of this name; "
                    "give each undo and its step their own name"
                )
            position = self._positions.get((name, use))
            if position is None or self._is_open(self._undos[position]):
                undo = self._new_undo(name, use, steps_so_far + 1, signature, on_failure=on_failure)
                if position is None and signature.immutable:
                    self._replace_inherited(undo)
                self._put(undo)
            if position is None and self._positions[name, use] not in self._table.workflow.undos:
                self._is_new_behind[self._positions[name, use]] = self._is_behind()
            self._droppable.append(self._positions[name, use])
            if not signature.immutable:  # Otherwise it gets no result, so its step does not matter.
                self._newest[name] = steps_so_far + 1

    def _is_behind(self) -> bool:
        """Return whether an earlier run has gone past this place. It may not have entered a handler or a branch."""
        path = self._table.path
        if path.has_arrived or sys.exception() or not self._table.numbers.body():
            return False
        return bool((path.expected and not path.expected.beside_branches) or path.step_ahead(runners=[BODY]))

    def _is_open(self, undo: Undo) -> bool:
        """Return whether an undo's step is still to be done, so that this run's signature replaces the stored one.

        That revives an undo which was dropped after a step that will be repeated, as after a retry.
        """
        key = undo.step_key
        has_outcome = key in self._table.steps or any(step.key == key for step in self._table.workflow.set_aside)
        return bool(undo.step_number) and not has_outcome

    def _new_undo(self, name: str, use: int, number: int, signature: Any, *, on_failure: bool) -> Undo:
        task = self._task
        keys = [*held_keys({"chord": task.request.chord, "chain": task.request.chain}), *self._run.held_keys]
        refuse_held_limit(task.app, signature, keys)
        encoded = encode_value(task.app, task.serializer, f"the undo of {name!r}", signature)
        return Undo(name, use, number, encoded, on_failure=on_failure, held_keys=tuple(keys))

    def _replace_inherited(self, undo: Undo) -> None:
        """Give an undo that takes no result the position of its inherited copy, if there is one."""
        for position in self._droppable:
            other = self._undos[position]
            if not other.use and (other.name, other.signature) == (undo.name, undo.signature):
                self._positions[undo.name, undo.use] = position
                self._droppable.remove(position)
                return

    def _put(self, undo: Undo) -> None:
        position = self._positions.get((undo.name, undo.use), max(self._undos, default=-1) + 1)
        try:
            _require_room((self._undos | {position: undo}).values())
        except InvalidInputError as error:
            self._gate.refuse(error)
            raise
        self._positions[undo.name, undo.use] = position
        if undo != self._undos.get(position):
            self._change(position, undo)

    def drop(self, name: str) -> None:
        """Drop the latest undo of this name. It stays stored, so that a later run does not add it again."""
        with self._gate.lock:
            self._require_running()
            position = next((at for at in reversed(self._droppable) if self._undos[at].name == name), None)
            if position is None:
                raise InvalidInputError(f"drop_undo: the task has no undo {name!r}")
            self._droppable.remove(position)
            self._newest.pop(name, None)
            undo = self._undos[position]
            if undo.signature:
                self._change(position, undo.dropped(is_after_step=undo.step_number <= self._table.numbers.count(name)))

    def _require_running(self) -> None:
        if self._gate.stopped is not None or self._gate.is_closed:
            raise Suspension

    def _change(self, position: int, undo: Undo) -> None:
        self._undos[position] = self._unwritten[position] = undo

    def check_late(self, next_step: str = "") -> None:
        """Check that an undo which follows a step of its name is for the very next step."""
        name, self.late_name = self.late_name, ""
        if name and name != next_step:
            self._findings.fail(Check.UNDO_AFTER_STEP, f"add_undo({name!r}) follows its step")

    def check_steps_exist(self) -> None:
        """Report an undo that waits for a result, if the task ends without any step of its name.

        The task's work is done by then, so only the test kit fails it.
        """
        name = next((name for name in self._newest if not self._table.numbers.count(name)), "")
        if name and self._gate.stopped is None:
            is_in_test = bool(self._task.app.outbox._substitute)  # noqa: SLF001 - `OutboxTest` sets it
            what = f"has called add_undo({name!r}), but has no step of that name"
            self._findings.report(Check.UNDO_WITHOUT_STEP, what, fails=is_in_test)

    def take_changes(self) -> dict[int, Undo]:
        """Return and forget the undos that were added or dropped, by position. Hold the gate's lock."""
        if self._undos:
            self._drop_repeated(has_ended=False)
        changes, self._unwritten = self._unwritten, {}
        return changes

    def pass_on(self, replacement: Any, hidden: Sequence[str]) -> None:
        """Give each undo the result of its step, because the task's replacement has none of its steps."""
        with self._gate.lock:
            self._drop_repeated(has_ended=True)
            undos = {at: self._with_result(undo) for at, undo in self._undos.items() if undo.signature}
            if any(undo.use and undo.result for undo in undos.values()):
                secrets = [*hidden, *self._table.secrets()]
                for at, undo in undos.items():
                    if without_values(undo.result, secrets) != undo.result:
                        undos[at] = replace(undo, has_secret=True)
            require_heir(self._task.app, undos.values(), replacement)
            _require_room(undos.values())
            self._unwritten |= {at: undo for at, undo in undos.items() if undo != self._undos[at]}

    def _drop_repeated(self, *, has_ended: bool) -> None:
        """Drop the undos that would make the same call as an inherited one. That depends on their steps' results."""
        inherited = {_call_of(undo) for undo in self._undos.values() if undo.signature and not undo.use}
        signatures = {call[:2] for call in inherited}
        for position, undo in list(self._undos.items()) if inherited else ():
            if undo.use and (undo.name, undo.signature) in signatures:
                step = self._table.steps.get(undo.step_key)
                is_known = has_ended or (step is not None and step.is_settled(self._run.now()))
                if is_known and _call_of(self._with_result(undo)) in inherited:
                    self._change(position, undo.dropped(is_after_step=True))

    def _with_result(self, undo: Undo) -> Undo:
        step = self._table.steps.get(undo.step_key) if undo.use else None
        return undo if step is None else replace(undo, result=self._encoded_result(step))

    def _encoded_result(self, step: StoredStep) -> str:
        if step.signal is None:
            return step.value
        return encode_value(self._task.app, self._task.serializer, f"step {step.label!r}", self._table.value_of(step))


def _call_of(undo: Undo) -> tuple[str, str, str, bool]:
    return undo.name, undo.signature, undo.result, undo.on_failure


def require_heir(app: Any, undos: Iterable[Undo], replacement: Any) -> None:
    """Raise InvalidInputError unless a task's replacement can take over its undos."""
    if any(undo.signature for undo in undos) and not is_stored_call(app, replacement):
        raise InvalidInputError("a task with an undo can be replaced only by one durable task; use step.call")


def _require_room(undos: Iterable[Undo]) -> None:
    sizes = [len(undo.signature) + len(undo.result) for undo in undos]
    if len(sizes) > MAX_UNDOS or sum(sizes) > MAX_UNDO_BYTES:
        raise InvalidInputError(f"a task has at most {MAX_UNDOS} undos with {MAX_UNDO_BYTES} bytes; pass ids")
