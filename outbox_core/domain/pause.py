"""A pause: what an operator holds still. Nothing of it is lost, and it goes on where it stood when it is resumed.

Events are appended whatever is paused. A paused tenant is neither drained nor worked. A paused subscription, or bot,
has its rows made, and they wait. A consumer stays in its place.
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
"""The codes of the audit rows of a pause and of its end."""

NOT_TOLD = "(not recorded)"
"""Who paused a consumer, and why, where a version did so that did not ask."""

ALL_TENANTS = "*"
"""Whose audit rows those of a bot are that is paused for all tenants; no tenant's id can be this."""


@dataclass(frozen=True, slots=True)
class Scope:
    """A tenant (`name` is ""), a subscription or a consumer of a tenant, or a bot: of one tenant, or of all for ""."""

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
            raise InvalidInputError("a tenant's pause names nothing but the tenant")

    def __str__(self) -> str:
        """Return it as people say it."""
        if self.kind is Paused.TENANT:
            return f"tenant {self.tenant_id}"
        whose = f"of tenant {self.tenant_id}" if self.tenant_id else "for all tenants"
        return f"{self.kind.value} {self.name} {whose}"

    @property
    def key(self) -> str:
        """The id of its document."""
        return join_key(self.kind.value, self.tenant_id, self.name)

    @property
    def subject(self) -> str:
        """What an audit row names."""
        return self.name or self.tenant_id

    @property
    def auditor(self) -> str:
        """Whose audit rows tell of it."""
        return self.tenant_id or ALL_TENANTS

    def audit_key(self, code: str, operation: str) -> str:
        """Return what names one command's audit row among those of the same code."""
        return join_key(code, self.kind.value, self.subject, operation)

    def detail(self, operation: str) -> dict[str, str | int]:
        """Return what an audit row says besides."""
        return {"kind": self.kind.value, "operation": operation}


def scope_of_bot(bot_id: str, tenant_id: str | None) -> Scope:
    """Return a bot of one tenant, or of all for None; an empty id, as of a variable that is not set, is refused."""
    return Scope(Paused.BOT, "" if tenant_id is None else require_id(as_id(tenant_id), "tenant"), bot_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    """A pause that stands: since when, who asked for it and why."""

    scope: Scope
    at: datetime
    by: str
    why: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Lifted:
    """A pause of rules that was lifted at `at`: rows may still come to wait for it, unless it is `over`."""

    scope: Scope
    at: datetime
    over: bool


MARKS = {Paused.TENANT: "paused_at", Paused.SUBSCRIPTION: "paused_at", Paused.BOT: "bot_paused_at"}
EVERYWHERE_MARK = "everywhere_paused_at"
BOT_MARKS = (MARKS[Paused.BOT], EVERYWHERE_MARK)
RULE_MARKS = (MARKS[Paused.SUBSCRIPTION], *BOT_MARKS)


def mark_of(scope: Scope) -> str:
    """Return the field that says so where work is taken up; each scope has its own, so that none lifts another's."""
    everywhere = scope.kind is Paused.BOT and not scope.tenant_id
    return EVERYWHERE_MARK if everywhere else MARKS[scope.kind]


def scopes_of_rule(tenant_id: str, sub_id: str, bot_id: str) -> tuple[Scope, ...]:
    """Return all by which a rule may be paused."""
    return (
        Scope(Paused.SUBSCRIPTION, tenant_id, sub_id),
        Scope(Paused.BOT, tenant_id, bot_id),
        Scope(Paused.BOT, "", bot_id),
    )


def holds(pauses: Iterable[Scope], sub_id: str, bot_id: str) -> bool:
    """Say whether one of a tenant's pauses, of subscriptions and bots, holds a row; its rule itself may be gone."""
    return any(one.name == (sub_id if one.kind is Paused.SUBSCRIPTION else bot_id) for one in pauses)
