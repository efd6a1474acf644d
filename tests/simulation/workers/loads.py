"""Describe a workload for simulated workers, and measure it."""

from dataclasses import dataclass, field
from functools import partial
from itertools import count
from statistics import mean
from typing import NamedTuple
from unittest.mock import patch

from celery import chain, chord, group

from outbox_core import Batch, Limit
from outbox_core.engine.dispatch.peers import Wakeups
from outbox_core.engine.limits.claiming.reading import Reading
from outbox_core.engine.limits.store.lines_mongo import MongoLines
from outbox_core.engine.store.polling import Polling
from tests.simulation.workers.server import Chances, Stream
from tests.simulation.workers.simulation import simulated

_OPTIONS = {
    "limited": {"concurrency": 100},
    "rate": {"rate_limit": "5/s"},
    "ordered": {"ordering_key": lambda **_: "key"},
    "batch": {"batch": Batch(size=20, wait="1s")},
}
_LINKS = 4
_limit_numbers = count()  # A process cannot define one name with different values.


class Calls(NamedTuple):
    """`count` calls of one kind that run for `seconds`. They are sent together, unless they have a rate."""

    count: int
    seconds: float = 0.01
    per_second: float = 0
    kind: str = "plain"
    after_s: float = 0
    tenants: int = 1
    limit: tuple[tuple[str, object], ...] = ()
    """The options of a `Limit`. If it is per key, the calls take turns among this many `keys`."""
    keys: int = 1
    backlog: int = 0
    """How many further calls with another key precede them. Nothing waits for those."""


class Figures(NamedTuple):
    """The waits are those of the last `Calls`, from each call to the start of its last task."""

    mean_wait_ms: int
    longest_wait_ms: int
    commands: int
    announcements: int
    wakeups: int
    polls: int
    """A poll reads several collections, so it costs the server more than most commands."""
    considered: int
    """How often a claim under limits has read a call with its limiters."""


@dataclass(frozen=True)
class Load:
    """Each of the `calls` is sent after the previous one, to tenants of its own."""

    calls: tuple[Calls, ...]
    workers: int = 1
    processes: int = 4
    round_trip_ms: int = 0
    idle_s: float = 0
    parking_ms: float = 0
    """The server's time for each call that is parked. Other commands take one round trip, whatever their size."""
    chances: Chances = field(default_factory=Chances)

    def measure(self, seed=0):
        changes = []
        try_next = Stream.try_next

        def read(stream):
            changes.append(change := try_next(stream))
            return change

        def park(lines, queue, calls, *args, original=MongoLines.park):
            if self.parking_ms:
                simulation.scheduler.sleep(sum(map(len, calls.values())) * self.parking_ms / 1000)
            original(lines, queue, calls, *args)

        with (
            simulated(seed, self.chances) as simulation,
            patch.object(Stream, "try_next", read),
            patch.object(MongoLines, "park", park),
            patch.object(Wakeups, "send", autospec=True, side_effect=Wakeups.send) as send,
            patch.object(Polling, "poll", autospec=True, side_effect=Polling.poll) as poll,
            patch.object(Reading, "_candidate", autospec=True, side_effect=Reading._candidate) as candidate,
            # A real process estimates the server's time. With the stand-in, it would send a command each time.
            simulation.estimating_time(),
        ):
            scheduler = simulation.scheduler
            senders = [_Sender(simulation, f"task-{number}", calls) for number, calls in enumerate(self.calls)]
            simulation.server.distance_s = self.round_trip_ms / 2000
            simulation.start_workers(self.workers, self.processes)
            simulation.server.commands.clear()
            poll.reset_mock()
            scheduler.run_for(self.idle_s)
            for sender in senders:
                sender.send_all()
            for _ in range(1200):
                scheduler.run_for(0.05)
                if len(senders[-1].waits) == self.calls[-1].count:
                    break
            scheduler.run_for(0.3)
            waits = senders[-1].waits.values()
            assert len(waits) == self.calls[-1].count
            assert not simulation.errors.lines
            commands = sum(process != "client" for _at, process, *_ in simulation.server.commands)
            return Figures(
                round(1000 * mean(waits)),
                round(1000 * max(waits)),
                commands,
                sum(map(bool, changes)),
                send.call_count,
                poll.call_count,
                candidate.call_count,
            )


class _Sender:
    def __init__(self, simulation, name, calls):
        self._simulation = simulation
        self._name = name
        self._calls = calls
        self._sent_at = {}
        self.waits = {}
        self._task = self._define()
        if calls.kind in {"event", "backfill"}:
            for number in range(calls.tenants):
                self._subscribe(f"{name}-{number}")

    def _define(self):
        scheduler = self._simulation.scheduler
        kind = self._calls.kind

        def work(task, *args, number=None, event=None, **_):
            if kind == "step" and number is not None:
                task.step.call("child", task.si())
            if event and event["type"] == "live":
                number = int(event["subject"])
            for one in [call.kwargs["number"] for call in args[0]] if kind == "batch" else [number]:
                if one is not None:
                    self.waits[one] = scheduler.monotonic() - self._sent_at[one]
            scheduler.sleep(self._calls.seconds * self._simulation.random.uniform(0.95, 1.05))

        options = dict(_OPTIONS.get(kind, {}))
        if self._calls.limit:
            limit = Limit(f"{self._name}-{next(_limit_numbers)}", **dict(self._calls.limit))
            options["limit"] = limit.using(key=lambda key=0, **_: key) if limit.per_key else limit
        return self._simulation.app.task(work, name=self._name, bind=True, shared=False, **options)

    def _subscribe(self, tenant):
        outbox = self._simulation.outbox
        if self._calls.kind == "backfill":
            outbox.append_many(tenant, [{"type": "past"}] * (300 // self._calls.tenants))
        outbox.subscribe(tenant, self._name, self._task, args_var="event")

    def send_all(self):
        calls = self._calls
        simulation = self._simulation
        if calls.kind == "backfill":
            simulation.outbox.backfill(self._name, since="1h", by="ann", why="test")
        simulation.scheduler.run_for(calls.after_s)
        if calls.backlog:
            backlog = group(self._task.si(key=0) for _ in range(calls.backlog))
            simulation.client(partial(backlog.apply_async, tenant=f"{self._name}-0"))
        for number in range(calls.count):
            simulation.client(partial(self._send, number))
            if calls.per_second:
                simulation.scheduler.run_for(1 / calls.per_second)

    def _send(self, number):
        task = self._task
        tenant = f"{self._name}-{number % self._calls.tenants}"
        self._sent_at[number] = self._simulation.scheduler.monotonic()
        last = task.si(number=number)
        others = [task.si() for _ in range(_LINKS)]
        match self._calls.kind:
            case "event" | "backfill":
                self._simulation.outbox.append(tenant, type="live", subject=str(number))
            case "delayed":
                last.apply_async(tenant=tenant, countdown=0.2)
            case "chain":
                chain(*others, last).apply_async(tenant=tenant)
            case "chord":
                chord(others, last).apply_async(tenant=tenant)
            case _ if self._calls.limit:
                key = bool(self._calls.backlog) + number % self._calls.keys
                task.si(number=number, key=key).apply_async(tenant=tenant)
            case _:
                last.apply_async(tenant=tenant)
