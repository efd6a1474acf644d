"""Calls of durable tasks. Each is stored as one effect of kind `task`, without an event or a subscription."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.identity import TASKS, fitting_id, is_id, task_key
from outbox_core.domain.pause import ALL_TENANTS

if TYPE_CHECKING:
    from collections.abc import Container, Mapping
    from datetime import datetime

    from outbox_core.domain.flow import OrderingKey

TASK = "task"
DEFAULT_TENANT = "default"


def task_bot_id(name: str) -> str:
    """Return the bot id of a task: its name, or the end of the name and a hash if the name is not a valid id."""
    return name if is_id(name) else f"{re.sub(r'[^A-Za-z0-9._-]', '_', name)[-55:]}-{fitting_id(name)[:8]}"


@dataclass(frozen=True, slots=True, kw_only=True)
class NewTask:
    """A call to be stored. `message` holds its arguments and options, which only the task's handler interprets.

    `queue` is "" for the default queue. Within a tenant and queue, a lower `rank` runs first. `due` is a time or a
    delay. `may_exist` is false if the id was generated for this call. A task that `follows` another may have been
    revoked before it is stored.
    """

    tenant_id: str
    task_id: str
    bot_id: str
    message: str
    queue: str = ""
    rank: int = 0
    retries: int = 0
    due: datetime | timedelta = timedelta(0)
    may_exist: bool = True
    follows: bool = False
    key: OrderingKey | None = None
    trace: Mapping[str, str] = field(default_factory=dict, compare=False)

    def delay(self, now: datetime) -> timedelta:
        """Return how long after `now` the task is due."""
        return max(timedelta(0), self.due if isinstance(self.due, timedelta) else self.due - now)

    def call_fields(self) -> dict[str, Any]:
        """Return the stored fields that a retry replaces."""
        return {"message": self.message, "queue": self.queue or None, "rank": self.rank, "retries": self.retries}

    def revocation_keys(self) -> list[str]:
        """Return the keys under which an earlier revocation of a follow-on task is remembered."""
        return [task_key(scope, self.task_id) for scope in (self.tenant_id, ALL_TENANTS)] if self.follows else []

    def document(self, now: datetime, revocations: Container[object] = (), position: int = 0) -> dict[str, Any]:
        """Return the effect document. Release 0.1.0 would dead-letter one without `seq`, `event_id` or `attributes`."""
        return {
            "_id": task_key(self.tenant_id, self.task_id),
            "tenant_id": self.tenant_id,
            "seq": 0,
            "event_id": self.task_id,
            "kind": TASK,
            "state": (State.BLOCKED if self.key else State.PENDING).value,
            "attributes": {"source": TASK, "type": TASK, "snapshot": {"labels": []}},
            "sub_id": TASKS,
            "bot_id": self.bot_id,
            "attempts": 0,
            "claims": 0,
            "not_before": now + self.delay(now),
            "trace": dict(self.trace),
            "created_at": now,
            "updated_at": now,
            **self.call_fields(),
            **(self.key.fields(position) if self.key else {}),
            **({"revoked": True} if any(key in revocations for key in self.revocation_keys()) else {}),
        }


@dataclass(frozen=True)
class StoredCall:
    """The call in a claimed task. `retries` counts those that the task requested, which use no attempts."""

    message: str
    retries: int
    revoked: bool


@dataclass(frozen=True, slots=True)
class Revoked:
    """An unfinished task that was marked as revoked. If it was `claimed`, it may be running."""

    tenant_id: str
    task_id: str
    queue: str
    claimed: bool
