"""Who has asked for a change of stored work, and why."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.common.ids import require_id
from outbox_core.common.redaction import redact_text
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from outbox_core.engine.workflows.pages import Ranges

_MAX_BY_CHARS = 200

MAX_WHY_CHARS = 300
"""Maximum stored length of an operator's reason or a consumer's stop reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OperatorRequest:
    """Who requested an action and why, for the audit log. `operation` identifies one command across its retries.

    A replay `from_start` forgets a task's steps. One `from_step` forgets those at `step_positions`.
    `despite` names steps that have followed an error. `accepted` has the id and claim of each task that it covers.
    With `accept_changes`, a task that is made due or retried loses its open wait, and may leave its path.
    `terminate` and `without_undo` say how a task is stopped, and also apply to the tasks that it waits for.
    """

    by: str
    why: str
    operation: str
    from_start: bool = False
    from_step: str = ""
    step_positions: tuple[int, ...] = ()
    accept_changes: bool = False
    terminate: bool = False
    without_undo: bool = False
    at_deadline: bool = False
    """Whether the task is stopped because its own deadline has passed."""
    is_automatic: bool = False
    """Whether a worker pauses a subscription because its endpoint is gone."""
    despite: tuple[str, ...] = ()
    accepted: tuple[tuple[str, str], ...] = ()
    called: tuple[str, ...] = ()
    """The effect ids of the failed tasks that run again with the retried ones. `accept_changes` covers them too."""
    kept_pages: Ranges = ()
    """What remains of the task's pages without the steps at `step_positions`."""


def operator_request(by: object, why: object, operation: str) -> OperatorRequest:
    """Build a request, with secrets masked. Raises InvalidInputError unless `by` and `why` are each one line."""
    return OperatorRequest(
        by=_require_line(by, "by", _MAX_BY_CHARS, "the operator's name"),
        why=_require_line(why, "why", MAX_WHY_CHARS, "the reason"),
        operation=require_id(operation, "operation"),
    )


def _require_line(text: object, name: str, max_chars: int, description: str) -> str:
    if not isinstance(text, str) or not text.strip() or len(text) > max_chars or not text.isprintable():
        raise InvalidInputError(
            f"{name}: give {description} in one line of up to {max_chars} characters for the audit log"
        )
    return redact_text(text)[:max_chars]
