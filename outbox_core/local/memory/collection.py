"""Stand-ins for PyMongo's collection and cursor, on the in-memory storage.

Everything that enters or leaves is encoded as BSON, so values are converted and refused as they are by the driver.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Self

import bson
from pymongo.errors import BulkWriteError, DocumentTooLarge, DuplicateKeyError, OperationFailure, WriteError

from outbox_core.engine.mongo.client import CODEC
from outbox_core.engine.mongo.internals import statement_of
from outbox_core.local.memory.database import ID_INDEX, key_of
from outbox_core.local.memory.filters import both, equalities, matching
from outbox_core.local.memory.pipelines import Pipeline, planned, projected, updated
from outbox_core.local.memory.scans import Wanted, scan
from outbox_core.local.memory.values import MISSING, order, value_at, with_values

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from outbox_core.local.memory.database import Index, MemoryDatabase, MemoryTransaction
    from outbox_core.local.memory.values import Document

_MAX_DOCUMENT_BYTES = 16 * 1024 * 1024
_TYPE_MISMATCH = 14
_AT_ONCE = timedelta(0)


def _sent(value: Any) -> Any:
    """Return a copy of a value as the server receives it."""
    try:
        data = bson.encode({"": value})
    except (UnicodeEncodeError, RecursionError) as error:
        raise bson.InvalidDocument(str(error)) from error
    if len(data) > _MAX_DOCUMENT_BYTES:
        raise DocumentTooLarge(f"{len(data)} bytes are too many for one document")
    return bson.decode(data, CODEC)[""]


def _sort_keys(keys: Any, direction: int = 1) -> list[tuple[str, int]]:
    return [(keys, direction)] if isinstance(keys, str) else list(dict(keys or ()).items())


class Cursor:
    """The results of a read, which is made when the first one is needed."""

    def __init__(self, read: Callable[..., list[Any]], **options: Any) -> None:
        self._read = read
        self._options = options
        self._results: Iterator[Any] | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        self._results = self._results or iter(self._read(**self._options))
        return next(self._results)

    next = __next__

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._results = iter(())

    def _with(self, **options: Any) -> Self:
        self._options |= options
        return self

    def sort(self, keys: Any, direction: int = 1) -> Self:
        return self._with(sort=_sort_keys(keys, direction))

    def hint(self, index: Any) -> Self:
        return self._with(hint=index)

    def skip(self, count: int) -> Self:
        return self._with(skip=count)

    def limit(self, count: int) -> Self:
        return self._with(limit=count)

    def batch_size(self, _count: int) -> Self:
        return self


@dataclass
class Result:
    """What a write has done. It stands in for each of the driver's result classes."""

    inserted_count: int = 0
    matched_count: int = 0
    modified_count: int = 0
    deleted_count: int = 0
    upserted_id: Any = None
    upserted_ids: dict[int, Any] = field(default_factory=dict)


