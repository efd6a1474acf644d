"""Let a revocation reach the calls that an enclosing `batch` or `async with using` block has not written yet."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from outbox_core.common.ids import task_key
from outbox_core.engine.model.effect import NewTask

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

_Work = TypeVar("_Work")


class UnwrittenCalls:
    """The calls that one block may still hold, and the keys of those that have been revoked since."""

    def __init__(self) -> None:
        self._tenants_by_id: dict[str, set[str]] = {}
        self.revoked: set[str] = set()

    def add(self, call: NewTask) -> None:
        """Note a call."""
        self._tenants_by_id.setdefault(call.task_id, set()).add(call.tenant_id)

    def tenants(self, task_id: str) -> tuple[str, ...]:
        """Return the tenants that have a call with this id."""
        return tuple(self._tenants_by_id.get(task_id, ()))

    def revoke(self, task_id: str, tenant_id: str | None) -> None:
        """Note a revocation in one tenant or in all."""
        owners = self.tenants(task_id)
        self.revoked.update(task_key(owner, task_id) for owner in owners if tenant_id in {None, owner})

    def take(self, work: Sequence[_Work]) -> list[_Work | NewTask]:
        """Return work that is about to be written. A revoked call is marked, and is not merged with others."""
        self._tenants_by_id = {}
        return [self._marked(one) if self.revoked and isinstance(one, NewTask) else one for one in work]

    def _marked(self, call: NewTask) -> NewTask:
        is_revoked = task_key(call.tenant_id, call.task_id) in self.revoked
        return replace(call, revoked=True, unique=None) if is_revoked else call


enclosing_blocks: ContextVar[tuple[UnwrittenCalls, ...]] = ContextVar("outbox_unwritten", default=())


def note_calls(work: Iterable[object]) -> None:
    """Tell the enclosing blocks of new calls."""
    for block in enclosing_blocks.get():
        for call in work:
            if isinstance(call, NewTask):
                block.add(call)


def unwritten_tenants(task_id: str) -> set[str]:
    """Return the tenants for which the enclosing blocks hold a call with this id."""
    return {tenant_id for block in enclosing_blocks.get() for tenant_id in block.tenants(task_id)}


def revoke_unwritten(task_ids: Iterable[str], tenant_id: str | None) -> None:
    """Tell the enclosing blocks of a revocation."""
    for block in enclosing_blocks.get():
        for task_id in task_ids:
            block.revoke(task_id, tenant_id)
