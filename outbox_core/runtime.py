"""What every feature needs from its process: the clock, hints, handlers, limits and telemetry."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, TypeAlias

from outbox_core.common.checks import Checks
from outbox_core.common.limits import Limits
from outbox_core.common.system import Clock, Entropy, Interrupt
from outbox_core.effects.controls import KnownControls
from outbox_core.effects.flow import NO_FLOW, Flow
from outbox_core.effects.model import LAUNCH, TASK
from outbox_core.effects.quotas import Quota
from outbox_core.effects.stored_queues import named_queue
from outbox_core.handlers import Registry
from outbox_core.telemetry.context import LogThrottle, Spans
from outbox_core.telemetry.meters import Meters

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.boards.projectors import Projector
    from outbox_core.effects.extending import Kind
    from outbox_core.effects.hints import Hints
    from outbox_core.effects.job import Finished
    from outbox_core.effects.model import Effect
    from outbox_core.effects.workers import Service
    from outbox_core.events.bots import Bot
    from outbox_core.lifecycle.consumers import PollReport
    from outbox_core.lifecycle.events import LifecycleEvent
    from outbox_core.lifecycle.observers import Observer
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


RunScope: TypeAlias = "Callable[[str, str], AbstractContextManager[None]]"
"""Wraps each call of a bot, projector or observer. Its arguments are the handler's name and an id for the call."""


def no_scope(_name: str, _run_id: str) -> AbstractContextManager[None]:
    """Return a scope that does nothing."""
    return nullcontext()


@lru_cache(maxsize=10_000)
def _of_each_tenant(bot_id: str) -> Quota:
    """A batch without a limit needs a permit only so that one worker takes all of it."""
    return Quota(bot_id, per_tenant=True)


def _never() -> bool:
    return False


@dataclass(frozen=True, slots=True, kw_only=True)
class Runtime:
    """The process-level dependencies of every feature.

    `worker` identifies this process in effects, and `writer` in lifecycle events. `stopping` returns True during
    shutdown. `log_throttle` limits repeated alarms, and `meters` and `spans` record telemetry.
    """

    clock: Clock
    entropy: Entropy
    hints: Hints
    bots: Registry[Bot]
    projectors: Registry[Projector] = field(default_factory=Registry)
    observers: Registry[Observer] = field(default_factory=Registry)
    listeners: LifecycleListeners = field(default_factory=LifecycleListeners)
    interrupt: Interrupt = field(default_factory=Interrupt)
    limits: Limits = field(default_factory=Limits)
    log_throttle: LogThrottle = field(default_factory=LogThrottle)
    meters: Meters = field(default_factory=Meters)
    spans: Spans = field(default_factory=Spans)
    worker: str = "local"
    writer: str = "local"
    stopping: Callable[[], bool] = _never
    scope: RunScope = no_scope
    kinds: Callable[[], Mapping[str, Kind]] = dict
    """Returns the kinds of work that this process can run, under TASK and LAUNCH."""
    tasks: Tasks = field(default_factory=dict[str, "TaskHandler"])
    controls: KnownControls = field(default_factory=KnownControls)
    checks_without_app: Checks = field(default_factory=Checks)
    drained_types: set[str] = field(default_factory=set)
    """The event types that this process has drained, so that it logs an unmatched one once."""

    @property
    def service(self) -> Service:
        """The service of this process's Celery app. Without an app, nothing is known about it."""
        from outbox_core.effects.workers import Service  # noqa: PLC0415 - a sender does not need it

        service: Service = getattr(self.tasks, "service", Service())
        return service

    @property
    def checks(self) -> Checks:
        """That app's response to failed checks. Without an app, they only warn."""
        return getattr(self.tasks, "checks", self.checks_without_app)

    @property
    def default_queue(self) -> str:
        """The name of that app's default queue, or ""."""
        return getattr(self.tasks, "default_queue", "")

    def kind(self, effect: Effect) -> Kind:
        """Return the code that checks and runs an effect."""
        return self.kinds()[LAUNCH if effect.call is None else TASK]

    def needs_transaction(self, finished: Finished) -> bool:
        """Return whether a kind of work stores something together with this outcome."""
        return any(kind.needs_transaction(finished) for kind in self.kinds().values())

    def named_queue(self, queue: str) -> str:
        """Return a stored queue under the name of this process's default queue, if it has none."""
        return named_queue(queue, self.default_queue)

    def flow(self, bot_id: str) -> Flow:
        """Return the flow options of a bot or task, or NO_FLOW if this process does not know it."""
        if not bot_id:
            return NO_FLOW
        handler = self.bots.get(bot_id) or self.tasks.get(bot_id)
        return NO_FLOW if handler is None else handler.flow

    def quota(self, bot_id: str) -> Quota | None:
        """Return the limit of a bot or task, without overrides, or None if its calls need no permit."""
        flow = self.flow(bot_id)
        quota = flow.quota(bot_id)
        if self.controls.stored.restricts(quota):
            return quota
        return _of_each_tenant(bot_id) if flow.batch else None

    def declared_batches(self) -> dict[str, tuple[int, float]]:
        """Return the size and the wait in seconds of the batches of this process's bots and tasks."""
        batches = {bot_id: self.flow(bot_id).batch for bot_id in (*self.bots.ids(), *self.tasks.keys())}
        return {bot_id: (one.size, one.wait_for.total_seconds()) for bot_id, one in batches.items() if one}

    def declared_quotas(self) -> dict[str, Quota]:
        """Return the limits that this process's code gives to its bots and tasks, by their ids."""
        flows = {bot_id: self.flow(bot_id) for bot_id in (*self.bots.ids(), *self.tasks.keys())}
        return {bot_id: flow.quota(bot_id) for bot_id, flow in flows.items() if flow.limited}
