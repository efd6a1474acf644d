"""The deployment under fire: its seats, what sits in them now, and what was seen of them."""

from __future__ import annotations

import os
import signal
import threading
import time
import uuid
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import count, cycle
from typing import TYPE_CHECKING

import psutil
import redis
from celery import Celery
from kombu.exceptions import OperationalError

from outbox_core.dev import EmbeddedServerError
from outbox_core.dev.supervisor import wait_for
from tests.acceptance.stack import READY_WITHIN, Stack, children
from tests.chaos.calls import Struck
from tests.chaos.journal import EXECUTIONS, OBSERVATIONS, read_lines
from tests.chaos.plan import BEAT_LANES, VISITOR, WATCHER

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from outbox_core.dev import EmbeddedRedis, Process
    from tests.chaos.load import Producer
    from tests.chaos.network import Route
    from tests.cluster.replica_set import ReplicaSet

Line = tuple[str, str, int, int, float]
"""A line of a journal of calls: the phase, the effect or the consumer's event, the attempt, the process, and when."""

PRODUCER = "producer"
POOL = 2
_LOOK_S = 0.1
_STARTS = 3
_ORPHANS_EXIT_WITHIN = timedelta(seconds=10)
_LONG_RUN_STARTS_WITHIN = timedelta(seconds=10)
_STOPS_WITHIN = timedelta(seconds=90)
"""Long enough for the longest bot, followed by the longest outage."""

_LOOKS_AT_A_POOL = 40
"""Asking for a process's children reads all processes of the machine."""


@dataclass(slots=True)
class Seat:
    """A place in the deployment that is to be taken again whenever its process has ended."""

    name: str
    start: Callable[[float], Process]
    """Takes `shift_s`."""
    ready: str
    """What its log says once it works."""
    shift_s: float = 0.0
    """How far the clock of its next process is ahead."""
    process: Process | None = None
    lock: threading.RLock = field(default_factory=threading.RLock)
    """Held while it is struck: an end meanwhile is ours."""

    @property
    def alive(self) -> Process:
        if self.process is None:
            raise EmbeddedServerError(f"nobody sits at {self.name}")
        return self.process


@dataclass(frozen=True, slots=True)
class Killed:
    """Processes that were killed at an instant of the kernel's clock."""

    at: float
    pids: frozenset[int]


@dataclass(frozen=True, slots=True)
class Caught:
    """A process that stands still, and what it was at."""

    pid: int
    at: str

    def __str__(self) -> str:
        return f"{self.pid} at {self.at}"


