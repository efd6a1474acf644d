"""Define pauses and their scopes, and decide which work a pause applies to.

A scope is the target of a pause, such as a tenant, a task or a queue. To lift a pause is to end it. Paused work is
kept, and continues when the pause is lifted.

Events can always be appended. A paused tenant is not drained and runs no effects. Effects of a paused subscription or
bot are created and wait. A paused consumer keeps its cursor.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import ALL_TENANTS, as_id, is_built_in, is_id, join_key, require_id, task_bot_id
from outbox_core.common.pickles import with_newer_fields
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime


class PauseKind(StrEnum):
    """What may be paused."""

    TENANT = "tenant"
    SUBSCRIPTION = "subscription"
    BOT = "bot"
    CONSUMER = "consumer"
    PATTERN = "pattern"
    """The tasks whose names match a pattern, such as `shop.*`."""
    QUEUE = "queue"
    """The tasks of a queue."""


TASK_KINDS = (PauseKind.BOT, PauseKind.PATTERN, PauseKind.QUEUE)
"""The kinds that select tasks, in one tenant or in all. A task is paused by name as a bot is."""

HOLDING_TASKS = (*TASK_KINDS, PauseKind.SUBSCRIPTION)
"""The kinds of pause, other than that of a whole tenant, that can keep a task from starting."""

_NAMES = {PauseKind.PATTERN: re.compile(r"[^\s|\[\]]{1,200}"), PauseKind.QUEUE: re.compile(r"[^|#]{1,255}")}

AUDIT_PAUSED = "pause:paused"
AUDIT_RESUMED = "pause:resumed"
"""Audit codes for pausing and resuming."""

NOT_RECORDED = "(not recorded)"
"""Placeholder for the operator and reason of a consumer pause that did not record them."""

PAUSE_COPY_AGE = timedelta(milliseconds=1_250)
"""How long a worker's claims may rely on the pauses that its last poll read."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The target of a pause."""

    kind: PauseKind
    tenant_id: str = ""
    """Its tenant. For all tenants, it is "" in TASK_KINDS, and ALL_TENANTS for a declared or shared subscription."""
    name: str = ""
    """The id, pattern or queue that is paused. It is "" in the pause of a tenant."""

    def __post_init__(self) -> None:
        for field in ("tenant_id", "name"):
            object.__setattr__(self, field, as_id(getattr(self, field)))
        is_for_all = self.kind is PauseKind.SUBSCRIPTION and self.tenant_id == ALL_TENANTS
        if not is_for_all and (self.kind not in TASK_KINDS or self.tenant_id):
            require_id(self.tenant_id, "tenant")
        if self.kind in _NAMES:
            if not _is_name(self.kind, self.name):
                form = "a pattern such as shop.*" if self.kind is PauseKind.PATTERN else "a queue's name"
                raise InvalidInputError(f"{self.name!r:.80} is not {form}")
        elif self.kind is not PauseKind.TENANT:
            require_id(self.name, f"{self.kind.value} id")
        elif self.name:
            raise InvalidInputError("a tenant pause takes no name; pass only the tenant")

    def __str__(self) -> str:
        if self.kind is PauseKind.TENANT:
            return f"tenant {self.tenant_id}"
        if self.kind in _NAMES:
            return self.as_tasks
        tenants = f"of tenant {self.tenant_id}" if is_id(self.tenant_id) else "for all tenants"
        return f"{self.kind.value} {self.name} {tenants}"

    def applies_to(self, tenant_id: str) -> bool:
        """Return whether the scope is in this tenant, or in all tenants."""
        return self.tenant_id in {tenant_id, "", ALL_TENANTS}

    @property
    def as_tasks(self) -> str:
        """Its description for an operator who uses only tasks. It says "task" instead of "bot"."""
        if self.kind not in TASK_KINDS:
            return str(self)
        noun = {PauseKind.BOT: "task", PauseKind.PATTERN: "every task matching", PauseKind.QUEUE: "queue"}[self.kind]
        return f"{noun} {self.name}" + (f" of tenant {self.tenant_id}" if self.tenant_id else "")

    @property
    def regex(self) -> str:
        """The regular expression for the task names that a pattern matches."""
        return "^" + re.escape(re.sub(r"\*+", "*", self.name)).replace(r"\*", ".*").replace(r"\?", ".") + "$"

    def holds_task(self, name: str, queue: str) -> bool:
        """Return whether it pauses a task with this name and queue. Built-in tasks are paused only by their name."""
        if self.kind is PauseKind.BOT:
            return self.name == task_bot_id(name)
        if self.kind not in _NAMES or is_built_in(name):
            return False
        return self.name == queue if self.kind is PauseKind.QUEUE else re.match(self.regex, name) is not None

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
        """The tenant whose audit log records it."""
        return self.tenant_id or ALL_TENANTS

    def audit_key(self, code: str, operation: str) -> str:
        """Return the key of one operation's audit record."""
        return join_key(code, self.kind.value, self.subject, operation)

    def detail(self, operation: str) -> dict[str, str | int]:
        """Return the details for an audit record."""
        return {"kind": self.kind.value, "operation": operation}


