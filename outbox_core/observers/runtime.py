"""What observers, and the changes that they observe, need from their process."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.common.handlers import Registry
from outbox_core.tasks.runtime import TaskRuntime

if TYPE_CHECKING:
    from outbox_core.observers.consumers import PollReport
    from outbox_core.observers.events import LifecycleEvent
    from outbox_core.observers.observers import Observer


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
class ObserverRuntime(TaskRuntime):
    """The dependencies of tasks, and the observers and listeners of this process."""

    observers: Registry[Observer] = field(default_factory=Registry)
    listeners: LifecycleListeners = field(default_factory=LifecycleListeners)
    writer: str = "local"
    """Identifies this process in lifecycle events."""
