"""Find the transaction that a call, event or signal joins.

A change that is stored at once, although its caller is in a transaction, fails a check.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from outbox_core.common.check_catalogue import Check
from outbox_core.common.django_schemas import django_connections
from outbox_core.common.django_threads import mongo_sessions
from outbox_core.common.ids import is_built_in
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.transactions import current_transaction
from outbox_core.errors import InvalidInputError, StrictModeError
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.tasks import framework
from outbox_core.tasks.current import current_attempt

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.outbox_base import OutboxBase
    from outbox_core.tasks.runtime import TaskRuntime


def transaction_of(session: object, outbox: OutboxBase | None) -> object:
    """Return the session if there is one, and otherwise the current transaction, one of Django's or None."""
    current = current_transaction.get()
    if session is not None:
        return current if isinstance(current, OutboxTransaction) and current.session is session else session
    if isinstance(current, list):  # The holder of a `using` block, which is empty once the block has ended.
        current = next(iter(current), None)
    return django_transaction(outbox) if current is None else current


def django_transaction(outbox: OutboxBase | None) -> object:
    """Return the connection or session of the enclosing `atomic()` block that an outbox can join, or None."""
    if (connection := framework.current().transaction()) is not None or framework.detached.get():
        return connection
    return next((session for session in mongo_sessions() if outbox is None or not _obstacle(outbox, session)), None)


def check_outside_transactions(outbox: OutboxBase, names: Iterable[str]) -> None:
    """Check that the tasks, events or signals of these names, which join no transaction, are not sent inside one."""
    if django_connections() is None:
        return
    block = framework.unjoined_block()
    if not block and not framework.detached.get():
        obstacles = [_obstacle(outbox, session) for session in mongo_sessions()]
        block = f"an atomic() block whose session cannot be used ({obstacles[0]})" if obstacles else ""
    if not block:
        return
    for name in dict.fromkeys(names):
        if not is_built_in(name):
            outbox.runtime.checks.fail(Check.CALL_OUTSIDE_TRANSACTION, name, f"{name} is sent inside {block}")


_obstacles: WeakKeyDictionary[Store, dict[object, str]] = WeakKeyDictionary()


def _obstacle(outbox: OutboxBase, session: Any) -> str:
    """Return why an outbox cannot join the transactions of a session's client, or ""."""
    known = _obstacles.setdefault(outbox.store, {})
    key = session.client.options  # Unlike the client, it is hashed by identity.
    if key not in known:
        try:
            with outbox.store.tenant(DEFAULT_TENANT).transactions.adopt(session):
                known[key] = ""
        except StrictModeError:  # The session may well be usable, so the call must not be sent outside it.
            raise
        except InvalidInputError as error:
            known[key] = str(error)
    return known[key]


def is_in_transaction() -> bool:
    """Return whether a transaction is open, even one that the outbox cannot join."""
    return transaction_of(None, None) is not None or bool(framework.unjoined_block())


def check_no_transaction(runtime: TaskRuntime, method: str, advice: str = "", *, change: str = "") -> None:
    """Fail a check if a transaction is open. `method` is the name that `allow` exempts.

    `change` says what happens, if that name is not a method of the outbox.
    """
    if is_in_transaction():
        change = change or f"outbox.{method}() is called"
        detail = f"{change} inside a transaction" + (f" ({advice})" if advice else "")
        if attempt := current_attempt.get():
            detail = f"task {attempt.task.name}: {detail}"
        runtime.checks.fail(Check.CHANGE_OUTSIDE_TRANSACTION, method, detail)
