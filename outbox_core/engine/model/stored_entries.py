"""Read the entries inside a stored effect through typed properties: its history, steps and signals.

As in `StoredEffect`, a missing or damaged field is read as "", 0, False or None.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.payload import stored_count, stored_ids, stored_text, stored_time
from outbox_core.engine.workflows.steps import PageRange

if TYPE_CHECKING:
    from collections.abc import Mapping

_MAX_RUN_MS = 10**12


class RunTimes(NamedTuple):
    """When a task's function started, and how long it ran."""

    started_at: datetime
    duration: timedelta


@dataclass(frozen=True, slots=True)
class ReplacedCall:
    """What is kept of a call after its replacement has taken over its id. It has none of the application's data."""

    number: int
    """Which call with that id it was, counting from 1."""
    name: str
    called_at: datetime | None
    replaced_at: datetime | None
    steps: int


def read_run_times(document: Mapping[str, Any]) -> RunTimes | None:
    """Return the run times in an effect or a history entry, or None if they are missing or from an earlier claim."""
    claimed_at = stored_time(document, "claimed_at")
    match document.get("ran"):
        case [datetime() as started_at, int(milliseconds)] if claimed_at and started_at >= claimed_at:
            return RunTimes(started_at, timedelta(milliseconds=min(milliseconds, _MAX_RUN_MS)))
    return None


@dataclass(frozen=True, slots=True)
class UndoEntry:
    """An undo that a task has added."""

    document: Mapping[str, Any]

    @property
    def name(self) -> str:
        """The name of the step whose work it undoes."""
        return stored_text(self.document, "name")

    @property
    def signature(self) -> str:
        """Its encoded signature, or "" if it was dropped."""
        return stored_text(self.document, "signature")

    @property
    def result(self) -> str:
        """The encoded result of its step, if it was inherited from a replaced task."""
        return stored_text(self.document, "result")

    @property
    def step_key(self) -> tuple[str, int] | None:
        """The name and number of its step, or None if it was inherited from a replaced task."""
        return (self.name, stored_count(self.document, "step_number")) if self.document.get("use") else None

    @property
    def on_failure(self) -> bool:
        """Whether it also runs when the task fails."""
        return self.document.get("on_failure") is not False


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """An entry of an effect's history, which records a failure, a suspension or an operator's action."""

    document: Mapping[str, Any]

    @property
    def edge(self) -> str:
        """The name of the change of state, from `engine/model/states.py`."""
        return stored_text(self.document, "edge")

    @property
    def at(self) -> datetime | None:
        """When the state changed."""
        return stored_time(self.document, "at")

    @property
    def claim_id(self) -> str:
        """The claim that ended."""
        return stored_text(self.document, "claim_id")

    @property
    def claimed_by(self) -> str:
        """The id of the claim's worker."""
        return stored_text(self.document, "claimed_by")

    @property
    def claimed_at(self) -> datetime | None:
        """When the claim began."""
        return stored_time(self.document, "claimed_at")

    @property
    def run_times(self) -> RunTimes | None:
        """When the function ran during the claim."""
        return read_run_times(self.document)

    @property
    def error(self) -> str:
        """The failure's message."""
        return stored_text(self.document, "error")

    @property
    def error_class(self) -> str:
        """The name of the failure's class."""
        return stored_text(self.document, "error_class")

    @property
    def by(self) -> str:
        """The operator's name."""
        return stored_text(self.document, "by")

    @property
    def why(self) -> str:
        """The operator's reason."""
        return stored_text(self.document, "why")

    @property
    def accepts_changes(self) -> bool:
        """Whether the operator has dropped the task's open wait."""
        return bool(self.document.get("accept_changes"))

    @property
    def operation(self) -> str:
        """The id of the operator's command."""
        return stored_text(self.document, "operation")


