"""Pauses and their scopes. Paused work is kept, and continues when resumed.

Events can always be appended. A paused tenant is not drained and runs no effects. Effects of a paused subscription or
bot are created and wait. A paused consumer keeps its cursor.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple, Protocol

from outbox_core.common.ids import ALL_TENANTS, as_id, is_built_in, is_id, join_key, require_id, task_bot_id
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime


class PauseKind(StrEnum):
    """What may be paused."""

    TENANT = "tenant"
    SUBSCRIPTION = "subscription"
    BOT = "bot"
    CONSUMER = "consumer"
    PATTERN = "pattern"
    """The tasks whose names match."""
    QUEUE = "queue"
    """The tasks of a queue."""


TASK_KINDS = (PauseKind.BOT, PauseKind.PATTERN, PauseKind.QUEUE)
"""The kinds that select tasks, in one tenant or in all. A task is paused by name as a bot is."""

HOLDING_TASKS = (*TASK_KINDS, PauseKind.SUBSCRIPTION)

_NAMES = {PauseKind.PATTERN: re.compile(r"[^\s|\[\]]{1,200}"), PauseKind.QUEUE: re.compile(r"[^|#]{1,255}")}

AUDIT_PAUSED = "pause:paused"
AUDIT_RESUMED = "pause:resumed"
"""Audit codes for pausing and resuming."""

NOT_RECORDED = "(not recorded)"
"""Placeholder for the operator and reason of a consumer pause that did not record them."""

PAUSE_COPY_AGE = timedelta(milliseconds=1_250)
"""How long a worker may claim on the pauses that its last poll read."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The target of a pause. `name` is "" for a tenant; `tenant_id` is "" for one of TASK_KINDS in all tenants.

    It is ALL_TENANTS for a declared or shared subscription in all tenants.
    """

    kind: PauseKind
    tenant_id: str = ""
    name: str = ""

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
        """Return whether it is a pause in this tenant, or in all."""
        return self.tenant_id in {tenant_id, "", ALL_TENANTS}

    @property
    def as_tasks(self) -> str:
        """What it holds, for an operator who has only tasks."""
        if self.kind not in TASK_KINDS:
            return str(self)
        noun = {PauseKind.BOT: "task", PauseKind.PATTERN: "every task matching", PauseKind.QUEUE: "queue"}[self.kind]
        return f"{noun} {self.name}" + (f" of tenant {self.tenant_id}" if self.tenant_id else "")

    @property
    def regex(self) -> str:
        """The expression for the names that a pattern matches."""
        return "^" + re.escape(re.sub(r"\*+", "*", self.name)).replace(r"\*", ".*").replace(r"\?", ".") + "$"

    def holds_task(self, name: str, queue: str) -> bool:
        """Return whether it selects a task with this name and queue. The outbox's own tasks are paused only by name."""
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
        """The tenant under which it is audited."""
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
    """Return a bot's scope for one tenant, or all if None. An empty id, as from an unset variable, is rejected.

    A task's name need not be a valid id. One with spaces is rejected, because it is more likely a quoting mistake.
    """
    name = as_id(bot_id)
    if isinstance(name, str) and name and name.isprintable() and " " not in name:
        bot_id = task_bot_id(name)
    return Scope(PauseKind.BOT, "" if tenant_id is None else require_id(as_id(tenant_id), "tenant"), bot_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    """An active pause, with its start time, operator and reason. Workers lift it once it has lasted `until` a time."""

    scope: Scope
    at: datetime
    by: str
    why: str
    until: datetime | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LiftedPause:
    """A subscription or bot pause lifted at `at`. Until it is `over`, workers may still pause effects for it."""

    scope: Scope
    at: datetime
    over: bool


MARKS = {PauseKind.TENANT: "paused_at", PauseKind.SUBSCRIPTION: "paused_at", PauseKind.BOT: "bot_paused_at"}
EVERYWHERE_MARK = "everywhere_paused_at"
BOT_MARKS = (MARKS[PauseKind.BOT], EVERYWHERE_MARK)
SUBSCRIPTION_MARKS = (MARKS[PauseKind.SUBSCRIPTION], *BOT_MARKS)


def mark_of(scope: Scope) -> str:
    """Return the field that marks this pause. Each scope has its own, so resuming one leaves the others."""
    everywhere = scope.kind is PauseKind.BOT and not scope.tenant_id
    return EVERYWHERE_MARK if everywhere else MARKS[scope.kind]


def scopes_of_subscription(tenant_id: str, sub_id: str, bot_id: str) -> tuple[Scope, ...]:
    """Return every scope that can pause a subscription. For ALL_TENANTS, those of single tenants are left out."""
    if tenant_id == ALL_TENANTS:
        return Scope(PauseKind.SUBSCRIPTION, tenant_id, sub_id), Scope(PauseKind.BOT, "", bot_id)
    return (
        Scope(PauseKind.SUBSCRIPTION, tenant_id, sub_id),
        Scope(PauseKind.BOT, tenant_id, bot_id),
        Scope(PauseKind.BOT, "", bot_id),
    )


class Unrunnable(NamedTuple):
    """The calls of a task in a stored queue that a `pause` holds or, without one, that a worker has no code for."""

    queue: str
    bot_id: str
    pause: Scope | None = None


def holds(pauses: Iterable[Scope], sub_id: str, bot_id: str) -> bool:
    """Return whether any of a tenant's subscription or bot pauses covers an effect, even of a removed subscription."""
    names = {PauseKind.SUBSCRIPTION: sub_id, PauseKind.BOT: bot_id}
    return any(scope.name == names.get(scope.kind) for scope in pauses)


def holds_tenant(pauses: Iterable[Scope]) -> bool:
    """Return whether any of a tenant's pauses is of the tenant itself."""
    return any(scope.kind is PauseKind.TENANT for scope in pauses)


def may_hold_tasks(scopes: Iterable[Scope], tenant_id: str) -> bool:
    """Return whether any scope can cover the tenant's tasks."""
    return any(scope.kind in HOLDING_TASKS and scope.applies_to(tenant_id) for scope in scopes)


class PauseReads(Protocol):
    """The active pauses of all tenants. The engine obeys pauses, and operators set and lift them."""

    def all(self) -> Sequence[Pause]:
        """Return all active pauses, including those of consumers, sorted by kind, tenant and name."""
