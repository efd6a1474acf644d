"""The steps of a durable task, and the signals that it has received.

Both are stored in the task's effect. So one fenced write records a step, a claim reads all of them, they last as long
as the task, and no signal can arrive unnoticed between a wait and the suspension.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from datetime import datetime  # noqa: TC003 - the store validates these classes at run time
from enum import StrEnum
from typing import TYPE_CHECKING

from outbox_core.engine.workflows.paths import OpenWait, Patch, step_label
from outbox_core.errors import ClaimLostError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Mapping

MAX_STEPS = 2_000
MAX_STEP_BYTES = 4 * 1024 * 1024
DELIVER = "outbox.signal"
"""The task that passes on a signal that was sent in a transaction."""

MAX_SIGNALS = 1_000
MAX_SIGNAL_BYTES = 2 * 1024 * 1024
"""The limits of one task. With its call and its result, they fit in a document of 16 MiB."""

_MAX_NAME_CHARS = 200

StepKey = tuple[str, int]
"""A step's name and number."""


class StepKind(StrEnum):
    """The method of `self.step` that made a step."""

    RUN = "run"
    TRANSACTION = "transaction"
    SLEEP = "sleep"
    WAIT_FOR = "wait_for"
    CALL = "call"


@dataclass(frozen=True, kw_only=True)
class StoredStep:
    """One step of a task. Its result is a `value`, a `signal` or an `error`."""

    name: str
    """The name that, with `number`, identifies the step in later runs."""
    kind: StepKind
    """The method that made it."""
    at: datetime
    """When it last changed."""
    began: datetime | None = None
    """When it began."""
    number: int = 1
    """Counts the uses of its name in a run, from 1."""
    value: str = ""
    """The encoded value with which it ended."""
    signal: int | None = None
    """The position of the signal that it took."""
    error: str = ""
    """The encoded exception with which it ended."""
    caught: bool = False
    """Whether the task has caught the error, which is then kept for later runs."""
    succeeded: bool = False
    """Whether the function succeeded and only its result was refused. That error is kept for later runs too."""
    until: datetime | None = None
    """When a sleep or a wait ends."""
    call_id: str = ""
    """Identifies a call to its chord's end, until the call has a value."""
    chord_id: str = ""
    """The chord of a call's tasks. It stays after the call, so that operators see those tasks under its name."""
    ended_claim: str = ""
    """The claim of the run that the call's failure ended, if no step followed it."""
    replay: str = ""
    """For a step that is set aside, the task's `Workflow.replay` at that time."""
    children: tuple[str, ...] = ()
    """The ids of a call's tasks, until the call has a value."""
    digests: tuple[str, ...] = ()
    """A hash of the name and arguments of each of a call's tasks, until the call has a value."""
    arguments: str = ""
    """A hash of the arguments of its function or its signature; see `hash_arguments`."""
    in_handler: bool = False
    """Whether it began while the task was handling an exception."""
    handled_by: str = ""
    """For a step that is set aside, the label of a step that the task has run because of its failure."""

    @property
    def key(self) -> StepKey:
        """What identifies it in its task."""
        return self.name, self.number

    @property
    def label(self) -> str:
        """The name, with its number if it is repeated."""
        return step_label(self.name, self.number)

    @property
    def has_result(self) -> bool:
        """Whether it has ended with a value or an error. A sleep has neither."""
        return bool(self.value or self.error) or self.signal is not None

    @property
    def is_progress(self) -> bool:
        """Whether storing it renews the task's retries. A failure does not, because a retry may store it again."""
        return bool(self.value) or self.signal is not None or self.kind is StepKind.SLEEP

    @property
    def size(self) -> int:
        """The characters that count toward MAX_STEP_BYTES."""
        return len(self.value) + len(self.error) + sum(map(len, self.children))

    def with_call_value(self, value: str) -> StoredStep:
        """Return a call as it is once its tasks have given it a value."""
        return replace(self, value=value, call_id="", children=(), digests=())


@dataclass(frozen=True)
class Signal:
    """A signal. `value` is JSON."""

    signal_id: str
    name: str
    value: str


