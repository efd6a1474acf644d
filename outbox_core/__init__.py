"""Durable tasks and events for Celery, stored in MongoDB."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from outbox_core.common.library_errors import explaining_missing_names

if TYPE_CHECKING:
    from outbox_core.boards.api import Boards as Boards
    from outbox_core.boards.changes import CardChanged as CardChanged
    from outbox_core.boards.changes import ColumnChanged as ColumnChanged
    from outbox_core.boards.model import Board as Board
    from outbox_core.boards.projectors import Projection as Projection
    from outbox_core.boards.projectors import projector as projector
    from outbox_core.engine.limits.quotas import Limit as Limit
    from outbox_core.engine.limits.quotas import LimitUse as LimitUse
    from outbox_core.engine.model.batches import Batch as Batch
    from outbox_core.engine.model.batches import BatchCall as BatchCall
    from outbox_core.engine.model.causes import Cause as Cause
    from outbox_core.engine.model.dead_letters import DeadLetter as DeadLetter
    from outbox_core.engine.model.dead_letters import SettleReport as SettleReport
    from outbox_core.engine.pauses.scopes import Pause as Pause
    from outbox_core.engine.run.slice import SliceReport as SliceReport
    from outbox_core.engine.telemetry.context import log_context as log_context
    from outbox_core.errors import AccessDeniedError as AccessDeniedError
    from outbox_core.errors import AskRefusedError as AskRefusedError
    from outbox_core.errors import BoardNotFoundError as BoardNotFoundError
    from outbox_core.errors import CallEndedError as CallEndedError
    from outbox_core.errors import CardNotFoundError as CardNotFoundError
    from outbox_core.errors import ConfigurationError as ConfigurationError
    from outbox_core.errors import ContentionError as ContentionError
    from outbox_core.errors import DefinitiveError as DefinitiveError
    from outbox_core.errors import EffectNotFoundError as EffectNotFoundError
    from outbox_core.errors import InboxFullError as InboxFullError
    from outbox_core.errors import InvalidInputError as InvalidInputError
    from outbox_core.errors import LimitNotFoundError as LimitNotFoundError
    from outbox_core.errors import NoReplyYetError as NoReplyYetError
    from outbox_core.errors import OutboxError as OutboxError
    from outbox_core.errors import OutboxWarning as OutboxWarning
    from outbox_core.errors import RetryLater as RetryLater
    from outbox_core.errors import RetryLaterExceededError as RetryLaterExceededError
    from outbox_core.errors import RowNotFoundError as RowNotFoundError
    from outbox_core.errors import ScheduleNotFoundError as ScheduleNotFoundError
    from outbox_core.errors import StepTimeoutError as StepTimeoutError
    from outbox_core.errors import StrictModeError as StrictModeError
    from outbox_core.errors import SubscriptionNotFoundError as SubscriptionNotFoundError
    from outbox_core.errors import TransientError as TransientError
    from outbox_core.errors import UnclearCommitError as UnclearCommitError
    from outbox_core.events.append import Appended as Appended
    from outbox_core.events.following.follower import FollowedEvent as FollowedEvent
    from outbox_core.events.model import Event as Event
    from outbox_core.events.schedules import Schedule as Schedule
    from outbox_core.events.subscriptions import Match as Match
    from outbox_core.events.subscriptions import Subscription as Subscription
    from outbox_core.events.transaction import OutboxTransaction as OutboxTransaction
    from outbox_core.observers.api import Consumers as Consumers
    from outbox_core.observers.api import Rows as Rows
    from outbox_core.observers.cards import Card as Card
    from outbox_core.observers.consumers import PollReport as PollReport
    from outbox_core.observers.consumers import Start as Start
    from outbox_core.observers.events import LifecycleEvent as LifecycleEvent
    from outbox_core.observers.observers import Observation as Observation
    from outbox_core.observers.observers import Observer as Observer
    from outbox_core.observers.observers import Reconciliation as Reconciliation
    from outbox_core.observers.observers import observer as observer
    from outbox_core.operations.audit.report import AuditReport as AuditReport
    from outbox_core.operations.backfill.report import BackfillReport as BackfillReport
    from outbox_core.operations.dead_letters import DeadLetters as DeadLetters
    from outbox_core.operations.dead_letters import WholeLetter as WholeLetter
    from outbox_core.operations.events.model import EventDetail as EventDetail
    from outbox_core.operations.events.model import EventPage as EventPage
    from outbox_core.operations.events.model import StartedWork as StartedWork
    from outbox_core.operations.events.model import StoredEvent as StoredEvent
    from outbox_core.operations.events.query import EventQuery as EventQuery
    from outbox_core.operations.explain.model import Explanation as Explanation
    from outbox_core.operations.tasks.progress import TaskProgress as TaskProgress
    from outbox_core.outbox import Outbox as Outbox
    from outbox_core.sources.deliveries import Ignored as Ignored
    from outbox_core.sources.ingest import Ingested as Ingested
    from outbox_core.subscriptions.bots import Run as Run
    from outbox_core.subscriptions.bots import bot as bot
    from outbox_core.subscriptions.drain import DrainReport as DrainReport
    from outbox_core.subscriptions.pausing import Resumed as Resumed
    from outbox_core.tasks.output.model import OutputItem as OutputItem
    from outbox_core.tasks.output.model import OutputPage as OutputPage
    from outbox_core.tasks.protocols import TaskResult as TaskResult
    from outbox_core.tasks.protocols import TaskSignature as TaskSignature
    from outbox_core.tasks.protocols import TypedTask as TypedTask
    from outbox_core.tasks.signals.model import Signal as Signal
    from outbox_core.tasks.started import Call as Call
    from outbox_core.tasks.task import DurableTask as DurableTask
    from outbox_core.tasks.typed import AsyncDurableTask as AsyncDurableTask
    from outbox_core.tasks.typed import durable_task as durable_task
    from outbox_core.telemetry.metrics import Overview as Overview
    from outbox_core.worker.celery.install import install as install
    from outbox_core.worker.lifecycle_consumer import LifecycleConsumer as LifecycleConsumer

_EXPORTS = {
    "boards.api": "Boards",
    "boards.changes": "CardChanged ColumnChanged",
    "boards.model": "Board",
    "boards.projectors": "Projection projector",
    "engine.limits.quotas": "Limit LimitUse",
    "engine.model.batches": "Batch BatchCall",
    "engine.model.causes": "Cause",
    "engine.model.dead_letters": "DeadLetter SettleReport",
    "engine.pauses.scopes": "Pause",
    "engine.run.slice": "SliceReport",
    "engine.telemetry.context": "log_context",
    "errors": "AccessDeniedError BoardNotFoundError CardNotFoundError ConfigurationError ContentionError "
    "DefinitiveError EffectNotFoundError InvalidInputError LimitNotFoundError OutboxError RetryLater "
    "AskRefusedError CallEndedError InboxFullError NoReplyYetError "
    "RowNotFoundError ScheduleNotFoundError StepTimeoutError SubscriptionNotFoundError TransientError "
    "OutboxWarning RetryLaterExceededError StrictModeError UnclearCommitError",
    "events.append": "Appended",
    "events.following.follower": "FollowedEvent",
    "events.model": "Event",
    "events.schedules": "Schedule",
    "events.subscriptions": "Match Subscription",
    "events.transaction": "OutboxTransaction",
    "observers.api": "Consumers Rows",
    "observers.cards": "Card",
    "observers.consumers": "PollReport Start",
    "observers.events": "LifecycleEvent",
    "observers.observers": "Observation Observer Reconciliation observer",
    "operations.audit.report": "AuditReport",
    "operations.backfill.report": "BackfillReport",
    "operations.dead_letters": "DeadLetters WholeLetter",
    "operations.events.model": "EventDetail EventPage StartedWork StoredEvent",
    "operations.events.query": "EventQuery",
    "operations.explain.model": "Explanation",
    "operations.tasks.progress": "TaskProgress",
    "outbox": "Outbox",
    "sources.deliveries": "Ignored",
    "sources.ingest": "Ingested",
    "subscriptions.bots": "Run bot",
    "subscriptions.drain": "DrainReport",
    "subscriptions.pausing": "Resumed",
    "tasks.output.model": "OutputItem OutputPage",
    "tasks.protocols": "TaskResult TaskSignature TypedTask",
    "tasks.signals.model": "Signal",
    "tasks.started": "Call",
    "tasks.task": "DurableTask",
    "tasks.typed": "AsyncDurableTask durable_task",
    "telemetry.metrics": "Overview",
    "worker.celery.install": "install",
    "worker.lifecycle_consumer": "LifecycleConsumer",
}
_MODULE_BY_NAME = {name: f"outbox_core.{module}" for module, names in _EXPORTS.items() for name in names.split()}

__all__ = list(_MODULE_BY_NAME)


def __dir__() -> list[str]:
    """List the public names too, without importing them, so that a shell can complete them."""
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # A type checker would accept any name, even a misspelt one.

    def __getattr__(name: str) -> Any:  # noqa: ANN401 - each name has its own type, above
        """Import public names lazily, so that a program loads only what it uses."""
        if name not in _MODULE_BY_NAME:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        with explaining_missing_names():
            return getattr(importlib.import_module(_MODULE_BY_NAME[name]), name)
