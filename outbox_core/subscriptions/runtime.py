"""What subscriptions need from their process. No feature needs more, so `wiring.py` builds this runtime."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.common.handlers import Registry
from outbox_core.observers.runtime import ObserverRuntime

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.boards.projectors import Projector
    from outbox_core.engine.runtime import Handler
    from outbox_core.subscriptions.bots import Bot


@dataclass(frozen=True, slots=True, kw_only=True)
class Runtime(ObserverRuntime):
    """The dependencies of the engine and of every feature in one process."""

    bots: Registry[Bot]
    projectors: Registry[Projector] = field(default_factory=Registry)
    drained_types: set[str] = field(default_factory=set)
    """The event types that this process has drained, so that it logs an unmatched one once."""

    def handler(self, bot_id: str) -> Handler | None:
        """Return the bot with this id, or else the task."""
        return self.bots.get(bot_id) or self.tasks.get(bot_id)

    def bot_ids(self) -> Sequence[str]:
        """Return the ids of the bots."""
        return self.bots.ids()
