"""Translation of driver exceptions into transient and definitive outbox errors.

Errors are classified by class, label and code, and by message only for Atlas's code. Unknown errors are transient.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, cast

from bson.errors import BSONError
from pymongo.errors import (
    BulkWriteError,
    ClientBulkWriteException,
    DocumentTooLarge,
    ExecutionTimeout,
    InvalidURI,
    NetworkTimeout,
    OperationFailure,
    PyMongoError,
    ServerSelectionTimeoutError,
)
from pymongo.errors import (
    ConfigurationError as DriverConfigurationError,
)

from outbox_core.errors import (
    AccessDeniedError,
    ConfigurationError,
    ContentionError,
    EventConflictError,
    NoDefaultServerError,
    OutboxError,
    TooLargeForCacheError,
    TransientError,
    UnreachableError,
    UnstorableRowError,
    WriteConflictError,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

UNAUTHORIZED = 13
_AUTHENTICATION_FAILED = 18
ATLAS_ERROR = 8000
"""The code with which Atlas's shared tiers refuse a command."""
REFUSALS = frozenset({UNAUTHORIZED, ATLAS_ERROR})
DUPLICATE_KEY = 11000
LOCK_TIMEOUT = 24
_PERMANENT_REJECTIONS = frozenset(
    {
        121,  # DocumentValidationFailure
        10334,  # BSONObjectTooLarge
        17419,  # The updated document would be too large.
        17420,  # The document to upsert would be too large.
    }
)
_INVALID_WRITES = frozenset(
    {
        2,  # BadValue
        9,  # FailedToParse
        14,  # TypeMismatch
        28,  # PathNotViable
        40,  # ConflictingUpdateOperators
        66,  # ImmutableField
    }
)
_NO_SUCH_TRANSACTION = 251
_TOO_LARGE_FOR_CACHE = 388
_WRITE_CONFLICT = 112
_TRANSIENT_IN_TRANSACTION = frozenset(
    {
        LOCK_TIMEOUT,
        _WRITE_CONFLICT,
        246,  # SnapshotUnavailable
        _NO_SUCH_TRANSACTION,
        267,  # PreparedTransactionInProgress
    }
)
"""The codes that the server labels as transient for a command. The errors of single writes have no labels."""
_AFTER_ABORT = frozenset(
    {
        117,  # ConflictingOperationInProgress
        225,  # TransactionTooOld
        _NO_SUCH_TRANSACTION,
    }
)
"""The codes with which the concurrent commands of an aborted transaction fail."""
_TRANSACTION_LABEL = "TransientTransactionError"
_NO_SESSIONS = "Sessions are not supported"
"""The driver says this of a connection that it opened while the server was starting."""

_DESCRIBED_SERVER = re.compile(r"<ServerDescription \('([^']+)', (\d+)\)")

DRIVER_ERRORS = (PyMongoError, BSONError, OverflowError)
"""Exceptions that a driver call can raise. OverflowError means an integer over 64 bits."""


class RunAgainError(ContentionError, PyMongoError):
    """A ContentionError in a caller's transaction. The driver's `with_transaction` retries it."""

    def __init__(self, text: str) -> None:
        PyMongoError.__init__(self, text, [_TRANSACTION_LABEL])


class NothingListensError(ServerSelectionTimeoutError):
    """The default address refuses connections. As a driver error, it passes through the driver's own handling."""


def is_contention(error: BaseException) -> bool:
    """Return whether a conflict or transient fault aborted the transaction, so that it can be retried."""
    return isinstance(error, PyMongoError) and error.has_error_label(_TRANSACTION_LABEL)


def conflict_in(error: BaseException) -> Exception | None:
    """Return the error after which a transaction can be repeated, also from inside a bulk write's error or a group.

    Returns None if a group also has an error of the application, because repeating the body would hide it.
    """
    errors = list(_single_errors(error))
    conflicts = [one for one in errors if is_contention(one) or isinstance(one, ContentionError | EventConflictError)]
    others = [one for one in errors if one not in conflicts]
    if not conflicts or not all(map(_may_follow_abort, others)):
        return None
    return cast("Exception", min(conflicts, key=was_already_aborted))


