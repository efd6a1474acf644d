"""Decide which tenant's call an application means when it revokes an id without naming a tenant."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import RANDOM_UUID
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.matches import may_be_call_id
from outbox_core.engine.run.running import current_tenant, tenants_to_search
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.sending.uncommitted import recent_calls, unwritten_tenants
from outbox_core.tasks.sql.merged import alias_owners
from outbox_core.tasks.sql.rows import text_of_call

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.store.store import Store


class Target(NamedTuple):
    """An id to revoke, and the tenant in which to revoke it, or None for whichever tenant turns out to have it."""

    task_id: str
    tenant_id: str | None


def is_generated(task_id: str) -> bool:
    """Return whether an id has the form of one that Celery or a subscription generates, which tenants do not share."""
    return RANDOM_UUID.fullmatch(task_id) is not None or may_be_call_id(task_id)


class Owners(NamedTuple):
    """The tenants that have a call with each id. Finished calls count, because a caller may mean those."""

    stored: Mapping[str, set[str]]
    known: Mapping[str, set[str]]
    """Also those whose call a canvas has not reached, whose replacement has the id, or that is not in MongoDB yet."""


def find_owners(store: Store, rows_wait: Callable[[Sequence[str]], bool | None], task_ids: Sequence[str]) -> Owners:
    """Return the owners of these ids. A call that another process has not stored yet cannot be found."""
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415
    from outbox_core.tasks.store.unreached import MongoUnreached  # noqa: PLC0415

    stored: dict[str, set[str]] = {task_id: set() for task_id in task_ids}
    for task in store.part(MongoResults).tasks(task_ids, latest=True) if task_ids else ():
        stored.setdefault(task.task_id, set()).add(task.tenant_id)
    known = {task_id: tenants | unwritten_tenants(task_id) for task_id, tenants in stored.items()}
    chosen = {task_id for task_id in task_ids if not is_generated(task_id)}
    for call in recent_calls().copy():
        for task_id in chosen.intersection(call.ids):
            is_new = call.tenant_id not in known[task_id]
            if is_new and (call.is_uncommitted() or rows_wait([text_of_call(call.ids[0], call.tenant_id)])):
                known[task_id].add(call.tenant_id)
    if chosen and any(tenant_id != DEFAULT_TENANT for tenant_id in store.maintenance.tenants("", 2)):
        is_any_unknown = not all(known[task_id] for task_id in chosen)
        for task_id, tenant_id in store.part(MongoUnreached).planned(chosen, in_long_chains=is_any_unknown):
            known[task_id].add(tenant_id)
        for task_id, tenants in alias_owners(
            store.part(MongoResults), [one for one in chosen if not known[one]]
        ).items():
            known[task_id].update(tenants)
    return Owners(stored, known)


def with_tenants(targets: Sequence[Target], owners: Owners) -> list[Target]:
    """Return the targets, with a tenant for each that lacks one and whose id is known.

    A named tenant's task means its own call, or else that of the default tenant. Other callers mean the only tenant
    that has the id. Raises InvalidInputError if several have it.
    """
    caller = current_tenant.get()
    meant = []
    for task_id, tenant_id in dict.fromkeys(targets):
        found = owners.known.get(task_id, set())
        if tenant_id is not None:
            meant.append(Target(task_id, tenant_id))
        elif caller != DEFAULT_TENANT and caller in found:
            meant.append(Target(task_id, caller))
        elif None not in tenants_to_search(task_id):
            meant.append(Target(task_id, caller))  # Its call may be uncommitted.
            meant += [Target(task_id, DEFAULT_TENANT)] if DEFAULT_TENANT in found else []
        elif len(found) > 1:
            raise InvalidInputError(shared_id_text(task_id))
        else:
            meant.append(Target(task_id, next(iter(found), None)))
    return meant


def shared_id_text(task_id: str) -> str:
    """Return why an id that several tenants have is not revoked."""
    return f"several tenants have a task {task_id}; name the tenant, as in outbox.revoke({task_id!r}, tenant=...)"
