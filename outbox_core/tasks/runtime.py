"""What tasks need from their process."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.engine.runtime import EngineRuntime

if TYPE_CHECKING:
    from outbox_core.tasks.lifespan import Lifespan
    from outbox_core.tasks.registry import TaskHandler, Tasks


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskRuntime(EngineRuntime):
    """The engine's dependencies, and the tasks of this process's Celery app."""

    tasks: Tasks = field(default_factory=dict[str, "TaskHandler"])

    @property
    def lifespan(self) -> Lifespan | None:
        """What enters the `lifespan` of this process's Celery app, if there is an app."""
        return getattr(self.tasks, "lifespan", None)
