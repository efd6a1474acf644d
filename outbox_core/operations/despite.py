"""Decide whether an operator may retry a task that has finished steps after its error; see `--despite`."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.redaction import without_values
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.workflows.steps import require_name
from outbox_core.engine.workflows.store.after_error import (
    done_after_error,
    failed_calls,
    handlers_of_calls,
    is_ended_by_undo,
)
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.display import hidden_in_message, name_mask

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant

    _Caller = tuple[StoredEffect, dict[str, tuple[str, ...]]]

_LISTED = 10
_LOOSE_CALL = Check.CALL_OUTSIDE_STEP.id


@dataclass(frozen=True, slots=True)
class _Finding:
    """The steps that have followed the error of a task, which is the retried one, a called one or a caller."""

    task: StoredEffect
    steps: tuple[str, ...]
    refuses_retry: bool


class Callers:
    """Finds the workflows that have handled a task's failure. Each is read once, because it may have called many."""

    def __init__(self, store: Tenant) -> None:
        self._store = store
        self._read: dict[str, _Caller | None] = {}

    def of(self, task: StoredEffect) -> Iterator[tuple[StoredEffect, tuple[str, ...]]]:
        """Yield each workflow above a called task, with the steps in which it has handled the failure."""
        below = {task.task_id}
        while task.members and (found := self._parent(task)) and found[0].task_id not in below:
            task, handlers = found
            yield task, tuple(name for task_id in sorted(below) for name in handlers.get(task_id, ()))
            below.add(task.task_id)

    def _parent(self, task: StoredEffect) -> _Caller | None:
        parent_id = read_message(task.message).get("parent_id")
        if not isinstance(parent_id, str):
            return None
        if parent_id not in self._read:
            self._read[parent_id] = None
            for found in self._store.effects.relatives([parent_id], with_message=True):
                parent = with_paged_steps(self._store, found)
                self._read[parent_id] = (parent, handlers_of_calls(parent))
        return self._read[parent_id]


class RetryReview:
    """What a retry of one failed task would go on in spite of, given the steps that the operator has named."""

    def __init__(
        self, store: Tenant, task: StoredEffect, request: OperatorRequest | None = None, callers: Callers | None = None
    ) -> None:
        """Without a `request`, review a retry that names no step and keeps them all."""
        despite, forgotten = (request.despite, request.step_positions) if request else ((), ())
        from_start = request is not None and request.from_start
        self._store = store
        self._task = task
        # A retry from a step or from the start cancels the failed calls.
        tasks = [task] if forgotten or from_start else [task, *failed_calls(store, task, with_message=True)]
        self._tasks = [with_paged_steps(store, one) for one in tasks]
        self.called = [one.effect_id for one in tasks[1:]]
        """The failed tasks that run again with it."""
        self._open: list[_Finding] = []
        self.accepted: list[StoredEffect] = []
        """The tasks of which the operator has named every such step."""
        for one in () if from_start else self._tasks:
            done = done_after_error(one, forgotten)
            if unnamed := _unnamed(one, done.steps, despite):
                self._open.append(_Finding(one, unnamed, done.refuses_retry))
            elif done.steps:
                self.accepted.append(one)
        self._callers = list((callers or Callers(store)).of(task))
        for caller, steps in self._callers:
            if unnamed := _unnamed(caller, steps, despite):
                self._open.append(_Finding(caller, unnamed, refuses_retry=True))

    @property
    def missing(self) -> tuple[str, ...]:
        """The names without which the retry is refused."""
        return tuple(dict.fromkeys(name for found in self._open if found.refuses_retry for name in found.steps))

    @property
    def names(self) -> set[str]:
        """The names that `despite` may have."""
        names: set[str] = set()
        for task in self._tasks:
            finished = (step.name for step in task.steps.values() if step.has_worked)
            names.update(*_masked(task, (*finished, *done_after_error(task).steps)).items())
        for caller, steps in self._callers:
            names.update(*_masked(caller, steps).items())
        return set(map(_as_shown, names))

    @property
    def problem(self) -> str:
        """Why the retry is refused."""
        findings = [found for found in self._open if found.refuses_retry]
        texts = (_what_happened(self._subject(found.task), found.steps) for found in findings[:_LISTED])
        return "; ".join(texts)

    def report(self) -> SettleReport:
        """Return the refusal, or else the warnings with which the retry proceeds. It counts no task as `settled`."""
        if problem := self.undone_call:
            return SettleReport(failed=1, failures={self._task.effect_id: problem})
        if missing := self.missing:
            reason = f"{self.problem}; if a retry is still safe, add {despite_flags(missing)}"
            return SettleReport(failed=1, failures={self._task.effect_id: reason}, needs_despite=missing)
        warnings = (
            f"{_what_happened(f'a call of {found.task.name}', found.steps)}, which a retry does not undo; to confirm "
            f"that this is safe, add {despite_flags(found.steps)}"
            for found in self._open
        )
        return SettleReport(warnings=tuple(dict.fromkeys(warnings)))

    @property
    def undone_call(self) -> str:
        """Why the retry is refused whatever `despite` names, or "".

        A worker would raise a new error from a call that cannot continue, which the workflow might take for the call's.
        """
        for caller in self._tasks if any(one.undone_by for one in self._tasks[1:]) else ():
            for call in () if caller.undone_by else caller.still_set_aside:
                if call.children and is_ended_by_undo(self._store, call):
                    return (
                        f"in step {name_mask(caller)(call.name)!r}, {self._subject(caller)} has called a task that was "
                        "undone and cannot run again; retry it with --from-start, or with --from-step at an earlier "
                        "step, or cancel it"
                    )
        return ""

    def _subject(self, task: StoredEffect) -> str:
        relation = "caller" if any(task is caller for caller, _steps in self._callers) else "called task"
        return "it" if task.effect_id == self._task.effect_id else f"its {relation} {task.name} ({task.task_id})"


def _unnamed(task: StoredEffect, steps: Sequence[str], despite: Sequence[str]) -> tuple[str, ...]:
    """Return the masked names of the steps that the operator has not named."""
    masked = _masked(task, steps) if steps else {}
    return tuple(shown for name, shown in masked.items() if {_as_shown(name), _as_shown(shown)}.isdisjoint(despite))


def _masked(task: StoredEffect, names: Iterable[str]) -> dict[str, str]:
    secrets = hidden_in_message(task.message)
    return {name: without_values(name, secrets) for name in names}


def _as_shown(name: str) -> str:
    """Return a name without repeated spaces, which a command that was copied from a table or a web page has lost."""
    return " ".join(name.split())


def _what_happened(subject: str, names: Sequence[str]) -> str:
    steps = [name for name in names if name != _LOOSE_CALL]
    parts = ["made a call outside a step, which a retry repeats"] if _LOOSE_CALL in names else []
    if steps:
        parts.append(f"finished the step{'s' * (len(steps) > 1)} {', '.join(map(repr, steps))} after its error")
    return f"{subject} {', and '.join(parts)}"


def despite_flags(names: Iterable[str]) -> str:
    """Return the options that name these steps, quoted for a shell."""
    return " ".join(f"--despite {shlex.quote(name)}" for name in names)


def with_despite(request: OperatorRequest, despite: object) -> OperatorRequest:
    """Return the request with the steps that an operator has named. Raises InvalidInputError."""
    names = [despite] if isinstance(despite, str) else despite
    if not isinstance(names, list | tuple | set | frozenset):
        raise InvalidInputError(f"despite: {despite!r:.60} must be a list of step names")
    shown = (_as_shown(require_name(name, "despite")) for name in names)
    return replace(request, despite=tuple(dict.fromkeys(shown)))
