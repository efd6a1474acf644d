"""Pauses and their scopes. Paused work is kept, and continues when resumed.

Events can always be appended. A paused tenant is not drained and runs no effects. Effects of a paused subscription or
bot are created and wait. A paused consumer keeps its cursor.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.identity import as_id, join_key, require_id

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime


class Paused(StrEnum):
    """What may be paused."""

    TENANT = "tenant"
    SUBSCRIPTION = "subscription"
    BOT = "bot"
    CONSUMER = "consumer"


AUDIT_PAUSED = "pause:paused"
AUDIT_RESUMED = "pause:resumed"
"""Audit codes for pausing and resuming."""

NOT_TOLD = "(not recorded)"
"""Placeholder for the operator and reason of a consumer pause that did not record them."""

ALL_TENANTS = "*"
"""The audit tenant for a bot paused across all tenants. It is not a valid tenant id."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The target of a pause. `name` is "" for a tenant; `tenant_id` is "" for a bot across all tenants."""

    kind: Paused
    tenant_id: str = ""
    name: str = ""

    def __post_init__(self) -> None:
        for field in ("tenant_id", "name"):
            object.__setattr__(self, field, as_id(getattr(self, field)))
        if self.kind is not Paused.BOT or self.tenant_id:
            require_id(self.tenant_id, "tenant")
        if self.kind is not Paused.TENANT:
            require_id(self.name, f"{self.kind.value} id")
        elif self.name:
            raise InvalidInputError("a tenant pause takes no name; pass only the tenant")

    def __str__(self) -> str:
        if self.kind is Paused.TENANT:
            return f"tenant {self.tenant_id}"
        tenants = f"of tenant {self.tenant_id}" if self.tenant_id else "for all tenants"
        return f"{self.kind.value} {self.name} {tenants}"

    @property
    def key(self) -> str:
        """The id of its document."""
        return join_key(self.kind.value, self.tenant_id, self.name)

    @property
    def subject(self) -> str:
        """The subject of its audit records."""
        return self.name or self.tenant_id

    @property
    def auditor(self) -> str:
        """The tenant under which it is audited."""
        return self.tenant_id or ALL_TENANTS

    def audit_key(self, code: str, operation: str) -> str:
        """Return the key of one operation's audit record."""
        return join_key(code, self.kind.value, self.subject, operation)

    def detail(self, operation: str) -> dict[str, str | int]:
        """Return the details for an audit record."""
        return {"kind": self.kind.value, "operation": operation}


def scope_of_bot(bot_id: str, tenant_id: str | None) -> Scope:
    """Return a bot's scope for one tenant, or all if None. An empty id, as from an unset variable, is rejected."""
    return Scope(Paused.BOT, "" if tenant_id is None else require_id(as_id(tenant_id), "tenant"), bot_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    """An active pause, with its start time, operator and reason."""

    scope: Scope
    at: datetime
    by: str
    why: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Lifted:
    """A subscription or bot pause lifted at `at`. Until it is `over`, workers may still pause effects for it."""

    scope: Scope
    at: datetime
    over: bool


MARKS = {Paused.TENANT: "paused_at", Paused.SUBSCRIPTION: "paused_at", Paused.BOT: "bot_paused_at"}
EVERYWHERE_MARK = "everywhere_paused_at"
BOT_MARKS = (MARKS[Paused.BOT], EVERYWHERE_MARK)
RULE_MARKS = (MARKS[Paused.SUBSCRIPTION], *BOT_MARKS)


def mark_of(scope: Scope) -> str:
    """Return the field that marks this pause. Each scope has its own, so resuming one leaves the others."""
    everywhere = scope.kind is Paused.BOT and not scope.tenant_id
    return EVERYWHERE_MARK if everywhere else MARKS[scope.kind]


def scopes_of_rule(tenant_id: str, sub_id: str, bot_id: str) -> tuple[Scope, ...]:
    """Return every scope that can pause a subscription."""
    return (
        Scope(Paused.SUBSCRIPTION, tenant_id, sub_id),
        Scope(Paused.BOT, tenant_id, bot_id),
        Scope(Paused.BOT, "", bot_id),
    )


def holds(pauses: Iterable[Scope], sub_id: str, bot_id: str) -> bool:
    """Return whether any of a tenant's subscription or bot pauses covers an effect, even of a removed subscription."""
    names = {Paused.SUBSCRIPTION: sub_id, Paused.BOT: bot_id}
    return any(scope.name == names.get(scope.kind) for scope in pauses)


def holds_tenant(pauses: Iterable[Scope]) -> bool:
    """Return whether any of a tenant's pauses is of the tenant itself."""
    return any(scope.kind is Paused.TENANT for scope in pauses)


def may_hold_tasks(scopes: Iterable[Scope], tenant_id: str) -> bool:
    """Return whether any scope can cover the tenant's tasks, which are paused as bots are."""
    return any(scope.kind is Paused.BOT and scope.tenant_id in {tenant_id, ""} for scope in scopes)
