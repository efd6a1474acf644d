"""The durable run and the canvas that are current in a thread or coroutine."""

# ruff: noqa: D102 - `Attempt` documents the members of its protocol

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.effects.chunks import Chunk
    from outbox_core.effects.model import NewTask
    from outbox_core.tasks.running.claimed import ClaimedTask


@dataclass(frozen=True, slots=True)
class Message:
    """The call of an ordinary task, and the function that publishes it."""

    name: str
    args: Any
    kwargs: Any
    options: dict[str, Any]
    publish: Callable[..., Any]


@dataclass
class Canvas:
    """The calls that are being collected. The outbox's own tasks for them run in the stored `queue`."""

    app: Any
    queue: str
    calls: list[NewTask] = field(default_factory=list)
    messages: list[Message] = field(default_factory=list)
    subscribes: bool = True
    """Whether the result backend is asked to notify this process of the results."""
    size: int = 0
    """The length of the calls' messages."""

    @property
    def queue_name(self) -> str:
        """The queue's name on the broker."""
        return str(self.queue or self.app.conf.task_default_queue)


class CurrentAttempt(Protocol):
    """What the calls that a task makes need from its `Attempt`, where these members are described."""

    run: ClaimedTask
    raised: Exception | None
    stored_result: str

    @property
    def task(self) -> Any: ...

    @property
    def hidden(self) -> Sequence[str]: ...

    @property
    def is_ending(self) -> bool: ...

    @property
    def is_replacing(self) -> bool: ...

    @property
    def ended_as(self) -> str: ...

    def following(self) -> AbstractContextManager[None]: ...

    def capture(self, call: NewTask) -> bool: ...

    def store_chunks(self, *others: Chunk) -> None: ...

    def prepare_retry(self, task: Any, args: Any, kwargs: Any, options: dict[str, Any]) -> Any: ...

    def retry(self, request: Any, call_retry: Callable[[], Any], /) -> Any: ...

    def replace(self, call_replace: Callable[[], Any], /) -> Any: ...

    def steps(self) -> Any: ...


current_attempt: ContextVar[CurrentAttempt | None] = ContextVar("outbox_attempt", default=None)

running_attempts: set[CurrentAttempt] = set()
"""The runs in all threads of this process."""

current_canvas: ContextVar[Canvas | None] = ContextVar("outbox_canvas", default=None)
