"""The MongoDB connection: its options, the server's features and time, and when the driver may be interrupted.

Every option that correctness depends on is set explicitly. The server is checked for what the outbox needs, because
services that imitate MongoDB, such as DocumentDB, may not have it.
"""

from __future__ import annotations

import logging
import re
import socket
import sys
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from bson.codec_options import CodecOptions, DatetimeConversion
from pymongo import MongoClient
from pymongo.errors import OperationFailure
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import Primary
from pymongo.uri_parser import parse_uri, split_options
from pymongo.write_concern import WriteConcern

from outbox_core.common.system import SystemClock
from outbox_core.common.urls import split_scheme
from outbox_core.engine.mongo.errors import REFUSALS, NothingListensError, translated
from outbox_core.engine.mongo.joining import JoiningClient
from outbox_core.engine.mongo.write_checks import checked_write
from outbox_core.engine.store.joins import aggregate_given
from outbox_core.errors import ConfigurationError, TransientError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from types import FrameType

    from pymongo.database import Database
    from pymongo.driver_info import DriverInfo

    from outbox_core.common.limits import Limits

MAJORITY = ReadConcern("majority")
LOCAL = ReadConcern("local")
"""For a read that must see every acknowledged write. A new primary's majority snapshot may be older than those."""

LINEARIZABLE = ReadConcern("linearizable")
"""Reads the latest data of one document, and waits until a majority has everything that the primary has written."""

DURABLE = WriteConcern(w="majority", j=True)
CODEC = CodecOptions[dict[str, Any]](
    document_class=dict, tz_aware=True, tzinfo=UTC, datetime_conversion=DatetimeConversion.DATETIME_AUTO
)
"""Decodes dates outside Python's range as milliseconds, so that one such document does not fail its batch."""

TOLERANT = CODEC.with_options(unicode_decode_error_handler="replace")
"""For cross-tenant reads: invalid UTF-8 in one tenant's document must not fail the read for all tenants."""

NOT_A_REPLICA_SET = (
    "MongoDB is not a replica set, so it has no transactions; restart mongod with --replSet rs0 and run rs.initiate() "
    "once in mongosh, which makes it a one-member replica set and keeps its data"
)
POOL_SIZE = 20

_MAX_READING_AGE_S = 10.0
_readings: WeakKeyDictionary[object, tuple[datetime, float]] = WeakKeyDictionary()
_clock = SystemClock()

_DRIVER = frozenset({"pymongo", "bson", "gridfs"})
_WAITING = "pymongo.network_layer"
"""Safe to interrupt: any exception during network I/O makes the driver close the connection."""


_DEFAULT_WAIT_S = 1.0
_PROBE_INTERVAL_S = 0.1
_answered: set[tuple[str, int]] = set()
"""The default address, once it has accepted a connection from this process or its parent."""

_OLDEST_SERVER = (6, 0)
_UNSUPPORTED = re.compile(
    r"(?i)not (yet )?(support|implement)|unsupported|unrecognized|undefined variable|no such command"
)
_ADVICE = "use MongoDB 6.0 or newer, or Atlas; imitations such as DocumentDB and Cosmos DB are not supported"
_UNKNOWN_HINT = "hint provided does not correspond to an existing index"
INDEX_PENDING = "this needs an index that is not built yet; `outbox schema` builds it, or waits until it is built"
_NO_DATABASE = 26
"""What a router answers before the first schema step."""

_VERSIONS = "schema_versions"
_STAGES: list[dict[str, Any]] = [
    {"$unionWith": {"pipeline": [{"$documents": [{"now": "$$NOW"}]}]}},
    {"$lookup": {"from": _VERSIONS, "localField": "now", "foreignField": "_id", "pipeline": [], "as": "found"}},
    {"$unionWith": {"coll": _VERSIONS, "pipeline": [{"$limit": 1}]}},
]


