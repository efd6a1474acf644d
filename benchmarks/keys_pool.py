"""Servers and workers for `keys_app`, and a fast way to store large backlogs.

A backlog is stored as copies of a call that the sender has stored. A second call from the sender checks that a copy
differs only in its id and times. Limiters, lines and overrides are copies of those that the outbox has written.
"""

from __future__ import annotations

import json
import signal
import time
import uuid
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import bson

from benchmarks.cases.limits import PROCESSES, WORKERS
from benchmarks.cost_pool import durable_pool
from benchmarks.keys_app import HOSTS, TEMPLATE
from benchmarks.outbox_stage import CHUNK, tenant_names
from outbox_core.engine.limits.charges import Key, charge_fields, read_charges

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from pymongo.collection import Collection

    from benchmarks.bench import Bench
    from benchmarks.everyday_pool import Pool
    from benchmarks.outbox_stage import OutboxStage

Document = dict[str, Any]

JOB_S = 0.02

_APP = "benchmarks.keys_app"
_TIMES = ("not_before", "created_at", "updated_at")
_TIMEOUT_S = 60


class Keys(NamedTuple):
    """The arguments from which a call's keys are computed."""

    user: str
    host: str = "host"


class FullKey(NamedTuple):
    """The documents of a key that cannot start a call for an hour, and has one parked."""

    call: Document
    limiter: Document
    line: Document
    holder: Document
    """The call that has the key's lasting permit. Under a rate, it is empty."""

    def of_user(self, user: str) -> FullKey:
        """Return the same documents for another key."""
        names = {Key.of(TEMPLATE).digest: Key.of(user).digest}
        if self.holder:
            names[self.holder["event_id"]] = str(uuid.uuid4())
        encoded = b"".join(map(bson.encode, self))
        for old, new in names.items():
            encoded = encoded.replace(old.encode(), new.encode())
        return FullKey(*bson.decode_all(encoded))


def copy_call(template: Document, number: int, keys: Keys, task_id: str) -> Document:
    """Return a stored call with other arguments, and with the keys that follow from them."""
    message = json.loads(template["message"])
    message["args"] = [number, message["args"][1], *keys]
    charges = []
    for charge in read_charges(template):
        value = keys.host if charge.limit == HOSTS.quota.key else keys.user
        charges.append(charge._replace(key=charge.key and Key.of(value)))
    return {
        **template,
        "_id": template["_id"].replace(template["event_id"], task_id),
        "event_id": task_id,
        "message": json.dumps(message, separators=(",", ":")),
        **charge_fields(tuple(charges)),
    }


def _insert(collection: Collection[Document], documents: Iterable[Document]) -> None:
    remaining = iter(documents)
    while chunk := list(islice(remaining, CHUNK)):
        collection.insert_many(chunk)


