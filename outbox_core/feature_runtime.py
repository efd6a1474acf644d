"""What the features need from their process: the engine's runtime, and the registries of their handlers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.engine.runtime import EngineRuntime
from outbox_core.handlers import Registry

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.boards.projectors import Projector
    from outbox_core.engine.runtime import Handler
    from outbox_core.observers.consumers import PollReport
    from outbox_core.observers.events import LifecycleEvent
    from outbox_core.observers.observers import Observer
    from outbox_core.subscriptions.bots import Bot
    from outbox_core.tasks.lifespan import Lifespan
    from outbox_core.tasks.registry import TaskHandler, Tasks


class LifecycleListeners:
    """Best-effort callbacks for lifecycle events. No call raises. This base class ignores all reports."""

    def committed(self, event: LifecycleEvent) -> None:
        """Report a change that this process has just committed.

        Listeners receive the stored event immediately, in this thread. The notification follows within AUDIT_BOUND, at
        most once.
        """

    def polled(self, report: PollReport) -> None:
        """Report a poll's result to audit and metrics callbacks, within AUDIT_BOUND."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Runtime(EngineRuntime):
    """The dependencies of the engine and of every feature in one process."""

    tasks: Tasks = field(default_factory=dict[str, "TaskHandler"])
    bots: Registry[Bot]
    projectors: Registry[Projector] = field(default_factory=Registry)
    observers: Registry[Observer] = field(default_factory=Registry)
    listeners: LifecycleListeners = field(default_factory=LifecycleListeners)
    writer: str = "local"
    """Identifies this process in lifecycle events."""
    drained_types: set[str] = field(default_factory=set)
    """The event types that this process has drained, so that it logs an unmatched one once."""

    @property
    def lifespan(self) -> Lifespan | None:
        """What enters the `lifespan` of this process's Celery app, if there is an app."""
        return getattr(self.tasks, "lifespan", None)

    def handler(self, bot_id: str) -> Handler | None:
        """Return the bot with this id, or else the task."""
        return self.bots.get(bot_id) or self.tasks.get(bot_id)

    def bot_ids(self) -> Sequence[str]:
        """Return the ids of the bots."""
        return self.bots.ids()
