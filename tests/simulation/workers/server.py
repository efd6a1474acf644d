"""What lies between the processes and the in-memory database: delays, faults and change streams."""

import heapq
import itertools
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

from pymongo.errors import AutoReconnect, ExecutionTimeout, NetworkTimeout

from outbox_core.local.memory.collection import Collection, _sent
from outbox_core.local.memory.driver import Session
from outbox_core.local.memory.pipelines import Pipeline
from tests.simulation.workers.locks import Locks
from tests.simulation.workers.sessions import callers_sessions_accepted
from tests.simulation.workers.threads import Event

EFFECTS = "trigger_effects"
TRANSACTION_LIFETIME_S = 60

_WATCHED = (EFFECTS, "board_events")
_WRITES = ("insert_one", "_bulk", "_update", "find_one_and_update", "delete_many")
_TIMEOUT_S = 10


@dataclass(frozen=True)
class Chances:
    """How often each fault happens, to a command or to an announcement."""

    slow_command: float = 0.0
    failed_command: float = 0.0
    lost_response: float = 0.0
    lost_announcement: float = 0.0
    late_announcement: float = 0.0
    doubled_announcement: float = 0.0


class Server:
    """`versions` has every committed version of each effect. `on_write` is called before and after each write."""

    def __init__(self, scheduler, storage, random, chances):
        self.scheduler = scheduler
        self.storage = storage
        self.random = random
        self.chances = chances
        self.versions = []
        self.commands = []
        self.writes_stalled_until = 0.0
        self.distance_s = 0.0
        self.on_write = lambda _collection, _when: None
        self.streams = []
        self.locks = Locks(scheduler, storage, _TIMEOUT_S, self._publish)
        self._committed = {name: {} for name in _WATCHED}
        self._open_since = {}

    def installed(self):
        """Return a context manager in which the stand-in's commands pass through this server."""
        patches = ExitStack()
        for name in _WRITES:
            patches.enter_context(self._wrapped(Collection, name, self._write))
        patches.enter_context(self._wrapped(Session, "commit_transaction", self._write))
        patches.enter_context(self._wrapped(Collection, "aggregate", self._read))
        patches.enter_context(self._wrapped(Collection, "find", self._find))
        patches.enter_context(patch.object(Collection, "watch", lambda *a, **k: Stream(self, *a, **k), create=True))
        patches.enter_context(self.locks.installed())
        patches.enter_context(callers_sessions_accepted())
        return patches

    def _wrapped(self, owner, name, wrapper):
        original = getattr(owner, name)

        def method(handle, *args, **options):
            return wrapper(getattr(handle, "name", "commit"), partial(original, handle, *args, **options))

        return patch.object(owner, name, method)

    def happens(self, chance):
        return self.random.random() < chance

    def _find(self, collection, find):
        cursor = find()
        read = cursor._read
        cursor._read = lambda **options: self._read(collection, partial(read, **options))
        return cursor

    def _read(self, collection, read):
        if self.scheduler.process is None:
            return read()
        self._send(collection, "read")
        found = read()
        self._travel()
        return found

    def _write(self, collection, write):
        if self.scheduler.process is None:
            return write()
        self.on_write(collection, "before")
        self._send(collection, "write")
        self._wait_until(self.writes_stalled_until, ExecutionTimeout("writes are stalled", 50))
        try:
            result = write()
        finally:
            self._publish()
        self.on_write(collection, "after")
        self._travel()
        if self.happens(self.chances.lost_response):
            raise AutoReconnect("the response was lost")
        return result

    def _send(self, collection, kind):
        self._travel()
        self.require_connection()
        if self.happens(self.chances.failed_command):
            raise AutoReconnect("the connection was closed")
        self.commands.append((self.scheduler.monotonic(), self.scheduler.process.root.name, kind, collection))
        self._abort_old_transactions()

    def require_connection(self):
        self._wait_until(self.scheduler.process.root.cut_off_until, NetworkTimeout("the server cannot be reached"))

    def _wait_until(self, moment, timeout):
        wait_s = moment - self.scheduler.monotonic()
        if wait_s > 0:
            self.scheduler.sleep(min(wait_s, _TIMEOUT_S))
        if wait_s > _TIMEOUT_S:
            raise timeout

    def _travel(self):
        longest_s = 0.5 if self.happens(self.chances.slow_command) else 0.003
        self.scheduler.sleep(self.distance_s or self.random.uniform(0, longest_s))

    def _abort_old_transactions(self):
        now = self.scheduler.monotonic()
        self._open_since = {one: self._open_since.get(one, now) for one in self.storage.holders.values()}
        for transaction, since in self._open_since.items():
            if now - since > TRANSACTION_LIFETIME_S:
                transaction.abort()

    def _publish(self):
        """A write replaces a document, so one that is the same object has not changed."""
        for collection, before in self._committed.items():
            table = self.storage.tables[collection]
            changed = [(before.get(key), new) for key, new in table.items() if before.get(key) is not new]
            for old, new in changed:
                before[new["_id"]] = new
                if collection == EFFECTS:
                    self.versions.append(new)
                for stream in self.streams:
                    stream.offer(collection, _change(old, new))


def _change(old, new):
    key = {"documentKey": {"_id": new["_id"]}}
    if old is None:
        return {**key, "operationType": "insert", "fullDocument": new}
    updated = {name: value for name, value in new.items() if old.get(name) != value}
    return {**key, "operationType": "update", "updateDescription": {"updatedFields": updated}}


class Stream:
    """A change stream that applies the product's own pipeline, and then loses, delays or doubles its results."""

    alive = True

    def __init__(self, server, collection, pipeline, max_await_time_ms, **_options):
        self._server = server
        self._collection = collection.name
        self._pipeline = _sent(pipeline)
        self._await_s = max_await_time_ms / 1000
        self._arrivals = []
        self._order = itertools.count()
        self._offered = Event(server.scheduler)
        self._cursor = self

    def __enter__(self):
        self._server.require_connection()
        self._server.streams.append(self)
        return self

    def __exit__(self, *_error):
        self._server.streams.remove(self)

    def offer(self, collection, change):
        server = self._server
        chances = server.chances
        if collection != self._collection or server.happens(chances.lost_announcement):
            return
        for announced in Pipeline({}, None).run([change], self._pipeline):
            for _ in range(2 if server.happens(chances.doubled_announcement) else 1):
                delay_s = server.random.uniform(0, 5 if server.happens(chances.late_announcement) else 0.005)
                heapq.heappush(
                    self._arrivals,
                    (server.scheduler.monotonic() + server.distance_s + delay_s, next(self._order), announced),
                )
            self._offered.set()

    def _has_next(self):
        return bool(self._arrivals) and self._arrivals[0][0] <= self._server.scheduler.monotonic()

    def try_next(self):
        scheduler = self._server.scheduler
        deadline = scheduler.monotonic() + self._await_s
        while not self._has_next() and scheduler.monotonic() < deadline:
            self._offered.clear()
            self._offered.wait(min([deadline, *(at for at, *_ in self._arrivals[:1])]) - scheduler.monotonic())
        self._server.require_connection()
        return heapq.heappop(self._arrivals)[-1] if self._has_next() else None
