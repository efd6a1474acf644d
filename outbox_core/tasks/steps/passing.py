"""Pass the steps in pages quickly, because every run of a long workflow meets them all again."""

from __future__ import annotations

import sys
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from outbox_core.tasks.steps.arguments import Arguments, LoopArguments
from outbox_core.tasks.steps.checked import CheckedStepLog

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.workflows.steps import StepKey, StepKind, StoredStep
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.steps.arguments import Given


class PassingStepLog(CheckedStepLog):
    """Leaves a paged step to the full checks if its arguments differ, or if anything else is unusual."""

    def __init__(self, task: Any, run: ClaimedTask, is_leaving: Callable[[], bool], transaction: object) -> None:
        super().__init__(task, run, is_leaving, transaction)
        self._loops: dict[str, LoopArguments] = defaultdict(LoopArguments)

    def _paged(self, key: StepKey) -> StoredStep | None:
        position = self._positions.get(key)
        return None if position is None or position in self._in_document else self._steps[key]

    def arguments(self, key: StepKey, given: Given) -> Arguments:
        """Return the stored hashes of a paged step, if its simple arguments are what they were."""
        step = self._paged(key)
        if step is None or step.argument_keys or self._misplaced.expects_misplaced:
            return super().arguments(key, given)
        if not self._loops[step.name].match(step.arguments, given):
            return super().arguments(key, given)
        self._misplaced.note_unread(step.name)
        return Arguments(step.arguments)

    def pass_paged(self, key: StepKey, kind: StepKind, arguments: Arguments) -> StoredStep | None:
        """Pass and return a step if it is in a page, and has the arguments that it had."""
        step = None if arguments.content else self._paged(key)
        if step is None or step.kind is not kind:
            return None
        with self._lock:
            branch = self._numbers.body()
            if branch is None or self._is_unusual(key):
                return None
            if self.output is not None:
                self.output.end_section()
            self._values.note_same(step.name, step.arguments)
            self._keys.note_same(step.name, "")
            self._after_errors.note_begun(key, branch, None)
            self.path.note_begun(step)
            self.path.note_finished(self._positions[key], branch)
            self._note_passed(step)
        return step

    def _is_unusual(self, key: StepKey) -> bool:
        has_ended = self.stopped or self.refusal or self._closed
        is_busy = self.in_progress or self.unawaited or self._raised or self._cancelled or sys.exception()
        has_doubt = self.outside.sent.has_new_calls or self._late_undo or self._values.has_changed(key[0])
        return bool(has_ended or is_busy or has_doubt) or self.path.is_expected(*key)
