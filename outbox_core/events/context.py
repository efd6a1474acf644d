"""The tenant and transaction that a task call joins when it names none."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, TypeVar

from outbox_core.domain.task import DEFAULT_TENANT

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractContextManager

_T = TypeVar("_T")

current_tenant: ContextVar[str] = ContextVar("outbox_tenant", default=DEFAULT_TENANT)
current_transaction: ContextVar[object] = ContextVar("outbox_transaction", default=None)
"""An OutboxTransaction, a list that holds a caller's session, or None."""


@contextmanager
def assigned(variable: ContextVar[_T], value: _T) -> Iterator[None]:
    """Set a context variable for the duration of the block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def acting_for(tenant_id: str) -> AbstractContextManager[None]:
    """Make the tenant the default for task calls in the block."""
    return assigned(current_tenant, tenant_id)