class Watched:
    """A journal of calls, read as it grows."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._lock = threading.Lock()
        self.lines: list[Line] = []
        self._open: dict[int, str] = {}

    def at_work(self) -> dict[int, str]:
        """Return which process is at what now."""
        with self._lock:
            self._read()
            return dict(self._open)

    def all(self) -> list[Line]:
        """Return every line so far: the phase, what it is of, the attempt, the process, and when."""
        with self._lock:
            self._read()
            return list(self.lines)

    def _read(self) -> None:
        lines, self._offset = read_lines(self._path, self._offset)
        for phase, effect_id, attempt, pid, at in lines:
            self.lines.append((phase, effect_id, attempt, pid, at))
            if phase == "start":
                self._open[pid] = effect_id
            else:
                self._open.pop(pid, None)


class Deployment:
    """Keeps a process in each seat. One that ends without being struck is noted, and replaced."""

    def __init__(self, stack: Stack, seats: list[Seat]) -> None:
        self.stack = stack
        self.seats = {seat.name: seat for seat in seats}
        self.permanent = [seat for seat in seats if seat.name != VISITOR]
        self.ended_by_themselves: list[str] = []
        self.logs: list[Path] = []
        self._stop = threading.Event()
        self._watch = threading.Thread(target=self._keep_watch, name="watch", daemon=True)

    def start(self) -> None:
        """Seat everybody, and keep watch."""
        threads = [threading.Thread(target=self.take, args=(seat,)) for seat in self.permanent]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self._watch.start()

    def stop_watch(self) -> None:
        """Take no more note of who ends."""
        self._stop.set()
        if self._watch.is_alive():
            self._watch.join()

    def take(self, seat: Seat) -> None:
        """Start a process for a seat, and wait until it works; one that ends before is noted, and tried again."""
        with seat.lock:
            for _ in range(_STARTS):
                process = seat.process = seat.start(seat.shift_s)
                self.logs.append(process.log)
                self._await_ready(process, seat.ready)
                if process.poll() is None:
                    return
                self._note_end(seat)
        raise EmbeddedServerError(f"{seat.name} does not come up in {_STARTS} starts")

    @staticmethod
    def _await_ready(process: Process, ready: str) -> None:
        wait_for(lambda: process.poll() is not None or ready in process.log.read_text("utf-8", "replace"), READY_WITHIN)

    def _keep_watch(self) -> None:
        while not self._stop.wait(_LOOK_S):
            for seat in self.seats.values():
                if seat.lock.acquire(blocking=False):
                    try:
                        self._look_at(seat)
                    finally:
                        seat.lock.release()

    def _look_at(self, seat: Seat) -> None:
        process = seat.process
        if process is None or process.poll() is None:
            return
        self._note_end(seat)
        self.take(seat)

    def _note_end(self, seat: Seat) -> None:
        process = seat.alive
        said = f"{seat.name} ended with {process.poll()}: {process.log} ends: {process.log_tail()}"
        self.ended_by_themselves.append(said)
        self.stack.forget(process)
        seat.process = None


class World(Deployment):
    """All processes of a deployment and what they stand on, with the means to strike them."""

    def __init__(
        self,
        stack: Stack,
        mongo: ReplicaSet,
        broker: EmbeddedRedis,
        *,
        routes: dict[str, Route],
        writer: Producer,
        producer: list[str],
    ) -> None:
        """`routes` has an entry for each worker, including the visitor. `writer` appends the events of long runs."""
        self.routes = routes
        self.workers = tuple(name for name in routes if name != VISITOR)
        self.struck: list[Struck] = []
        self.departures: list[Struck] = []
        self._writer = writer
        self.mongo = mongo
        self.broker = broker
        self.watched = Watched(stack.folder / EXECUTIONS)
        self.observed = Watched(stack.folder / OBSERVATIONS)
        self.killed: list[Killed] = []
        self.pausing = threading.Semaphore(len(self.workers) // 2)
        """Held while a whole pool stands still: somebody must be there to take its rows."""
        self._producer = producer
        self._sender = Celery("chaos", broker=stack.broker_url)
        self._producers = 0
        self.queues = ("maintenance",) if stack.app == "tasks" else ("celery", "celery.outbox-ticks")
        """The queues that receive messages. The first is the default one."""
        seats = [
            *(Seat(name, partial(self._worker, route), " ready.") for name, route in routes.items()),
            *(Seat(name, self._beat, "beat: Starting") for name in BEAT_LANES),
            Seat(PRODUCER, self._produce, "producer: ready"),
            Seat(WATCHER, self._observe, "watcher: ready"),
        ]
        super().__init__(stack, seats)

    def vacate(self, seat: Seat) -> None:
        """Kill the process of a seat, and all that it started, with -9."""
        with seat.lock:
            process = seat.alive
            pids = frozenset({process.pid, *children(process)})
            process.kill()
            self.killed.append(Killed(now(), pids))
            self.stack.forget(process)
            seat.process = None

    def shut_down(self, seat: Seat) -> float:
        """Stop a worker with SIGTERM, and return how many seconds that took. It must exit, and with status 0."""
        process = seat.alive
        pids = _family(process)
        since = now()
        process.signal(signal.SIGTERM)
        ended = process.ended_within(_STOPS_WITHIN)
        self.departures.append(Struck(since, now(), pids))
        code = process.kill()
        self.stack.forget(process)
        seat.process = None
        if not ended:
            raise AssertionError(f"it still ran {_STOPS_WITHIN.seconds} s after SIGTERM; see {process.log}")
        if code != 0:
            raise AssertionError(f"its warm shutdown ended with {code}: {process.log} ends: {process.log_tail()}")
        return now() - since

    @contextmanager
    def striking(self, kind: str, seat: Seat | None = None) -> Iterator[None]:
        """Record the time of a fault, and the processes of its seat. A fault without a seat affects all processes."""
        since = now()
        process = seat.process if seat else None
        pids = _family(process)
        try:
            yield
        finally:
            # The pool may have replaced a process meanwhile.
            pids |= _family(process)
            pids = pids.union(*(killed.pids for killed in self.killed if killed.at >= since and killed.pids & pids))
            self.struck.append(Struck(since, now(), pids if seat else None, kind))

    def begin_long_run(self, lasts: timedelta) -> int | None:
        """Start a bot that runs for this long, and return its process. Returns None if it starts late."""
        (effect_id,) = self._writer.occupy(1, lasts.total_seconds())
        wait_for(lambda: effect_id in self.watched.at_work().values(), _LONG_RUN_STARTS_WITHIN)
        return next((pid for pid, what in self.watched.at_work().items() if what == effect_id), None)

    @contextmanager
    def holding_a_worker(self, preferred_pid: int | None) -> Iterator[Seat]:
        """Lock the seat of a worker that no other fault holds, if possible the one with this pool process."""
        seats = [self.seats[name] for name in self.workers]
        seats.sort(key=lambda seat: preferred_pid not in _family(seat.process))
        seat = next(seat for seat in cycle(seats) if seat.lock.acquire(timeout=_LOOK_S))
        try:
            self._look_at(seat)
            yield seat
        finally:
            seat.lock.release()

    def kill_main(self, seat: Seat) -> list[int]:
        """Kill only the main process of a seat with -9, and return the pool processes that did not exit."""
        process = seat.alive
        pool = children(process)
        os.kill(process.pid, signal.SIGKILL)
        self.killed.append(Killed(now(), frozenset({process.pid, *pool})))
        wait_for(lambda: not any(map(_is_running, pool)), _ORPHANS_EXIT_WITHIN)
        orphans = list(filter(_is_running, pool))
        process.kill()
        self.stack.forget(process)
        seat.process = None
        return orphans

    def vacate_if_taken(self, name: str) -> None:
        """End who sits there for good."""
        seat = self.seats[name]
        with seat.lock:
            if seat.process is not None:
                self.vacate(seat)

    def kill_child(self, pid: int) -> None:
        """Kill one process of a pool with -9; its parent replaces it."""
        os.kill(pid, signal.SIGKILL)
        self.killed.append(Killed(now(), frozenset({pid})))

    @staticmethod
    def pause(pids: list[int]) -> list[int]:
        """Stop processes where they stand; return them."""
        for one in pids:
            os.kill(one, signal.SIGSTOP)
        return pids

    @staticmethod
    def wake(pids: list[int]) -> None:
        """Let them go on, those that are still there."""
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    def at_work(self) -> dict[int, str]:
        """Return which process runs which effect, or observes what, now."""
        return {**self.observed.at_work(), **self.watched.at_work()}

    def caught(self, seat: Seat, draw: float, prefer: str = "", within_s: float = 4.0) -> Caught:
        """Stop a process that sits here in the middle of a bot or an observer, where one is met in time, else any.

        Whoever is found at work may have ended by the time that it stands still: it is looked at again then. One that
        runs for the rule `prefer` comes first.
        """
        deadline = time.monotonic() + within_s
        pool: list[int] = []
        for look in count():
            if look % _LOOKS_AT_A_POOL == 0:
                self._look_at(seat)  # The watch cannot replace a process while a fault holds its seat.
                pool = [seat.alive.pid] if seat.name == WATCHER else sorted(children(seat.alive))
            at_work = self.at_work()
            busy = [pid for pid in pool if pid in at_work]
            busy = [pid for pid in busy if prefer and at_work[pid].endswith(f"|{prefer}")] or busy
            late = time.monotonic() > deadline
            if busy or (late and pool):
                chosen = (busy or pool)[int(draw * len(busy or pool))]
                self.pause([chosen])
                if late or chosen in self.at_work():
                    return Caught(chosen, self.at_work().get(chosen, "nothing"))
                self.wake([chosen])
            time.sleep(0.005)
        raise AssertionError

    def hold_a_message(self, within_s: float = 3.0) -> int:
        """Have a worker take a delayed ordinary task, which it holds unacknowledged; return how many are held."""
        with (
            suppress(OperationalError),
            self._sender.connection_for_write() as connection,
            connection.Producer() as producer,
        ):
            self._sender.send_task(
                "ordinary", routing_key=self.queues[0], exchange="", countdown=600, producer=producer
            )
        with self.broker_client() as client, suppress(redis.RedisError):
            wait_for(lambda: int(client.hlen("unacked")) > 0, timedelta(seconds=within_s))
            return int(client.hlen("unacked"))
        return 0

    def broker_client(self) -> redis.Redis:
        """Ask the broker, without waiting long."""
        return redis.Redis(port=self.broker.port, socket_timeout=2, socket_connect_timeout=2)

    def _worker(self, route: Route, shift_s: float) -> Process:
        options = ["--concurrency", str(POOL), "--without-gossip", "--without-mingle", "-n", f"w{len(self.logs)}@chaos"]
        options += ["--loglevel=INFO", "--include", "tests.chaos.detour"]
        if self.stack.app != "tasks":
            options += ["--queues", "celery,paced"]
        return self.stack.celery("worker", *options, name="worker", shift_s=shift_s, **route.variables)

    def _beat(self, shift_s: float) -> Process:
        schedule = str(self.stack.folder / f"schedule-{uuid.uuid4().hex}")
        return self.stack.celery("beat", "--loglevel=INFO", "--schedule", schedule, name="beat", shift_s=shift_s)

    def _produce(self, _shift_s: float) -> Process:
        self._producers += 1
        words = [f"proc{self._producers}", *self._producer]
        return self.stack.python("tests.chaos.producer", *words, name=PRODUCER)

    def _observe(self, _shift_s: float) -> Process:
        return self.stack.python("tests.chaos.watcher", name=WATCHER)


def _family(process: Process | None) -> frozenset[int]:
    """Return the ids of a process and its pool, or none if it has exited."""
    if process is None:
        return frozenset()
    try:
        return frozenset({process.pid, *children(process)})
    except psutil.NoSuchProcess:
        return frozenset()


def _is_running(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def now() -> float:
    """Return the kernel's time, which no shift of a process touches."""
    return time.clock_gettime(time.CLOCK_REALTIME)
