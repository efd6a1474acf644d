"""The two methods of Django that are wrapped, because it has no signals for transactions."""

from __future__ import annotations

from contextvars import ContextVar
from functools import cache, wraps
from typing import Any

from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from outbox_core.common.django_threads import disregarding_open_blocks

_entered: ContextVar[tuple[tuple[Any, object], ...]] = ContextVar("outbox_atomic", default=())
"""The `atomic()` blocks that this context has entered, each after its connection. Some may have ended."""


def entered_connections() -> list[Any]:
    """Return the connections whose `atomic()` blocks enclose the caller, even in another thread or a loop."""
    return [connection for connection, _block in _open_entries()]


def _open_entries() -> list[tuple[Any, object]]:
    return [(connection, block) for connection, block in _entered.get() if block in connection.atomic_blocks]


@cache
def watch_transactions() -> None:
    """Record which `atomic()` blocks enclose a caller, and when a database's `on_commit` functions are running."""
    enter = transaction.Atomic.__enter__
    run_hooks = BaseDatabaseWrapper.run_and_clear_commit_hooks

    @wraps(enter)
    def enter_and_record(block: Any) -> None:
        enclosing = _open_entries()
        enter(block)
        _entered.set((*enclosing, (transaction.get_connection(block.using), block)))

    @wraps(run_hooks)
    def run_hooks_outside_other_blocks(connection: Any) -> None:
        if not connection.run_on_commit:
            run_hooks(connection)
            return
        with disregarding_open_blocks():  # A later rollback of another database must not undo their calls.
            run_hooks(connection)

    transaction.Atomic.__enter__ = enter_and_record
    BaseDatabaseWrapper.run_and_clear_commit_hooks = run_hooks_outside_other_blocks