class _Operation:
    """One command on one collection, at one time."""

    def __init__(self, storage: MemoryDatabase, name: str, transaction: MemoryTransaction | None) -> None:
        self.variables = {"NOW": storage.clock.now()}
        self.result = Result()
        self._storage = storage
        self._name = name
        self._transaction = transaction

    def read(self, name: str, query: Document, wanted: Wanted, variables: Mapping[str, Any]) -> list[Document]:
        """Return a collection's matching documents."""
        table = self._storage.documents(name, self._transaction)
        condition = query.get("_id")
        ids = {"$in": [condition]} if isinstance(condition, str) else condition
        if isinstance(ids, dict) and "$in" in ids:
            keys = dict.fromkeys(map(key_of, ids["$in"]))
            return wanted.among(matching([table[key] for key in keys if key in table], query, variables))
        if "$or" in query and all(map(_is_id_range, query["$or"])):
            rest = {name: condition for name, condition in query.items() if name != "$or"}
            found = _in_ranges(table, [branch["_id"] for branch in query["$or"]])
            return wanted.among(matching(found, rest, variables))
        return scan(table, query, wanted, variables)

    def find(
        self, query: Document, hint: Any = None, sort: Any = None, limit: int | None = None, **options: Any
    ) -> list[Document]:
        """Return the matching documents, in the order of the sort or else of the hinted index."""
        wanted = Wanted(_sort_keys(sort), limit, options.get("first_of_each", ""))
        return self.hinted(hint, query, wanted)

    def hinted(self, hint: Any, query: Document, wanted: Wanted) -> list[Document]:
        """Like `read`, but only among the documents of the hinted index."""
        if hint == {"$natural": -1}:
            return wanted.among(self.read(self._name, query, Wanted(), self.variables)[::-1])
        if index := self._index(hint):
            query = both(query, index.partial)
            wanted = Wanted(wanted.sort or index.keys, wanted.limit, wanted.first_of_each)
        return self.read(self._name, query, wanted, self.variables)

    def _index(self, hint: Any) -> Index | None:
        if hint is None:
            return None
        keys = None if isinstance(hint, str) else _sort_keys(hint)
        for index in (ID_INDEX, *self._storage.indexes.get(self._name, ())):
            if hint == index.name or keys == index.keys:
                return index
        raise OperationFailure(f"the hint {hint} does not correspond to an index", 2)

    def write(self, old: Document | None, new: Document | None) -> None:
        if old is None and self._storage.with_ttl.get(self._name):
            self._storage.expire()
        self._storage.write(self._name, old, new, self._transaction)

    def insert(self, document: Document) -> None:
        self.write(None, document if "_id" in document else {"_id": bson.ObjectId(), **document})
        self.result.inserted_count += 1

    def update(self, query: Document, update: Any, *, many: bool, upsert: bool = False, **options: Any) -> list[Any]:
        """Return the old and the new version of each document."""
        found = self.find(query, limit=None if many else 1, **options)
        versions: list[tuple[Document | None, Document]] = []
        for old in found:
            new = self._updated(old, update, is_new=False)
            self.result.matched_count += 1
            if new != old or order(new) != order(old):  # In Python, True equals 1.
                self.write(old, new)
                self.result.modified_count += 1
            versions.append((old, new))
        if upsert and not found:
            new = self._updated(with_values({}, equalities(query)), update, is_new=True)
            self.write(None, new)
            self.result.upserted_id = new["_id"]
            versions.append((None, new))
        return versions

    def _updated(self, document: Document, update: Any, *, is_new: bool) -> Document:
        try:
            changed: Document = _sent(updated(document, update, self.variables, is_new=is_new))
        except (TypeError, ValueError) as error:
            raise WriteError(str(error), _TYPE_MISMATCH, {"code": _TYPE_MISMATCH}) from error
        return changed


def _is_id_range(query: Document) -> bool:
    bounds = query["_id"] if query.keys() == {"_id"} else None
    return type(bounds) is dict and bounds.keys() == {"$gt", "$lt"} and set(map(type, bounds.values())) == {str}


def _in_ranges(table: Mapping[Any, Document], ranges: Sequence[Document]) -> list[Document]:
    """Search the sorted ids, because a query can have thousands of ranges."""
    keys = sorted(key for key in table if type(key) is str)
    found = {key for one in ranges for key in keys[bisect_right(keys, one["$gt"]) : bisect_left(keys, one["$lt"])]}
    return [table[key] for key in sorted(found)]