def _require_listener(address: tuple[str, int]) -> None:
    """Raise NothingListensError if connections are refused for a second. Leave other faults to the driver."""
    deadline = _clock.monotonic() + _DEFAULT_WAIT_S
    while address not in _answered:
        try:
            socket.create_connection(address, _DEFAULT_WAIT_S).close()
        except ConnectionRefusedError:
            if _clock.monotonic() >= deadline:
                raise NothingListensError(f"{address[0]}:{address[1]}") from None
            _clock.sleep(_PROBE_INTERVAL_S)
        except OSError:
            return
        else:
            _answered.add(address)
            return


_is_compressed = ContextVar("outbox_is_compressed", default=False)


@contextmanager
def compressed() -> Iterator[None]:
    """Compress the block's commands and their replies, unless the URL sets `compressors`.

    Use it for the periodic commands, which are all of an idle worker's traffic. Other commands are not compressed,
    because storing and reading large arguments would take several times as long.
    """
    token = _is_compressed.set(True)
    try:
        yield
    finally:
        _is_compressed.reset(token)


def connect(
    url: str,
    db_name: str,
    limits: Limits,
    *,
    is_default: bool = False,
    least_pool: int = 0,
    driver: DriverInfo | None = None,
) -> Database[dict[str, Any]]:
    """Return the database handle without sending a command.

    Every operation, including driver retries, ends within OP_TIMEOUT; the server's time limit is shorter. Regardless of
    the URL, writes are journaled on a majority, reads use the majority read concern, and both go to the primary. Raises
    ConfigurationError for an invalid URL.

    `is_default` means that nobody chose the URL. Until a server has answered there, operations then fail quickly.
    The pool may hold `least_pool` connections, even if the URL allows fewer. `driver` extends the client's metadata.
    """
    timeout_ms = int(limits.op_timeout.total_seconds() * 1000)
    try:
        with translated():
            given = _known_options(url)
            client = JoiningClient(
                url,
                connect=False,  # Most pool processes never send a command.
                timeoutMS=timeout_ms,
                retryWrites=True,
                retryReads=True,
                driver=driver,
                **_defaults(given, timeout_ms, least_pool),
            )
    except (ValueError, OSError, ConfigurationError) as error:  # An invalid port, option or TLS file.
        raise ConfigurationError(f"OUTBOX_MONGO_URL: {' '.join(str(error).split())}") from None
    client.around_write = checked_write
    if "compressors" not in given:
        client.should_compress = _is_compressed.get
    if is_default:
        client.before_selecting = partial(_require_listener, parse_uri(url)["nodelist"][0])
    _warn_if_ignored(client.get_default_database(db_name).name, db_name)
    return database_of(client, db_name)


def _defaults(given: Mapping[str, Any], timeout_ms: int, least_pool: int) -> dict[str, Any]:
    """Return the options that apply unless the URL sets them."""
    defaults = {
        "appname": "outbox",
        "compressors": "zlib",
        "serverSelectionTimeoutMS": timeout_ms,
        "connectTimeoutMS": timeout_ms,
        "uuidRepresentation": "standard",  # For the application's own documents in the outbox's transactions.
    }
    options = {name: value for name, value in defaults.items() if name.lower() not in given}
    size = given.get("maxpoolsize", max(POOL_SIZE, given.get("minpoolsize", 0)))
    return {**options, "maxPoolSize": size and max(size, least_pool)}  # 0 sets no limit.


@cache
def _warn_if_ignored(in_url: str, used: str) -> None:
    if in_url not in {used, "admin"}:
        logging.getLogger("outbox.bootstrap").warning(
            "the database %r in OUTBOX_MONGO_URL is used for authentication only; data is stored in %r. "
            "Set OUTBOX_MONGO_DB to choose the database (existing data is not moved), or use ?authSource= in the URL",
            in_url,
            used,
        )


def database_of(client: MongoClient[Any], db_name: str) -> Database[dict[str, Any]]:
    """Return the database with the outbox's options, overriding those of the client, which may be a caller's.

    Its reads join no transaction by themselves.
    """
    get_database = partial(MongoClient.get_database, client) if type(client) is JoiningClient else client.get_database
    return get_database(
        db_name, codec_options=CODEC, read_concern=MAJORITY, write_concern=DURABLE, read_preference=Primary()
    )


