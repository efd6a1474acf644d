"""Two behaviours of MongoDB that the stand-in lacks: writes wait for locks, and a transaction has a maximum size."""

import math
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch
from weakref import WeakKeyDictionary

import bson
from pymongo import _csot
from pymongo.errors import ExecutionTimeout, OperationFailure

from outbox_core.local.memory.collection import _Operation
from outbox_core.local.memory.database import MemoryDatabase, key_of

_TRANSACTION_TOO_LARGE_FOR_CACHE = 388
_POLL_S = 0.02


class Locks:
    """`before_waiting` is called when a write meets a lock. A write waits `timeout_s` unless it has its own limit.

    As in MongoDB, a command that waits has already written its earlier documents, and keeps them if it times out.
    """

    def __init__(self, scheduler, storage, timeout_s, before_waiting):
        self.max_transaction_bytes = math.inf
        self._scheduler = scheduler
        self._storage = storage
        self._timeout_s = timeout_s
        self._before_waiting = before_waiting
        self._blocker = None
        self._written_bytes = WeakKeyDictionary()

    def installed(self):
        patches = ExitStack()
        patches.enter_context(_wrapped(MemoryDatabase, "_require_free", self._require_free))
        patches.enter_context(_wrapped(_Operation, "insert", self._insert))
        patches.enter_context(_wrapped(_Operation, "update", self._update))
        patches.enter_context(_wrapped(_Operation, "write", self._write))
        return patches

    def _require_free(self, original, storage, table, key, transaction):
        self._blocker = storage.holders.get((table, key))
        original(storage, table, key, transaction)

    def _insert(self, original, operation, document):
        self._when_unlocked(operation, partial(original, operation, document))

    def _update(self, original, operation, query, update, *, many, **options):
        """Update the documents one at a time, so that each is matched again after a wait."""
        found = operation.find(query, **options) if many and self._can_wait(operation) else []
        if not found:
            return self._when_unlocked(operation, partial(original, operation, query, update, many=many, **options))
        versions = []
        for document in found:
            of_one = {**query, "_id": {"$in": [document["_id"]]}}
            versions += self._when_unlocked(operation, partial(original, operation, of_one, update, many=False))
        return versions

    def _write(self, original, operation, old, new):
        transaction = operation._transaction
        if transaction is not None and new is not None and self.max_transaction_bytes < math.inf:
            written = self._written_bytes.get(transaction, 0) + len(bson.encode(new))
            self._written_bytes[transaction] = written
            if written > self.max_transaction_bytes:
                raise OperationFailure("the transaction is too large for the cache", _TRANSACTION_TOO_LARGE_FOR_CACHE)
        if new is None:
            self._when_unlocked(operation, partial(self._delete, original, operation, old))
        else:
            original(operation, old, new)

    def _delete(self, write, operation, document):
        """A document that has changed during the wait may no longer match, and is kept."""
        if self._storage.documents(operation._name, operation._transaction).get(key_of(document["_id"])) is document:
            write(operation, document, None)

    def _can_wait(self, operation):
        return operation._transaction is None and self._scheduler.process is not None and bool(self._storage.holders)

    def _when_unlocked(self, operation, write):
        if not self._can_wait(operation):
            return write()
        deadline = vars(operation).setdefault("deadline", self._scheduler.monotonic() + self._allowed_s())
        while True:
            matched_count = operation.result.matched_count
            try:
                return write()
            except ExecutionTimeout:
                operation.result.matched_count = matched_count
                if not self._wait_for(self._blocker, deadline):
                    raise

    def _allowed_s(self):
        return _csot.get_timeout() or self._timeout_s

    def _wait_for(self, transaction, deadline):
        """Return whether the transaction has ended before the deadline."""
        self._before_waiting()
        while transaction in self._storage.holders.values():
            if self._scheduler.monotonic() >= deadline:
                return False
            self._scheduler.sleep(_POLL_S)
        return True


def _wrapped(owner, name, wrapper):
    original = getattr(owner, name)

    def method(*args, **options):
        return wrapper(original, *args, **options)

    return patch.object(owner, name, method)
