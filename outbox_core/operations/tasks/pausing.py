"""The pauses of tasks in an operator's terms."""

from __future__ import annotations

import shlex

from outbox_core.common.ids import Id, as_id, require_id
from outbox_core.engine.pauses.scopes import TASK_KINDS, PauseKind, Scope, scope_of_bot
from outbox_core.errors import InvalidInputError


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