def _is_name(kind: PauseKind, name: object) -> bool:
    return isinstance(name, str) and name.isprintable() and _NAMES[kind].fullmatch(name) is not None


def scope_of_bot(bot_id: str, tenant_id: str | None) -> Scope:
    """Return the scope of a task or bot in one tenant, or in all if `tenant_id` is None.

    An empty id is rejected, because it may come from an unset variable. A task's name need not be a valid id, but one
    with spaces is rejected, because it is more likely a quoting mistake.
    """
    name = as_id(bot_id)
    if isinstance(name, str) and name and name.isprintable() and " " not in name:
        bot_id = task_bot_id(name)
    return Scope(PauseKind.BOT, "" if tenant_id is None else require_id(as_id(tenant_id), "tenant"), bot_id)


@with_newer_fields
@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    """An active pause, with its start time, operator and reason. If it has an `until`, workers lift it at that time.

    It `is_automatic` if a worker has paused a subscription because its webhook's endpoint answered 410 Gone.
    """

    scope: Scope
    at: datetime
    by: str
    why: str
    until: datetime | None = None
    is_automatic: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LiftedPause:
    """A pause of a subscription or bot that was lifted at the time `at`."""

    scope: Scope
    at: datetime
    over: bool
    """Whether it was lifted long enough ago that no worker can still pause effects for it."""


MARKS = {PauseKind.TENANT: "paused_at", PauseKind.SUBSCRIPTION: "paused_at", PauseKind.BOT: "bot_paused_at"}
EVERYWHERE_MARK = "everywhere_paused_at"
BOT_MARKS = (MARKS[PauseKind.BOT], EVERYWHERE_MARK)
SUBSCRIPTION_MARKS = (MARKS[PauseKind.SUBSCRIPTION], *BOT_MARKS)


def mark_of(scope: Scope) -> str:
    """Return the field that marks a paused tenant or subscription.

    Each scope has a separate field, so that lifting one pause does not remove the mark of another.
    """
    everywhere = scope.kind is PauseKind.BOT and not scope.tenant_id
    return EVERYWHERE_MARK if everywhere else MARKS[scope.kind]


def scopes_of_subscription(tenant_id: str, sub_id: str, bot_id: str) -> tuple[Scope, ...]:
    """Return every scope that can pause a subscription. For ALL_TENANTS, the scopes of single tenants are omitted."""
    if tenant_id == ALL_TENANTS:
        return Scope(PauseKind.SUBSCRIPTION, tenant_id, sub_id), Scope(PauseKind.BOT, "", bot_id)
    return (
        Scope(PauseKind.SUBSCRIPTION, tenant_id, sub_id),
        Scope(PauseKind.BOT, tenant_id, bot_id),
        Scope(PauseKind.BOT, "", bot_id),
    )


class Unrunnable(NamedTuple):
    """The calls of one task in one stored queue that a worker cannot run."""

    queue: str
    bot_id: str
    pause: Scope | None = None
    """The pause that applies to them, or None if the reason is that the worker has no code for the task."""
    version: int = 0
    """Their version, if the worker has the task, but not that version."""


def holds(pauses: Iterable[Scope], sub_id: str, bot_id: str) -> bool:
    """Return whether any of a tenant's pauses names this subscription or bot. The subscription need not exist."""
    names = {PauseKind.SUBSCRIPTION: sub_id, PauseKind.BOT: bot_id}
    return any(scope.name == names.get(scope.kind) for scope in pauses)


def holds_tenant(pauses: Iterable[Scope]) -> bool:
    """Return whether any of a tenant's pauses applies to the whole tenant."""
    return any(scope.kind is PauseKind.TENANT for scope in pauses)


def may_hold_tasks(scopes: Iterable[Scope], tenant_id: str) -> bool:
    """Return whether any scope can cover the tenant's tasks."""
    return any(scope.kind in HOLDING_TASKS and scope.applies_to(tenant_id) for scope in scopes)
