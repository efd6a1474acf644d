"""What every feature needs from its process: the clock, hints, handlers, limits and telemetry."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol, TypeAlias

from outbox_core.common.limits import Limits
from outbox_core.common.system import Clock, Entropy, Interrupt, NoInterrupt
from outbox_core.effects.flow import NO_FLOW, Flow
from outbox_core.telemetry.context import LogThrottle
from outbox_core.telemetry.meters import NoMeters
from outbox_core.telemetry.spans import NoSpans

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.boards.projectors import Projector
    from outbox_core.effects.hints import Hints
    from outbox_core.events.bots import Bot
    from outbox_core.lifecycle.consumers import PollReport
    from outbox_core.lifecycle.events import LifecycleEvent
    from outbox_core.lifecycle.observers import Observer
    from outbox_core.tasks.running import TaskHandler, Tasks
    from outbox_core.telemetry.meters import Meters
    from outbox_core.telemetry.spans import Spans


class Bots(Protocol):
    """The bots registered in this process."""

    def get(self, bot_id: str) -> Bot | None:
        """Return the bot, or None if it is not registered."""


class Projectors(Protocol):
    """The projectors registered in this process."""

    def get(self, kind: str) -> Projector | None:
        """Return the projector for a binding kind, or None if it is not registered."""


class NoProjectors:
    """An empty registry."""

    def get(self, kind: str) -> Projector | None:  # noqa: ARG002 - the port's name
        """Return None."""
        return None


class Observers(Protocol):
    """The observers registered in this process."""

    def get(self, consumer_id: str) -> Observer | None:
        """Return a consumer's observer, or None if it is not registered."""

    def ids(self) -> Sequence[str]:
        """Return the consumer ids of all registered observers."""


class NoObservers:
    """An empty registry."""

    def get(self, consumer_id: str) -> Observer | None:  # noqa: ARG002 - the port's name
        """Return None."""
        return None

    def ids(self) -> Sequence[str]:
        """Return nothing."""
        return ()


class LifecycleListeners(Protocol):
    """Best-effort callbacks for lifecycle events. No call raises."""

    def committed(self, event: LifecycleEvent) -> None:
        """Report a change that this process has just committed.

        Listeners receive the stored event immediately, in this thread. The notification follows within AUDIT_BOUND, at
        most once (L02).
        """

    def polled(self, report: PollReport) -> None:
        """Report a poll's result to audit and metrics callbacks, within AUDIT_BOUND (L16)."""


class NoListeners:
    """Ignore all reports."""

    def committed(self, event: LifecycleEvent) -> None:
        """Do nothing."""

    def polled(self, report: PollReport) -> None:
        """Do nothing."""


RunScope: TypeAlias = "Callable[[str, str], AbstractContextManager[None]]"
"""Wraps each call of a bot, projector or observer. Its arguments are the handler's name and an id for the call."""


def no_scope(_name: str, _run_id: str) -> AbstractContextManager[None]:
    """Return a scope that does nothing."""
    return nullcontext()


def _never() -> bool:
    return False


@dataclass(frozen=True, slots=True, kw_only=True)
class Runtime:
    """The process-level dependencies of a use case.

    `worker` identifies this process in effects, and `writer` in lifecycle events. `stopping` returns True during
    shutdown. `log_throttle` limits repeated alarms, and `meters` and `spans` record telemetry.
    """

    clock: Clock
    entropy: Entropy
    hints: Hints
    bots: Bots
    projectors: Projectors = field(default_factory=NoProjectors)
    observers: Observers = field(default_factory=NoObservers)
    listeners: LifecycleListeners = field(default_factory=NoListeners)
    interrupt: Interrupt = field(default_factory=NoInterrupt)
    limits: Limits = field(default_factory=Limits)
    log_throttle: LogThrottle = field(default_factory=LogThrottle)
    meters: Meters = field(default_factory=NoMeters)
    spans: Spans = field(default_factory=NoSpans)
    worker: str = "local"
    writer: str = "local"
    stopping: Callable[[], bool] = _never
    scope: RunScope = no_scope
    tasks: Tasks = field(default_factory=dict[str, "TaskHandler"])

    def flow(self, bot_id: str) -> Flow:
        """Return the flow options of a bot or task, or NO_FLOW if this process does not know it."""
        handler = (self.bots.get(bot_id) or self.tasks.get(bot_id)) if bot_id else None
        return NO_FLOW if handler is None else handler.flow
