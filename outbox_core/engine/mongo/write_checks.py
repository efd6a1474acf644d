"""Check the writes that the application makes in the body of a transaction."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.mongo.internals import Client, before_async_writes
from outbox_core.engine.run.batch_writes import note_batch_write
from outbox_core.engine.run.replaying import refuse_replayed_write
from outbox_core.engine.run.running import CheckedTransaction, current_transaction
from outbox_core.telemetry.context import log_context

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.checks import Checks

_CHANGES_OF_DATA = frozenset({"insert", "update", "delete", "findAndModify", "bulkWrite"})
_STORE_PACKAGES = frozenset({"mongo", "store", "stores"})
_HOOKS = frozenset({__name__, Client.__module__})


def checked_write(client: object, session: object, operation: str, write: Callable[[], Any]) -> Any:  # noqa: ANN401
    """Make a write, and return the driver's result. Raises StrictModeError before one that lacks its session."""
    if operation not in _CHANGES_OF_DATA:
        return write()
    refuse_replayed_write()
    transaction = current_transaction.get()
    if not isinstance(transaction, CheckedTransaction):
        return write()
    own_session = transaction.session
    if own_session is None or own_session.client is not client:
        return write()
    if session is None and not _is_called_by_store():
        _note_missing_session(transaction.checks.fail)
    result = write()
    if session is own_session and _has_changed_data(operation, result):
        note_batch_write()
    return result


def check_async_writes(session: Any, checks: Checks) -> None:  # noqa: ANN401
    """Report the writes through this session's AsyncMongoClient that lack the session while it is the current one."""
    session.outbox_checks = checks
    before_async_writes(session.client, _check_async_write)


def _check_async_write(client: object, session: object, operation: str) -> None:
    """It never raises, because release 0.7.0 allows such a write in strict mode."""
    holder = current_transaction.get()
    if session is not None or operation not in _CHANGES_OF_DATA or not isinstance(holder, list):
        return
    for own in holder:
        if hasattr(own, "outbox_checks") and own.client is client:
            _note_missing_session(own.outbox_checks.report)


def _note_missing_session(note: Callable[..., None]) -> None:
    context = log_context()
    name = context.get("bot") or context.get("consumer", "")
    detail = f"{name or 'the body of a transaction'} writes to MongoDB without the session of its transaction"
    note(Check.WRITE_WITHOUT_SESSION, name, detail, example=context.get("event_id", ""))


def _is_called_by_store() -> bool:
    """Return whether the caller is in a package of the store, which writes beside a transaction on purpose.

    `make lint` checks which packages may import the driver, and the engine's floors. The stack is read only for a write
    that lacks its session, so other commands cost nothing. Frames of other libraries are skipped, as tracers add some.
    """
    frame = inspect.currentframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module.startswith("outbox_core.") and module not in _HOOKS:
            packages = frame.f_globals["__spec__"].parent.split(".")
            return not _STORE_PACKAGES.isdisjoint(packages)
        frame = frame.f_back
    return False


def _has_changed_data(operation: str, result: object) -> bool:
    """A conditional write that matches nothing is a common way to find that a call must fail."""
    if operation == "findAndModify":
        return result is not None
    if isinstance(result, dict):
        return bool(result.get("nModified", result.get("n")) or result.get("upserted"))
    return True
