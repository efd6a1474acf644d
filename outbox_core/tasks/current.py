"""The durable run and the canvas that are current in a thread or coroutine."""

# ruff: noqa: D102 - `Attempt` documents the members of its protocol

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from outbox_core.tasks.headers import common_headers

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.workflows.chord_writes import ChordMember
    from outbox_core.engine.workflows.finality import Finality
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.tasks.claimed import ClaimedTask


@dataclass(frozen=True, slots=True)
class Message:
    """The call of an ordinary task, and the function that publishes it."""

    name: str
    args: Any
    kwargs: Any
    options: dict[str, Any]
    publish: Callable[..., Any]


@dataclass
class NewChord:
    """A chord whose members are being called. `store` completes its call, once they have all been.

    `headers` are those that its members have in common. `outer` are the chords that its body is a member of.
    """

    serializer: str
    outer: Sequence[ChordMember]
    store: Callable[[], None]
    headers: Mapping[str, Any] | None = None


@dataclass
class Canvas:
    """The calls that are being collected. The outbox's own tasks for them run in the stored `queue`."""

    app: Any
    queue: str
    calls: list[NewTask] = field(default_factory=list)
    messages: list[Message] = field(default_factory=list)
    subscribes: bool = True
    """Whether the result backend is asked to notify this process of the results."""
    subscriptions: dict[Any, list[Callable[[], object]]] = field(default_factory=dict)
    """For each result backend, the functions that ask for that."""
    size: int = 0
    """The length of the calls' messages."""
    own_id: str | None = None
    """The id that a subscription has given to its call. Nothing waits for it, so the call may be merged."""
    chords: dict[str, NewChord] = field(default_factory=dict)
    headers: Mapping[str, Any] = field(default_factory=dict)
    """The headers that its calls inherit from a run that has ended. Receivers cannot change them."""

    def note_call(self, members: Sequence[ChordMember], serializer: str, fields: Mapping[str, Any]) -> None:
        """Tell new chords about a call that they wait for. As in Celery, its serializer carries their bodies."""
        for member in members:
            if chord := self.chords.get(member.chord_id):
                chord.headers = dict(fields) if chord.headers is None else common_headers(chord.headers, fields)
                if chord.serializer == "json":
                    chord.serializer = serializer
                self.note_call(chord.outer, serializer, fields)


class CurrentAttempt(Protocol):
    """What the calls that a task makes need from its `Attempt`, where these members are described."""

    run: ClaimedTask
    raised: Exception | None
    stored_result: str
    unwritten_states: dict[object, Callable[[], None]]

    @property
    def task(self) -> Any: ...

    @property
    def hidden(self) -> Sequence[str]: ...

    @hidden.setter
    def hidden(self, values: Sequence[str]) -> None: ...

    @property
    def is_ending(self) -> bool: ...

    @property
    def is_settled(self) -> bool: ...

    @property
    def is_replacing(self) -> bool: ...

    @property
    def is_repeating(self) -> bool: ...

    @property
    def ended_as(self) -> str: ...

    def following(self, headers: Mapping[str, Any] | None = None) -> AbstractContextManager[None]: ...

    def finality(self, error: BaseException) -> Finality: ...

    def postponement(self, error: object) -> Exception | None: ...

    def postponing(self) -> AbstractContextManager[None]: ...

    def capture(self, call: NewTask) -> bool: ...

    def store_chunks(self, *others: Chunk) -> None: ...

    def prepare_retry(self, task: Any, args: Any, kwargs: Any, options: dict[str, Any]) -> Any: ...

    def retry(self, request: Any, call_retry: Callable[[], Any], cause: BaseException | None, /) -> Any: ...

    def replace(self, replacement: Any, call_replace: Callable[[], Any], /) -> Any: ...

    def steps(self) -> Any: ...

    def write_output(self, data: bytes, step: str) -> None: ...

    def call_retrying(self, function: Callable[[], object]) -> object: ...

    def send_once(self, call: Any) -> Any: ...

    def is_pausing(self) -> bool: ...

    def check_write(self, what: str) -> None: ...

    def stop_steps(self, refusal: Any) -> None: ...

    def stored_arguments(self) -> tuple[Any, Any] | None: ...


current_attempt: ContextVar[CurrentAttempt | None] = ContextVar("outbox_attempt", default=None)

current_step: ContextVar[tuple[Any, StoredStep] | None] = ContextVar("outbox_step", default=None)
"""The step whose function is running, after its `StepLog`."""

is_before_start: ContextVar[bool] = ContextVar("outbox_is_before_start", default=False)
"""Whether the handler `before_start` of the current attempt is running."""

current_inline_call: ContextVar[tuple[str, ...]] = ContextVar("outbox_inline_call", default=())
"""Identifies the item of a map, or the error callback, that is running inside the current task."""

running_attempts: set[CurrentAttempt] = set()
"""The runs in all threads of this process."""

current_canvas: ContextVar[Canvas | None] = ContextVar("outbox_canvas", default=None)
