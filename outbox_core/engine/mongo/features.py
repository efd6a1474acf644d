"""Check that a server has what the outbox needs. Services that imitate MongoDB, such as DocumentDB, may not."""

from __future__ import annotations

import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from pymongo.errors import OperationFailure

from outbox_core.engine.mongo.client import NOT_A_REPLICA_SET, is_stand_in
from outbox_core.engine.mongo.errors import REFUSALS, translated
from outbox_core.engine.store.joins import aggregate_given
from outbox_core.errors import ConfigurationError, TransientError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from pymongo.database import Database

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