class Deployment:
    """Servers and a sender. Calls are stored while no worker runs."""

    def __init__(self, system: Pool, stage: OutboxStage) -> None:
        self.system = system
        self.observer = stage.observer
        database = stage.observer.database.client["cost"]  # The outbox's own client would time out on large writes.
        self.calls = database["trigger_effects"]
        self.limiters = database["limiters"]

    @contextmanager
    def workers(self, count: int = WORKERS) -> Iterator[float]:
        """Run workers, and give the time at which the first was ready or started a call."""
        system = self.system
        launched_at = time.time()
        system.add_workers(*[PROCESSES] * count, flags=("--without-mingle", "--without-gossip"))
        workers = system.workers[-count:]
        times = (at for name in ("ready", "started") for _, at in system.records(name))
        yield min(at for at in times if at > launched_at)
        if any(worker.poll() is not None for worker in workers):
            raise RuntimeError("a worker exited during the measurement")
        for worker in workers:
            worker.signal(signal.SIGTERM)
        _wait_until(lambda: all(worker.poll() is not None for worker in workers), "the workers did not stop")
        started = system.records("started")
        if len(dict(started)) != len(started):
            raise RuntimeError("a job was repeated without a crash")

    def store(self, task: str, keys: Iterable[Keys], seconds: float = JOB_S) -> range:
        """Store a call for each of the keys, behind those that are stored. Return the calls' numbers."""
        template = self._template(task, seconds)
        first = self.system.sent
        _insert(self.calls, (self._next_call(template, one) for one in keys))
        return range(first, self.system.sent)

    def _template(self, task: str, seconds: float) -> Document:
        template = self._sent_call(task, Keys(TEMPLATE, TEMPLATE), seconds)
        keys = Keys("user")
        sent = self._sent_call(task, keys, seconds)
        copy = copy_call(template, self.system.sent - 1, keys, sent["event_id"])
        if copy | {name: sent[name] for name in _TIMES} != sent:
            raise RuntimeError(f"the sender stores {sent}, but its copy is {copy}")
        return template

    def _sent_call(self, task: str, keys: Keys, seconds: float) -> Document:
        """Send a call, and take it out of the database."""
        self.system.send(1, seconds, mode=" ".join((task, *keys)))
        found = self.calls.find_one_and_delete({}, sort=[("$natural", -1)])
        if found is None or found["bot_id"] != task:
            raise RuntimeError(f"the sender's call of {task} was not found")
        return found

    def _next_call(self, template: Document, keys: Keys) -> Document:
        call = copy_call(template, self.system.sent, keys, str(uuid.uuid4()))
        self.system.sent += 1
        return call | dict.fromkeys(_TIMES, datetime.now(UTC))

    def full_key(self, task: str = "hourly") -> FullKey:
        """Let a worker run one call of a key and park the next, and take their documents out of the database."""
        self.system.send(2, 0, mode=f"{task} {TEMPLATE} host")
        with self.workers(1):
            self.system.wait(count=1)  # A worker that stops before the first call has run refunds its rate.
            _wait_until(self.count_parked, "the second call of a full key was not parked")
        call = self.calls.find_one_and_delete({"line": {"$exists": True}, "state": "pending"})
        limiter = call and self.limiters.find_one_and_delete({"_id": call["line"]})
        line = call and self.limiters.find_one_and_delete({"limiter": call["line"]})
        if not (call and limiter and line):
            raise RuntimeError("a parked call lacks its limiter or its line")
        holder = self.calls.find_one_and_delete({"bot_id": task, "state": "pending"})
        return FullKey(call, limiter, line, holder or {})

    def fill(self, full: FullKey, users: Iterable[str]) -> None:
        """Store limiters that allow these keys no start for an hour, and the calls that have their permits."""
        remaining = iter(users)
        while keys := [full.of_user(user) for user in islice(remaining, CHUNK)]:
            self.limiters.insert_many(key.limiter for key in keys)
            _insert(self.calls, (key.holder for key in keys if key.holder))

    def park(self, full: FullKey, users: Iterable[str]) -> None:
        """Store a limiter, a line and a parked call for each of these keys."""
        remaining = iter(users)
        while keys := {user: full.of_user(user) for user in islice(remaining, CHUNK)}:
            self.limiters.insert_many(document for key in keys.values() for document in (key.limiter, key.line))
            self.calls.insert_many(self._next_call(key.call, Keys(user)) for user, key in keys.items())

    def park_rest(self, user: str) -> None:
        """Park a key's other calls in the line in which a worker has parked some."""
        own = {"state": "pending", "limits.key": user}
        parked = self.calls.find_one({**own, "line": {"$exists": True}})
        if parked is None:
            raise RuntimeError("no call of the full key was parked")
        self.calls.update_many(own, {"$set": {"queue": parked["queue"], "line": parked["line"]}})

    def count_parked(self) -> int:
        """Return how many calls are parked."""
        return self.calls.count_documents({"state": "pending", "line": {"$exists": True}}, hint="parked")

    def override(self, count: int) -> None:
        """Override a limit for this many tenants."""
        self.system.send(1, 0, mode="override")
        first, *others = tenant_names(count)
        (stored,) = self.limiters.find({"override.at": {"$exists": True}})
        _insert(self.limiters, ({**stored, "_id": stored["_id"].replace(first, other)} for other in others))

    def start_times(self, numbers: range, timeout_s: float) -> list[float]:
        """Wait until these calls have started, and return when they did. Raises TimeoutError."""

        def times() -> list[float]:
            return [at for number, at in self.system.records("started") if number in numbers]

        _wait_until(lambda: len(times()) == len(numbers), "not all watched calls started", timeout_s)
        return times()


def _wait_until(condition: Callable[[], object], failure: str, timeout_s: float = _TIMEOUT_S) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{failure} within {timeout_s:g} s")
        time.sleep(0.2)


@contextmanager
def deployment(bench: Bench) -> Iterator[Deployment]:
    """Start new servers and a sender."""
    with durable_pool(bench, app=_APP) as (system, stage):
        yield Deployment(system, stage)