@dataclass(frozen=True)
class Workflow:
    """A task's steps and signals, by position. `received` counts its signals and the results of its calls.

    `set_aside` are failed steps that a later run does not simply repeat: calls, functions that have succeeded,
    and those whose failure another step has handled. `error_step` is the label of the step that raised the last error.
    `retries_base` is the number of retries at the last finished step. `replacement` differs for each task that has
    taken over the id, and `replay` for each retry by an operator.
    """

    steps: dict[int, StoredStep] = field(default_factory=dict)
    signals: dict[int, Signal] = field(default_factory=dict)
    received: int = 0
    set_aside: tuple[StoredStep, ...] = ()
    retries_base: int = 0
    replacement: str = ""
    replay: str = ""
    error_step: str = ""
    open_wait: OpenWait | None = None
    patches: dict[str, Patch] = field(default_factory=dict)
    unreached: tuple[int, ...] = ()

    def still_set_aside(self) -> list[StoredStep]:
        """Return the steps that were set aside, and have not been stored again."""
        stored = {step.key for step in self.steps.values()}
        return [step for step in self.set_aside if step.key not in stored]

    def unread_signals(self) -> list[Signal]:
        """Return the signals that no wait has taken, oldest first."""
        taken = {step.signal for step in self.steps.values()}
        return [signal for position, signal in sorted(self.signals.items()) if position not in taken]


@dataclass(frozen=True, slots=True)
class Recipient:
    """A task as the sender of a signal sees it. It is `open` unless it has ended, and nothing will take over its id.

    `signals` and `size` measure the signals that it holds, and `has_signal` is whether it has had the one in question.
    `signal_name` is the name under which it has had that one, if that is still known.
    """

    tenant_id: str
    task_id: str
    state: str
    queue: str
    open: bool
    received: int
    signals: int
    size: int
    has_signal: bool
    signal_name: str = ""


@dataclass(frozen=True, slots=True)
class Caller:
    """A task as the end of its call sees it. `claim_id` is that of its latest run."""

    task_id: str
    state: str
    queue: str
    claim_id: str | None
    members: object
    revoked: bool
    workflow: Workflow


@dataclass(frozen=True, slots=True)
class Wait:
    """What a suspended task waits for, and until when. It resumes at once if it has `received` more than it had.

    Without a `target`, it has only left its worker. If it `is_held`, its run has left its path, and is tried again.
    """

    target: str
    until: datetime
    received: int
    is_held: bool = False
    new_step: tuple[int, StoredStep] | None = None
    """The position and the step that waits, if that is stored together with the suspension."""


@dataclass(frozen=True)
class FailedSteps:
    """The positions of the steps that a run's outcome removes, and the task's `set_aside` from then on."""

    positions: tuple[int, ...]
    set_aside: tuple[StoredStep, ...]


class RevokedError(ClaimLostError):
    """A step was written for a task that has been revoked."""


def wait_target(kind: StepKind, name: str) -> str:
    """Return the stored form of what a task waits for."""
    return f"{kind}:{name}"


def require_name(name: object, what: str) -> str:
    """Return the name of a step or signal, or raise InvalidInputError."""
    if not isinstance(name, str) or not 0 < len(name) <= _MAX_NAME_CHARS or not name.isprintable():
        raise InvalidInputError(f"{what} must be one line of 1 to {_MAX_NAME_CHARS} characters; got {name!r:.80}")
    return name


def require_room(step: StoredStep, used: int) -> None:
    """Raise InvalidInputError unless a step fits beside others of this total size."""
    if used + step.size > MAX_STEP_BYTES:
        raise InvalidInputError(
            f"step {step.label!r}: the results of a task's steps are limited to {MAX_STEP_BYTES} bytes; return ids"
        )


def plain_message(*args: object, headers: Mapping[str, object] | None = None) -> str:
    """Return the message for one of the outbox's own tasks. It is JSON, because operators' tools also store these."""
    return json.dumps({**(headers or {}), "args": args, "kwargs": {}}, default=str)