def _single_errors(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _single_errors(member)
    elif isinstance(error, ClientBulkWriteException) and isinstance(error.error, BaseException):
        yield error.error
    elif isinstance(error, BulkWriteError | ClientBulkWriteException) and not is_contention(error):
        for write in error.details.get("writeErrors", []):
            labels = [_TRANSACTION_LABEL] if write.get("code") in _TRANSIENT_IN_TRANSACTION else []
            yield OperationFailure(write.get("errmsg", ""), write.get("code"), {"errorLabels": labels})
    else:
        yield error


def _may_follow_abort(error: BaseException) -> bool:
    return isinstance(error, TransientError) or (isinstance(error, OperationFailure) and error.code in _AFTER_ABORT)


def was_already_aborted(error: BaseException | None) -> bool:
    """Return whether an error, or its cause, says only that the server had aborted the transaction earlier."""
    while error is not None and not isinstance(error, OperationFailure):
        error = error.__cause__
    return error is not None and error.code == _NO_SUCH_TRANSACTION


def refusals_in(reply: Mapping[str, Any]) -> list[str]:
    """Return the messages of the errors in a server's reply that the same command would cause again."""
    is_client_bulk_write = reply.get("nErrors") and "cursor" in reply
    errors = reply["cursor"]["firstBatch"] if is_client_bulk_write else reply.get("writeErrors", [reply])
    return [
        f"{error.get('errmsg', ''):.300}"
        for error in errors
        if (code := error.get("code")) == DUPLICATE_KEY or code in _INVALID_WRITES or is_permanent_rejection(code)
    ]


def is_lock_timeout(error: BaseException | None) -> bool:
    """Return whether a command has not got a collection's lock, as in a transaction that meets a schema change."""
    return isinstance(error, OperationFailure) and error.code == LOCK_TIMEOUT


def is_too_large_for_cache(error: BaseException) -> bool:
    """Return whether the server has rolled back a transaction because of its size."""
    return isinstance(error, OperationFailure) and error.code == _TOO_LARGE_FOR_CACHE


def has_timed_out(error: OutboxError) -> bool:
    """Return whether the driver's error behind this one reports the end of a time limit."""
    return isinstance(error.__cause__, PyMongoError) and error.__cause__.timeout


def is_permanent_rejection(code: int | None) -> bool:
    """Return whether the error code is a permanent rejection of the document."""
    return code in _PERMANENT_REJECTIONS


def as_outbox_error(error: BaseException) -> OutboxError:  # noqa: PLR0911 - one return per kind of error
    """Convert a driver exception to an outbox error."""
    text = f"{type(error).__name__}: {_brief(error)}"
    if is_contention(error):
        # The driver gives the same label to a network error in a transaction.
        is_conflict = isinstance(error, OperationFailure) and error.code == _WRITE_CONFLICT
        return (WriteConflictError if is_conflict else ContentionError)(text.partition(", full error")[0])
    if isinstance(error, BSONError | OverflowError | DocumentTooLarge):
        return UnstorableRowError(f"MongoDB cannot store this: {_brief(error)}")
    if isinstance(error, InvalidURI | DriverConfigurationError) and _NO_SESSIONS not in text:
        return ConfigurationError(f"MongoDB: {_brief(error)}")
    if isinstance(error, ServerSelectionTimeoutError):
        return _unreachable(error)
    if isinstance(error, ExecutionTimeout | NetworkTimeout):
        return _timed_out(error)
    if isinstance(error, OperationFailure):
        return server_error(*_code_and_message(error), type(error).__name__)
    return TransientError(text)


def _code_and_message(error: OperationFailure) -> tuple[int | None, str]:
    """A bulk write has a code of its own. If it has failed only because of its documents, return the first one's."""
    if isinstance(error, BulkWriteError) and not error.details.get("writeConcernErrors"):
        refusals = error.details.get("writeErrors", [])
        codes = {refusal.get("code") for refusal in refusals}
        if codes and codes <= {*_PERMANENT_REJECTIONS, _TOO_LARGE_FOR_CACHE}:
            return refusals[0]["code"], f"{refusals[0].get('errmsg', ''):.300}"
    return error.code, _brief(error)


def _timed_out(error: PyMongoError) -> TransientError:
    """A slow query causes either error, depending on whether the server or the driver notices the deadline first."""
    reason = re.split(r", full error| \(configured timeouts", _brief(error))[0]
    return TransientError(
        f"a MongoDB operation did not finish in time ({type(error).__name__}: {reason}); "
        "if the server is up, select less data or raise OUTBOX_OP_TIMEOUT"
    )


def _unreachable(error: ServerSelectionTimeoutError) -> UnreachableError:
    if isinstance(error, NothingListensError):
        return NoDefaultServerError(
            f"MongoDB cannot be reached: OUTBOX_MONGO_URL is not set, and nothing listens at the default, {error}; "
            "set it to your replica set's URL"
        )
    # Drop the timeouts and topology description that the driver appends, but keep the addresses.
    reason = _brief(error).split(" (configured timeouts", 1)[0].split(", Timeout:", 1)[0]
    addresses = [f"{host}:{port}" for host, port in _DESCRIBED_SERVER.findall(str(error))]
    if any(address not in reason for address in addresses):
        reason += f" (tried {', '.join(addresses)})"
    advice = "check OUTBOX_MONGO_URL"
    if "server_type: RSGhost" in str(error):
        advice += ", and run rs.initiate() in mongosh if the replica set is new"
    elif "server_type: RSSecondary" in str(error):
        advice = "the replica set has no primary, so check `rs.status()`, and bring back a majority of its members"
    elif reason.startswith("No replica set members available"):
        advice += ", and that mongod was started with --replSet and the replica set name in that URL"
    return UnreachableError(f"MongoDB cannot be reached: {reason}; {advice}")


def server_error(code: int | None, message: str, kind: str) -> OutboxError:
    """Return the error for a code that the server reported, for a command or for one of its documents."""
    of_atlas = message.lower() if code == ATLAS_ERROR else ""
    if code == _AUTHENTICATION_FAILED or "bad auth" in of_atlas or "authentication failed" in of_atlas:
        return AccessDeniedError(
            "MongoDB authentication failed; check the user name, password and authSource in OUTBOX_MONGO_URL"
        )
    if code == UNAUTHORIZED:
        # The server's message quotes the whole command, which may contain application data.
        found = re.search(r'on (\S+) to execute command \{ (\w+)(?:: "([\w.]+)")?', message)
        action = f"{found[2]} on {'.'.join(filter(None, (found[1], found[3])))}" if found else "a command"
        return AccessDeniedError(
            f"MongoDB did not authorize {action}; OUTBOX_MONGO_URL needs a user whose role allows that, such as "
            "readWrite on the database in OUTBOX_MONGO_DB; `outbox doctor` lists missing privileges"
        )
    if re.search("not allowed|not authorized|unauthorized|auth required|requires authentication", of_atlas):
        refused = message.partition(", full error")[0].partition("{")[0].strip()
        return AccessDeniedError(
            f"Atlas refused a command ({refused}); check the roles of the user in OUTBOX_MONGO_URL"
        )
    if is_permanent_rejection(code):
        return UnstorableRowError(f"MongoDB refused this: {message}")
    if code == _TOO_LARGE_FOR_CACHE:
        return TooLargeForCacheError(f"MongoDB refused this: {message}")
    return TransientError(f"{kind}: {message}")


def _brief(error: BaseException) -> str:
    return " ".join(str(error).split())[:300]


is_in_store = ContextVar("outbox_is_in_store", default=False)
"""Whether the driver is being called by the store, which writes beside an application's transaction on purpose."""


@contextmanager
def translated() -> Iterator[None]:
    """Mark the block's commands as the store's, and convert the driver's exceptions to outbox errors.

    The block must not run the application's code or yield to it, because its writes would then go unchecked.
    """
    token = is_in_store.set(True)
    try:
        yield
    except DRIVER_ERRORS as error:
        raise as_outbox_error(error) from error
    finally:
        is_in_store.reset(token)
