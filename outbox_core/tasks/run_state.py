"""How far one run of a task has come."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from outbox_core.common.redaction import hidden_values
from outbox_core.tasks.display import masked_parameters

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


@dataclass(slots=True)
class RunState:
    """The state that the parts of an `Attempt` share."""

    request: Mapping[str, Any] = field(default_factory=dict)
    """The fields of Celery's request, once the tracer has been called."""
    transaction: object = None
    """The transaction in which the body was called, if any."""
    body_started: bool = False
    body_ended: bool = False
    is_replacing: bool = False
    """Whether what is stored now takes the task's place."""
    is_settled: bool = False
    """Whether the outcome has been committed or returned, so that no call can be added to it."""

    @property
    def is_ending(self) -> bool:
        """Whether the body has ended, or will never start, so that what is stored now belongs to the outcome."""
        before_start_raised = not self.body_started and sys.exception() is not None
        return self.body_ended or before_start_raised

    def secrets(self, parameters: Sequence[str]) -> list[str]:
        """Return the values of the call's secret arguments, given the task's positional parameters."""
        request = self.request
        return hidden_values(request.get("args", ()), request.get("kwargs"), masked_parameters(parameters, request))
