"""Find which tenants to read, for operators' listings that span tenants."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

from outbox_core.domain.effect_lifecycle import State

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

FINISHED_AT = {State.FAILED: "updated_at", State.DONE: "done_at"}
"""Finished effects are listed by these fields, newest first. The others are listed by `not_before`, oldest first."""

OWNED = {"subscriptions": "trigger_subscriptions", "consumers": "lifecycle_consumer_cursors"}


class Head(NamedTuple):
    """The time of the first effect in a tenant's listing. Paused effects have a listing per subscription."""

    at: datetime
    tenant_id: str
    sub_id: str


class Search(Protocol):
    """Every call reads about one index key per tenant, and may raise TransientError."""

    def heads(self, state: State, tenant_id: str | None, first: datetime, last: datetime) -> Sequence[Head]:
        """Return the heads of one tenant's listings, or of all, within an inclusive time range."""
        ...

    def locate(self, tenant_ids: Sequence[str], item_id: str) -> Sequence[str]:
        """Return those of the tenants that have an event or a task with this id."""
        ...

    def owners(self, kind: str, after: str, limit: int) -> Sequence[str]:
        """Return a page of the tenants that have something of a kind in OWNED."""
        ...
