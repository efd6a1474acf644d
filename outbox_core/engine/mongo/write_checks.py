"""Check the writes that the application makes in the body of a transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.model.transactions import CheckedTransaction, current_transaction
from outbox_core.engine.mongo.errors import is_in_store
from outbox_core.engine.mongo.internals import before_async_writes
from outbox_core.engine.run.batch_writes import note_batch_write
from outbox_core.engine.run.replaying import refuse_replayed_write
from outbox_core.engine.telemetry.context import log_context
from outbox_core.errors import StrictModeError

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.checks import Checks

_CHANGES_OF_DATA = frozenset({"insert", "update", "delete", "findAndModify", "bulkWrite"})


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
    if session is None and not is_in_store.get():
        _refuse(own_session, transaction.checks)
    result = write()
    if session is own_session and _has_changed_data(operation, result):
        note_batch_write()
    return result


def checked_session(client: object) -> Any:  # noqa: ANN401 - the driver's type
    """Return the session of the current transaction, if the outbox has opened that on this client. Otherwise None."""
    current = current_transaction.get()
    if isinstance(current, CheckedTransaction):
        sessions = [current.session]
    else:  # The holder of a `using` block, in which an asynchronous body runs.
        sessions = [one for one in current if hasattr(one, "outbox_checks")] if isinstance(current, list) else []
    return next((one for one in sessions if one is not None and one.client is client and one.in_transaction), None)


def check_async_writes(session: Any, checks: Checks) -> None:  # noqa: ANN401
    """Refuse the writes through this session's AsyncMongoClient that lack the session while it is the current one."""
    session.outbox_checks = checks
    before_async_writes(session.client, _check_async_write)


def _check_async_write(client: object, session: object, operation: str) -> None:
    if session is None and operation in _CHANGES_OF_DATA and (own := checked_session(client)) is not None:
        _refuse(own, own.outbox_checks)


def _refuse(session: Any, checks: Checks) -> None:  # noqa: ANN401
    """Fail the check. Even if the body catches the error, the transaction cannot commit, and the task fails."""
    context = log_context()
    name = context.get("bot") or context.get("consumer", "")
    detail = f"{name or 'the body of a transaction'} writes to MongoDB without the session of its transaction"
    try:
        checks.fail(Check.WRITE_WITHOUT_SESSION, name, detail, example=context.get("event_id", ""))
    except StrictModeError as error:
        session.outbox_refused_write = error
        checks.fail_run(error)
        raise


def raise_refused_write(session: object) -> None:
    """Raise the error with which a write was refused during a session's transaction, if one was."""
    if error := getattr(session, "outbox_refused_write", None):
        raise error


def _has_changed_data(operation: str, result: object) -> bool:
    """A conditional write that matches nothing is a common way to find that a call must fail."""
    if operation == "findAndModify":
        return result is not None
    if isinstance(result, dict):
        return bool(result.get("nModified", result.get("n")) or result.get("upserted"))
    return True
