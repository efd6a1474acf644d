"""A durable effect outbox for Celery on MongoDB."""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

from outbox_core._aliases import AliasImporter

if TYPE_CHECKING:
    from outbox_core.api import Outbox as Outbox
    from outbox_core.boards.api import Boards as Boards
    from outbox_core.boards.changes import CardChanged as CardChanged
    from outbox_core.boards.structure import ColumnChanged as ColumnChanged
    from outbox_core.bots import bot as bot
    from outbox_core.bots import observer as observer
    from outbox_core.bots import projector as projector
    from outbox_core.dead_letters.api import DeadLetters as DeadLetters
    from outbox_core.dead_letters.queries import WholeLetter as WholeLetter
    from outbox_core.domain.audit_report import AuditReport as AuditReport
    from outbox_core.domain.board import Board as Board
    from outbox_core.domain.board import Card as Card
    from outbox_core.domain.bot import Run as Run
    from outbox_core.domain.consumer import PollReport as PollReport
    from outbox_core.domain.consumer import Start as Start
    from outbox_core.domain.dead_letter import DeadLetter as DeadLetter
    from outbox_core.domain.errors import AccessDeniedError as AccessDeniedError
    from outbox_core.domain.errors import BoardNotFoundError as BoardNotFoundError
    from outbox_core.domain.errors import CardNotFoundError as CardNotFoundError
    from outbox_core.domain.errors import ConfigurationError as ConfigurationError
    from outbox_core.domain.errors import ContentionError as ContentionError
    from outbox_core.domain.errors import DefinitiveError as DefinitiveError
    from outbox_core.domain.errors import EffectNotFoundError as EffectNotFoundError
    from outbox_core.domain.errors import InvalidInputError as InvalidInputError
    from outbox_core.domain.errors import OutboxError as OutboxError
    from outbox_core.domain.errors import RetryLater as RetryLater
    from outbox_core.domain.errors import RowNotFoundError as RowNotFoundError
    from outbox_core.domain.errors import SubscriptionNotFoundError as SubscriptionNotFoundError
    from outbox_core.domain.errors import TransientError as TransientError
    from outbox_core.domain.errors import UnclearCommitError as UnclearCommitError
    from outbox_core.domain.event import Event as Event
    from outbox_core.domain.forge_delivery import Ignored as Ignored
    from outbox_core.domain.lifecycle_event import LifecycleEvent as LifecycleEvent
    from outbox_core.domain.observer import Observation as Observation
    from outbox_core.domain.observer import Observer as Observer
    from outbox_core.domain.observer import Reconciliation as Reconciliation
    from outbox_core.domain.overview import Overview as Overview
    from outbox_core.domain.pause import Pause as Pause
    from outbox_core.domain.projector import Projection as Projection
    from outbox_core.domain.settling import SettleReport as SettleReport
    from outbox_core.domain.subscription import Match as Match
    from outbox_core.domain.subscription import Subscription as Subscription
    from outbox_core.drain.tenant import DrainReport as DrainReport
    from outbox_core.events.append import Appended as Appended
    from outbox_core.events.transaction import OutboxTransaction as OutboxTransaction
    from outbox_core.execution.slice import SliceReport as SliceReport
    from outbox_core.inspection.explain import Explanation as Explanation
    from outbox_core.lifecycle.consumers import Consumers as Consumers
    from outbox_core.lifecycle.hosting import LifecycleConsumer as LifecycleConsumer
    from outbox_core.lifecycle.rows import Rows as Rows
    from outbox_core.pausing.operations import Resumed as Resumed
    from outbox_core.ports.log_context import log_context as log_context
    from outbox_core.schedules.cron import Schedule as Schedule
    from outbox_core.sources.ingest import Ingested as Ingested
    from outbox_core.worker.entry_points import TurnReport as TurnReport

sys.meta_path.insert(0, AliasImporter())

_EXPORTS = {
    "api": "Outbox",
    "bots": "bot observer projector",
    "boards.api": "Boards",
    "boards.changes": "CardChanged",
    "boards.structure": "ColumnChanged",
    "dead_letters.api": "DeadLetters",
    "dead_letters.queries": "WholeLetter",
    "domain.audit_report": "AuditReport",
    "domain.board": "Board Card",
    "domain.bot": "Run",
    "domain.consumer": "PollReport Start",
    "domain.dead_letter": "DeadLetter",
    "domain.errors": "AccessDeniedError BoardNotFoundError CardNotFoundError ConfigurationError ContentionError "
    "DefinitiveError EffectNotFoundError InvalidInputError OutboxError RetryLater RowNotFoundError "
    "SubscriptionNotFoundError TransientError UnclearCommitError",
    "domain.event": "Event",
    "domain.forge_delivery": "Ignored",
    "domain.lifecycle_event": "LifecycleEvent",
    "domain.observer": "Observation Observer Reconciliation",
    "domain.overview": "Overview",
    "domain.pause": "Pause",
    "domain.projector": "Projection",
    "domain.settling": "SettleReport",
    "domain.subscription": "Match Subscription",
    "drain.tenant": "DrainReport",
    "events.append": "Appended",
    "events.transaction": "OutboxTransaction",
    "execution.slice": "SliceReport",
    "inspection.explain": "Explanation",
    "lifecycle.consumers": "Consumers",
    "lifecycle.hosting": "LifecycleConsumer",
    "lifecycle.rows": "Rows",
    "pausing.operations": "Resumed",
    "ports.log_context": "log_context",
    "schedules.cron": "Schedule",
    "sources.ingest": "Ingested",
    "worker.turn": "TurnReport",
}
_MODULE_BY_NAME = {name: f"outbox_core.{module}" for module, names in _EXPORTS.items() for name in names.split()}

__all__ = list(_MODULE_BY_NAME)


def __getattr__(name: str) -> Any:  # noqa: ANN401 - each name has its own type, above
    """Import public names lazily, so that importing the domain does not load a database driver."""
    if name not in _MODULE_BY_NAME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULE_BY_NAME[name]), name)