@dataclass(frozen=True, slots=True)
class StepEntry:
    """A stored step of a task, which may be damaged. A worker that runs the task reads a `StoredStep` instead."""

    document: Mapping[str, Any]

    @property
    def kind(self) -> str:
        """A value of `StepKind`."""
        return stored_text(self.document, "kind")

    @property
    def name(self) -> str:
        """The name that the task gave it."""
        return stored_text(self.document, "name")

    @property
    def number(self) -> int:
        """The number that distinguishes it from other steps with the same name."""
        return stored_count(self.document, "number")

    @property
    def reply_to(self) -> str:
        """The id of the signal that it answers."""
        return stored_text(self.document, "reply_to")

    @property
    def began(self) -> datetime | None:
        """When it started."""
        return stored_time(self.document, "began")

    @property
    def at(self) -> datetime | None:
        """When it was last stored."""
        return stored_time(self.document, "at")

    @property
    def until(self) -> datetime | None:
        """The end of a sleep, or the timeout of a wait."""
        return stored_time(self.document, "until")

    @property
    def value(self) -> str:
        """What it returned, encoded as the only argument of a call."""
        return stored_text(self.document, "value")

    @property
    def has_error(self) -> bool:
        """Whether it has failed."""
        return "error" in self.document

    @property
    def error(self) -> str:
        """Its exception, as JSON."""
        return stored_text(self.document, "error")

    @property
    def caught(self) -> bool:
        """Whether the task caught the step's exception and continued."""
        return self.document.get("caught") is True

    @property
    def in_handler(self) -> bool:
        """Whether it began while the task was handling an exception."""
        return self.document.get("in_handler") is True

    @property
    def blocks_retry(self) -> bool:
        """Whether it began in an exception handler, in an app that refuses a retry after it."""
        return self.document.get("blocks_retry") is True

    @property
    def handled_by(self) -> str:
        """For a step that was set aside, the label of a step that the task has run because of its failure."""
        return stored_text(self.document, "handled_by")

    @property
    def signal_position(self) -> str | None:
        """The key in `StoredEffect.signals` of the signal that ended a wait."""
        return str(self.document["signal"]) if "signal" in self.document else None

    @property
    def holds_signal(self) -> bool:
        """Whether its signal has moved into it, and would be removed with it."""
        return "taken" in self.document

    @property
    def closes(self) -> bool:
        """Whether it is a `receive` that has closed the inbox."""
        return self.document.get("closes") is True

    @property
    def signal_names(self) -> list[str]:
        """The names of the signals that a `receive` waits for."""
        return stored_ids(self.document.get("signal_names"))

    @property
    def has_result(self) -> bool:
        """Whether it has ended with a value, an error or a signal."""
        return bool(self.document.keys() & {"value", "error", "signal"})

    @property
    def children(self) -> list[str]:
        """The ids of the tasks that `step.call` has started. They are removed when all have succeeded."""
        return stored_ids(self.document.get("children"))

    @property
    def pages(self) -> tuple[PageRange, ...]:
        """The steps after it that have been moved to pages. `with_paged_steps` reads them."""
        listed = self.document.get("pages")
        entries = [one for one in listed if isinstance(one, list)] if isinstance(listed, list) else []
        return tuple(PageRange(*one) for one in entries if list(map(type, one)) == [str, int, int])

    @property
    def chord_id(self) -> str:
        """The chord of its `children`. Release 0.5.0 removes it when the call succeeds; earlier ones store none."""
        return stored_text(self.document, "chord_id")


@dataclass(frozen=True, slots=True)
class SignalEntry:
    """A signal that was sent to a task."""

    document: Mapping[str, Any]

    @property
    def signal_id(self) -> str:
        """The id by which a repeated signal is recognized."""
        return stored_text(self.document, "signal_id")

    @property
    def name(self) -> str:
        """The name for which the task waits."""
        return stored_text(self.document, "name")

    @property
    def value(self) -> str:
        """The value that was sent, as JSON."""
        return stored_text(self.document, "value")

    @property
    def at(self) -> datetime | None:
        """When it was sent."""
        return stored_time(self.document, "at")

    @property
    def is_question(self) -> bool:
        """Whether its sender waits for a reply."""
        return self.document.get("is_question") is True