class Collection:
    """A collection handle."""

    def __init__(self, database: Any, storage: MemoryDatabase, name: str, codec_options: Any) -> None:
        self.database = database
        self.name = name
        self._storage = storage
        self._codec_options = codec_options

    def with_options(self, **options: Any) -> Collection:
        return Collection(self.database, self._storage, self.name, options.get("codec_options", self._codec_options))

    def list_indexes(self) -> list[Document]:
        return [{"name": index.name} for index in self._storage.indexes.get(self.name, ())]

    @contextmanager
    def _operation(self, session: Any) -> Iterator[_Operation]:
        storage = self._storage
        with storage.lock, nullcontext() if session is None else session.operation() as transaction:
            # Other documents expire only when one that can expire is added, so that a test can still read them.
            if any(index.time_to_live == _AT_ONCE for index in storage.with_ttl.get(self.name, ())):
                storage.expire(self.name)
            try:
                yield _Operation(storage, self.name, transaction)
            except (TypeError, ValueError) as error:
                raise OperationFailure(str(error), _TYPE_MISMATCH) from error

    def _received(self, documents: list[Document], fields: Any, variables: Mapping[str, Any]) -> list[Any]:
        if documents and fields is not None:
            documents = projected(documents, fields, variables)
        return [bson.decode(bson.encode(document), self._codec_options) for document in documents]

    # Reading

    def find(self, query: Any = None, fields: Any = None, **options: Any) -> Cursor:
        query, fields = _sent([query or {}, _projection(fields)])

        def read(session: Any = None, skip: int = 0, limit: int = 0, **options: Any) -> list[Any]:
            with self._operation(session) as operation:
                found = operation.find(query, limit=skip + limit if limit else None, **options)[skip:]
                return self._received(found, fields, operation.variables)

        return Cursor(read, **options)

    def find_one(self, query: Any, fields: Any = None, **options: Any) -> Any:
        return next(self.find(query, fields, limit=1, **options), None)

    def count_documents(self, query: Document, **options: Any) -> int:
        return len(list(self.find(query, [], **options)))

    def distinct(self, path: str, query: Document, **options: Any) -> list[Any]:
        values = [value_at(document, path) for document in self.find(query, [path], first_of_each=path, **options)]
        items = [item for value in values for item in (value if type(value) is list else [value])]
        return list({order(item): item for item in items if item is not MISSING}.values())

    def aggregate(self, pipeline: Sequence[Document], session: Any = None, hint: Any = None, **_options: Any) -> Cursor:
        query, wanted, stages = planned({}, _sent(pipeline))
        with self._operation(session) as operation:
            found = operation.hinted(hint, query, wanted)
            results = self._received(Pipeline(operation.variables, operation.read).run(found, stages), None, {})
        return Cursor(lambda: results)

    # Writing

    def insert_one(self, document: Document, session: Any = None) -> None:
        with self._operation(session) as operation:
            operation.insert(_sent(document))

    def insert_many(self, documents: Sequence[Document], **options: Any) -> Result:
        return self._bulk(list(map(_sent, documents)), _Operation.insert, **options)

    def bulk_write(self, writes: Sequence[Any], **options: Any) -> Result:
        statements = [_sent(statement_of(write)) for write in writes]
        return self._bulk(statements, lambda operation, statement: operation.update(**statement), **options)

    def _bulk(
        self, items: list[Any], write: Callable[[_Operation, Any], object], *, ordered: bool = True, session: Any = None
    ) -> Result:
        errors = []
        with self._operation(session) as operation:
            result = operation.result
            for index, item in enumerate(items):
                result.upserted_id = None
                try:
                    write(operation, item)
                except (DuplicateKeyError, WriteError) as error:
                    errors.append({**(error.details or {}), "index": index, "errmsg": str(error)})
                if result.upserted_id is not None:
                    result.upserted_ids[index] = result.upserted_id
                if errors and ordered:
                    break
            if errors:
                counts = {"nInserted": result.inserted_count, "nModified": result.modified_count}
                raise BulkWriteError({"writeErrors": errors, **counts})
        return result

    def update_one(self, query: Document, update: Any, **options: Any) -> Result:
        return self._update(query, update, many=False, **options)

    replace_one = update_one

    def update_many(self, query: Document, update: Any, **options: Any) -> Result:
        return self._update(query, update, many=True, **options)

    def _update(self, query: Document, update: Any, session: Any = None, **options: Any) -> Result:
        with self._operation(session) as operation:
            operation.update(*_sent([query, update]), **options)
        return operation.result

    def find_one_and_update(
        self, query: Document, update: Any, fields: Any = None, session: Any = None, **options: Any
    ) -> Any:
        with self._operation(session) as operation:
            for old, new in operation.update(*_sent([query, update]), many=False, **options):
                document = new if options.get("return_document") else old
                fields = _sent(_projection(options.get("projection", fields)))
                return document and self._received([document], fields, operation.variables)[0]
        return None

    def delete_one(self, query: Document, **options: Any) -> Result:
        return self.delete_many(query, limit=1, **options)

    def delete_many(self, query: Document, session: Any = None, limit: int | None = None, **options: Any) -> Result:
        with self._operation(session) as operation:
            found = operation.find(_sent(query), limit=limit, **options)
            for document in found:
                operation.write(document, None)
        return Result(deleted_count=len(found))


def _projection(fields: Any) -> Any:
    return fields if fields is None or isinstance(fields, dict) else dict.fromkeys(["_id", *fields], 1)