def _known_options(url: str) -> dict[str, Any]:
    """Return the URL's options in lower case. Reject what the driver would ignore with a warning."""
    options: dict[str, Any] = {}
    query = split_scheme(url)[1].partition("?")[2]
    for option in filter(None, query.split("&")):
        try:
            with translated():
                parsed = split_options(option, validate=True, warn=False)
        except ConfigurationError:
            name = option.partition("=")[0][:40]
            raise ConfigurationError(
                f"option {name!r} is unknown or has an invalid value; correct or remove it"
            ) from None
        options |= {name.lower(): value for name, value in parsed.items()}
    return options


def server_now(database: Database[dict[str, Any]]) -> datetime:
    """Read the primary's time."""
    with translated():
        now: datetime = database.aggregate([{"$documents": [{"now": "$$NOW"}]}]).next()["now"]
    return now


def is_stand_in(database: Database[dict[str, Any]]) -> bool:
    """Return whether a database is the in-memory stand-in."""
    return not isinstance(database.client, MongoClient)


def estimated_now(database: Database[dict[str, Any]]) -> datetime:
    """Extrapolate from a recent reading, because an insert cannot use $$NOW. Lags by at most one round trip."""
    if is_stand_in(database):  # Its clock can jump.
        return server_now(database)
    key = database.client.options  # Unlike the client, it is hashed by identity.
    reading = _readings.get(key)
    if reading is None or _clock.monotonic() - reading[1] > _MAX_READING_AGE_S:
        reading = (server_now(database), _clock.monotonic())
        servers = database.client.topology_description.server_descriptions().values()
        if any(server.server_type_name == "Standalone" for server in servers):
            raise ConfigurationError(NOT_A_REPLICA_SET)  # No worker could start, so a stored call would never run.
        _readings[key] = reading
    return reading[0] + timedelta(seconds=_clock.monotonic() - reading[1])


def may_interrupt(frame: FrameType | None) -> bool:
    """Return whether an asynchronous exception may be raised in this frame.

    Between a request and its response, the driver would return the connection to the pool with the response unread. The
    next command on it, possibly a transaction abort, would fail. In logging code, a lock could stay held. Both windows
    are brief.
    """
    while frame is not None:
        module = str(frame.f_globals.get("__name__", ""))
        root = module.partition(".")[0]
        if module == _WAITING:
            return True
        if root in _DRIVER or root == "logging":
            return False
        if root not in sys.stdlib_module_names:
            # User code, even if called by the driver.
            return True
        frame = frame.f_back
    return True


@contextmanager
def required_features() -> Iterator[None]:
    """Translate the block's errors, with ConfigurationError for a command that the server does not support."""
    with translated():
        try:
            yield
        except OperationFailure as error:
            text = str(error).partition(", full error")[0]
            if _UNSUPPORTED.search(text):
                raise ConfigurationError(
                    f"the server lacks a feature that the outbox needs ({text:.200}); {_ADVICE}"
                ) from None
            raise


def lacks_index(error: BaseException) -> bool:
    """Return whether a translated error is that of a query whose index does not exist, or is still being built."""
    return _UNKNOWN_HINT in str(error.__cause__)


class UnlessIndexIsPending:
    """Skips the rest of a `with` block if it needs an index that is still to be built."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, TransientError) and lacks_index(error)


def require_fit(database: Database[dict[str, Any]]) -> None:
    """Raise ConfigurationError if the server is too old, has no transactions, or lacks another feature."""
    with required_features():
        hello = database.command("hello")
        version = tuple(database.client.server_info()["versionArray"][:2])
        if "setName" not in hello and hello.get("msg") != "isdbgrid":
            raise ConfigurationError(NOT_A_REPLICA_SET)
        if version < _OLDEST_SERVER:
            raise ConfigurationError(f"MongoDB {version[0]}.{version[1]} is too old; 6.0 or newer is needed")
        if is_stand_in(database):
            return
        try:
            aggregate_given(database, [{"now": "$$NOW"}], _STAGES).close()
            database[_VERSIONS].update_one({"_id": {"$in": []}}, [{"$set": {"now": "$$NOW"}}])  # It matches nothing.
        except OperationFailure as error:
            if error.code not in {*REFUSALS, _NO_DATABASE}:  # Privileges are checked separately.
                raise
