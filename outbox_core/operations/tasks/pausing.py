"""The pauses of tasks in an operator's terms."""

from __future__ import annotations

import shlex
from functools import cached_property
from typing import TYPE_CHECKING

from outbox_core.common.ids import Id, as_id, require_id
from outbox_core.engine.model.workers import default_queue
from outbox_core.engine.pauses.scopes import TASK_KINDS, PauseKind, Scope, scope_of_bot
from outbox_core.engine.store.workers import only_default_queue
from outbox_core.errors import InvalidInputError
from outbox_core.operations.explain.history import moment
from outbox_core.tasks.full_names import FullNames

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.pauses.scopes import Pause
    from outbox_core.engine.store.store import Store
    from outbox_core.events.subscriptions import Subscription


class ActivePauses:
    """Finds the pauses that keep work waiting, as workers would. Each method may raise TransientError.

    A `tenant_id` of None selects the pauses of any tenant, and ALL_TENANTS only those that apply to every tenant.
    """

    def __init__(self, store: Store, pauses: Sequence[Pause]) -> None:
        self._store = store
        self._pauses = pauses

    def of_task(self, tenant_id: str | None, name: str, queue: str, sub_id: str = "") -> list[Pause]:
        """Return the pauses of a task's calls, given its stored name, their queue or "", and their subscription."""
        return [one for one in self._in(tenant_id) if self._holds_task(one.scope, name, queue, sub_id)]

    def of_subscription(self, tenant_id: str | None, subscription: Subscription) -> list[Pause]:
        """Return the pauses of a subscription, of the task or bot that it runs, and of the tenant."""
        queue = subscription.route.queue if subscription.route else ""
        of_task = self.of_task(tenant_id, subscription.bot_id, queue) if subscription.calls_task else []
        return [
            one
            for one in self._in(tenant_id)
            if one in of_task or one.scope.kind is PauseKind.TENANT or subscription.is_held_by([one.scope])
        ]

    def may_match_unknown_name(self, tenant_id: str, name: str) -> bool:
        """Return whether a pattern is paused, and a task's full name is not known, so that it cannot be compared."""
        has_pattern = any(one.scope.kind is PauseKind.PATTERN for one in self._in(tenant_id))
        return has_pattern and self._store.part(FullNames).of(name) is None

    def _in(self, tenant_id: str | None) -> list[Pause]:
        return [one for one in self._pauses if tenant_id is None or one.scope.applies_to(tenant_id)]

    def _holds_task(self, scope: Scope, name: str, queue: str, sub_id: str) -> bool:
        match scope.kind:
            case PauseKind.TENANT:
                return True
            case PauseKind.SUBSCRIPTION:
                return scope.name == sub_id
            case PauseKind.PATTERN:
                return scope.holds_task(self._store.part(FullNames).of(name) or name, queue)
            case PauseKind.QUEUE:
                return scope.holds_task(name, queue or self._default_queue)
            case _:
                return scope.holds_task(name, queue)

    @cached_property
    def _default_queue(self) -> str:
        return only_default_queue(self._store.workers) or default_queue(self._store.workers.recent())


def pause_sentence(pause: Pause) -> str:
    """Say what was paused, when, by whom and why."""
    return f"{pause.scope.as_tasks} was paused at {moment(pause.at)} by {pause.by}: {pause.why}"


def task_scope(name: object, queue: str | None, tenant: Id | None) -> Scope:
    """Return the scope of a name or pattern, a queue, or else a whole tenant. Raises InvalidInputError."""
    if name is not None and queue is not None:
        raise InvalidInputError("give either a task's name or a queue, not both")
    tenant_id = "" if tenant is None else require_id(as_id(tenant), "tenant")
    if queue is not None:
        return Scope(PauseKind.QUEUE, tenant_id, queue)
    if name is None and not tenant_id:
        raise InvalidInputError("give a task's name, a pattern such as 'shop.*', a queue or a tenant")
    if name is None:
        return Scope(PauseKind.TENANT, tenant_id)
    if not isinstance(name, str) or not name or not name.isprintable() or " " in name:
        raise InvalidInputError(f"{name!r:.80} is not a task's name")
    if "*" in name or "?" in name or "[" in name:
        return Scope(PauseKind.PATTERN, tenant_id, name)
    return scope_of_bot(name, tenant_id or None)


def resume_command(scope: Scope) -> str:
    """Return the command that lifts a pause."""
    tenant = ["--tenant", scope.tenant_id] if scope.tenant_id else []
    if scope.kind is PauseKind.TENANT:
        return shlex.join(["outbox", "tasks", "resume", *tenant])
    if scope.kind in TASK_KINDS:
        name = ["--queue", scope.name] if scope.kind is PauseKind.QUEUE else [scope.name]
        return shlex.join(["outbox", "tasks", "resume", *name, *tenant])
    return shlex.join(["outbox", "resume", scope.kind.value, *tenant, scope.name])
