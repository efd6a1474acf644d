"""Cron schedules: their occurrences, their store, and the events that they append.

The event is appended before the schedule advances. After a crash between the two writes, or with concurrent sweeps, the
log discards the second append by its id.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.cron import cron_times
from outbox_core.common.ids import join_key, require_id
from outbox_core.engine.model.effect import SCHEDULE, Attributes
from outbox_core.engine.model.order import in_ms
from outbox_core.errors import InvalidInputError
from outbox_core.events.model import NewEvent

if TYPE_CHECKING:
    from collections.abc import Mapping

REPEATS_UNTIL = "repeats_until"
"""The field with the end of the times that a schedule passes a second time, after the server's clock has gone back."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """A tenant's schedule. `next_at` is its first occurrence without an event, and `last_at` the last with one."""

    tenant_id: str
    schedule_id: str
    cron: str
    timezone: str
    type: str
    data: Mapping[str, Any]
    catch_up: bool
    next_at: datetime
    last_at: datetime | None = None

    def __post_init__(self) -> None:
        require_id(self.tenant_id, "tenant")
        require_id(self.schedule_id, "schedule id")
        kinds = {"cron": str, "timezone": str, "type": str, "data": dict, "catch_up": bool, "next_at": datetime}
        for name, kind in kinds.items():
            value = getattr(self, name)
            if not isinstance(value, kind):
                raise InvalidInputError(f"{name} must be a {kind.__name__}, not {value!r:.80}")

    @classmethod
    def of(cls, document: Mapping[str, Any]) -> Schedule:
        """Decode a document. Raises InvalidInputError if it is damaged."""
        values: dict[str, Any] = {field.name: document.get(field.name) for field in fields(cls)}
        return cls(**values)

    def document(self, revision: str) -> dict[str, Any]:
        """Return the stored form. The sweep reads it again at `check_at`."""
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        key = join_key(self.tenant_id, self.schedule_id)
        return {"_id": key, **values, "check_at": self.next_at, "revision": revision}

    def after(self, moment: datetime) -> datetime:
        """Return the first occurrence after a time, in UTC. Raises InvalidInputError for a bad expression or zone."""
        return next(cron_times(self.cron, self.timezone, moment))

    def event(self, at: datetime, repeats_until: datetime | None = None) -> NewEvent:
        """Return an occurrence's event. Its id is the same whoever publishes it, and differs in a second pass."""
        suffix = f":{in_ms(repeats_until)}" if repeats_until and at < repeats_until else ""
        return NewEvent(
            event_id=f"schedule:{self.schedule_id}:{at:%Y-%m-%dT%H:%MZ}{suffix}",
            attributes=Attributes(source=SCHEDULE, type=self.type, subject=self.schedule_id),
            data=self.data,
            occurred_at=at,
        )
