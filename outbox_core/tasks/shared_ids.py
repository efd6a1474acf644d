"""Keep tenants that choose the same task id from reading each other's result.

Only the backend "outbox" stores a result for each tenant. In any other, the result of a named tenant's call with a
chosen id is marked with that tenant.
"""

from __future__ import annotations

import re
from contextvars import ContextVar
from functools import cached_property
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from celery import states

from outbox_core.common.checks import checks_of
from outbox_core.common.ids import ID_PATTERN, RANDOM_UUID
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.internals import forget_read_states
from outbox_core.tasks.threads import check_thread_lookup

if TYPE_CHECKING:
    from celery.backends.base import Backend
else:
    Backend = object

TENANT = "outbox_tenant"
"""The name of the mark. In Redis, it is a field of the result."""

_MARKED = re.compile(rf"(.*?)\n?{TENANT}=({ID_PATTERN})", re.DOTALL)
"""A traceback that ends with the mark. Backends with fixed columns, such as a database, store no other free text."""

_is_writing: ContextVar[bool] = ContextVar("outbox_is_writing_result", default=False)


class TenantGuard(Backend):
    """Mixed into the class of a backend that keeps one result for each id."""

    @property
    def marks_traceback(self) -> bool:
        """Whether the result that is being stored has no other place for the mark."""
        return True

    def store_result(self, task_id: str, result: Any, state: str, *args: Any, **options: Any) -> Any:
        """Mark a result with its tenant."""
        if self.marks_traceback and not args and (tenant_id := writing_tenant(task_id)):
            options["traceback"] = "\n".join(filter(None, (options.get("traceback"), f"{TENANT}={tenant_id}")))
        with assigned(_is_writing, value=True):  # Celery reads the stored state, because it never overwrites a success.
            return super().store_result(task_id, result, state, *args, **options)

    @cached_property
    def _bound_results(self) -> WeakValueDictionary[str, Any]:
        """The results that `bind_to_tenant` has given a tenant, by id."""
        return WeakValueDictionary()

    def note_bound(self, result: Any) -> None:
        """Read a result's id on behalf of its tenant, and forget the states that were read for another."""
        self._bound_results[str(result.id)] = result
        forget_read_states(self, result.id)

    def get_task_meta(self, task_id: str, *args: Any, **options: Any) -> Any:
        """Return a task's state, unless the caller is a thread whose tenant is unknown."""
        bound = getattr(self._bound_results.get(str(task_id)), "outbox_tenant", None)
        check_thread_lookup(checks_of(self.app), task_id, bound)
        return super().get_task_meta(task_id, *args, **options)

    def meta_from_decoded(self, meta: Any) -> Any:
        """Withhold the state of a call from a reader who may mean another tenant's call of that id.

        An error is returned as a failure, because a wait also decodes others' results. Only a named tenant's chosen id
        costs a read.
        """
        from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

        task_id, writer = str(meta.get("task_id")), meta.pop(TENANT, None)
        if isinstance(meta.get("traceback"), str) and (marked := _MARKED.fullmatch(meta["traceback"])):
            meta["traceback"], writer = marked[1] or None, marked[2]
        reader = current_tenant.get()
        bound = getattr(self._bound_results.get(task_id), "outbox_tenant", None)
        is_named = writer or not ({reader, bound} <= {DEFAULT_TENANT, None} or RANDOM_UUID.fullmatch(task_id))
        if meta["status"] == states.PENDING or _is_writing.get() or not is_named:
            return super().meta_from_decoded(meta)

        outbox = self.app.outbox
        calls = outbox.store.part(MongoResults).tasks([task_id], None) if outbox._has_store else []  # noqa: SLF001 - not for applications
        # The bound result's call may still wait in PostgreSQL, or for its canvas.
        owners = {writer, bound, *(call.tenant_id for call in calls)} - {None}
        if len(owners) > 1 or (reader != DEFAULT_TENANT and owners - {reader, DEFAULT_TENANT}):
            error = InvalidInputError(
                f"another tenant has a task {task_id}, and the result backend keeps one result for each id; "
                'put the tenant in the id, or use the result backend "outbox"'
            )
            return {"task_id": task_id, "status": states.FAILURE, "result": error, "traceback": None}
        is_running_anyway = any(call.is_unfinished and not call.is_revoked for call in calls)
        if meta["status"] == states.REVOKED and not writer and is_running_anyway:
            # Celery stores this for an id that was revoked before its call, which may be that of another tenant.
            return {"task_id": task_id, "status": states.PENDING, "result": None, "traceback": None}
        return super().meta_from_decoded(meta)


def writing_tenant(task_id: object) -> str | None:
    """Return the tenant with which to mark a result that is being stored, or None if it needs no mark."""
    tenant_id = current_tenant.get()
    is_marked = current_attempt.get() and tenant_id != DEFAULT_TENANT and not RANDOM_UUID.fullmatch(str(task_id))
    return tenant_id if is_marked else None
