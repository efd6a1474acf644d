"""One run: start all, write, throw the plan's faults, heal, come to rest, judge."""

from __future__ import annotations

import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from importlib import import_module
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.dev import EmbeddedRedis
from tests.acceptance.stack import children, running_stack
from tests.chaos.faults import THROW, heal
from tests.chaos.findings import Found, History, find
from tests.chaos.flow import FlowHistory
from tests.chaos.journal import TRANSACTIONAL_LIMIT
from tests.chaos.lanes import throw_plan
from tests.chaos.load import SHOPS, TENANTS, Journal, Producer, prepare
from tests.chaos.network import Route
from tests.chaos.observed import cursors_of, head_of
from tests.chaos.onlookers import Onlookers
from tests.chaos.plan import BEAT_LANES, DATABASE, VISITOR, WATCHER, Fault, make_plan, worker_lanes
from tests.chaos.published import PublishedEvents
from tests.chaos.tasks import TaskCalls
from tests.chaos.unique import UniqueCalls
from tests.chaos.workflows import Workflows
from tests.chaos.world import POOL, PRODUCER, World, now
from tests.cluster.proxy import ProxyThread
from tests.cluster.replica_set import ReplicaSet
from tests.observers.postgres.deployment import postgres_server
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from datetime import timedelta
    from pathlib import Path

    from celery import Celery
    from pymongo.database import Database

    from outbox_core.outbox import Outbox

MAX_ATTEMPTS = 200
"""Faults must never cause a dead letter. With only kills, they interrupt the slow bot about twice a minute."""

SETTINGS = {
    "OUTBOX_BOTS": "tests.chaos.bots,tests.chaos.observers,tests.acceptance.ordinary",
    "OUTBOX_MAX_EFFECT_ATTEMPTS": str(MAX_ATTEMPTS),
    "OUTBOX_DRAIN_TICK": "1s",
    "OUTBOX_SWEEP_TICK": "1s",
    "OUTBOX_REPAIR_TICK": "10s",
    "OUTBOX_BACKOFF_CAP": "4s",
    "OUTBOX_CONSUMER_LEASE": "6s",
    "OUTBOX_CONSUMER_POLL": "1s",
    "OUTBOX_CONSUMER_IDLE_STEP": "500ms",
    "OUTBOX_CONSUMER_IDLE_CAP": "3s",
}
PACE_S = 0.4
FENCED_LINE = "; nothing is written"  # Earlier releases begin this line with other words.
STANDSTILL_LEASES = 3
"""For how many of the longest leases nothing may come to its end once all is healed: one for who died last, one for who
died of it, one for polls and ticks. How long what has gathered takes is a matter of the machine."""

_REST_WITHIN_S = 900.0
_ANSWERED_WITHIN_S = 60.0
_ALIVE_WITHIN_S = 90.0
_PROBE_S = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """What to do."""

    seed: int
    duration: timedelta
    kinds: frozenset[str]
    workers: int
    writers: int
    installed: bool
    """Whether workers run an application's own app, with durable tasks, instead of the ready-made one."""
    has_broker: bool
    folder: Path
    say: Callable[[str], None]


@dataclass(slots=True)
class Ledger:
    """What was thrown and what was found."""

    run: Run
    thrown: Counter[str] = field(default_factory=Counter)
    found: Found = field(default_factory=Found)
    deaths: int = 0
    ended_by_themselves: list[str] = field(default_factory=list)
    fenced_out: int = 0
    repeats: int = 0
    longest_append_s: float = 0.0
    rest_s: float = 0.0
    standstill_s: float = 0.0
    standstill_bound_s: float = 0.0
    elapsed_s: float = 0.0
    troubles: list[str] = field(default_factory=list)
    """What kept the run from its end, or a process from its work."""

    @property
    def violations(self) -> list[str]:
        """Every broken promise, in one line each."""
        return [*self.troubles, *self.ended_by_themselves, *self.found.violations]


def run_chaos(run: Run) -> Ledger:
    """Do it all; whatever happens, no process is left behind."""
    begun = time.monotonic()
    with (
        ReplicaSet(run.folder / "mongo") as mongo,
        EmbeddedRedis(run.folder / "broker") as broker,
        ProxyThread() as proxies,
        ExitStack() as opened,
        pytest.MonkeyPatch.context() as patch,
        running_stack(
            run.folder, patch, mongo_url=mongo.url, broker_url=broker.url, database="chaos", **SETTINGS
        ) as stack,
    ):
        (run.folder / "seen").mkdir()
        app = None
        if run.installed:
            stack.app = "tests.chaos.application"
            patch.delenv("OUTBOX_BROKER_URL")
            patch.setenv("CHAOS_BROKER_URL", broker.url if run.has_broker else "outbox://")
            patch.setenv("OUTBOX_POSTGRES_URL", opened.enter_context(postgres_server()).url)
            app = import_module(stack.app).app  # It reads the environment, which is set only now.
        names = (*worker_lanes(run.workers), VISITOR)
        routes = {name: opened.enter_context(closing(Route(proxies, mongo))) for name in names}
        with closing(app.outbox if app else stack.outbox) as outbox:
            writer = Producer(outbox, Journal(run.folder), "long", "long")
            world = World(stack, mongo, broker, routes=routes, writer=writer, producer=[str(run.seed), str(PACE_S)])
            ledger = _Driver(run, world, outbox, app).drive()
    ledger.elapsed_s = time.monotonic() - begun
    return ledger


class _Driver:
    def __init__(self, run: Run, world: World, outbox: Outbox, app: Celery | None) -> None:
        self._run = run
        self._world = world
        self._outbox = outbox
        self._limits = outbox.settings.limits
        self._journal = Journal(run.folder)
        self._ledger = Ledger(run)
        self._begun = 0.0
        with outbox.tenant(SHOPS[0]).transactions.begin() as transaction:
            self._database: Database[dict[str, Any]] = transaction.database
        self._callers = [TaskCalls(app, self._database), Workflows(app, self._database, run.folder)] if app else []
        self._published = None
        if app:
            self._published = PublishedEvents(app, self._database, outbox.settings.postgres_url.get_secret_value())
            self._callers += [UniqueCalls(app, self._database, run.folder), self._published]

    def drive(self) -> Ledger:
        """Return the ledger; what goes wrong on the way is in it."""
        prepare(self._outbox)
        prepared = frozenset(event["event_id"] for event in self._database["board_events"].find({}, {"event_id": 1}))
        self._flow = FlowHistory(self._outbox, self._database)
        onlookers = Onlookers(self._run.folder, SHOPS[0])
        try:
            onlookers.await_ready()
            self._throw_and_heal()
            self._judge(prepared, onlookers)
        finally:
            onlookers.stop()
        return self._ledger

    def _throw_and_heal(self) -> None:
        """Let writers write and faults fall, then heal all and wait until it is at rest."""
        self._world.start()
        stop, writers, threads = self._start_writers()
        for caller in self._callers:
            caller.start()
        try:
            wait_until(self._world.watched.at_work, _ALIVE_WITHIN_S, "somebody is at work")
            self._throw_all()
            heal(self._world)
            healed_at = now()
            stop.set()
            self._await_answers(writers, threads)
            for caller in self._callers:
                caller.stop()
            self._world.vacate_if_taken(PRODUCER)
            self._await_signs_of_life(healed_at)
            self._flow.stop_schedules()
            self._await_rest()
        finally:
            stop.set()
            for writer in writers:
                writer.give_up()
            self._world.stop_watch()
        self._ledger.repeats = sum(writer.repeats for writer in writers)
        self._ledger.longest_append_s = max(writer.longest_s for writer in writers)

    def _start_writers(self) -> tuple[threading.Event, list[Producer], list[threading.Thread]]:
        stop, count = threading.Event(), self._run.writers
        writers = [Producer(self._outbox, self._journal, f"thread{n}", f"{self._run.seed}-{n}") for n in range(count)]
        for writer in (writers * 2)[:2]:
            writer.begin_slowly()
        threads = [threading.Thread(target=one.run, args=(stop, PACE_S), daemon=True) for one in writers]
        for thread in threads:
            thread.start()
        return stop, writers, threads

    def _throw_all(self) -> None:
        lease = self._limits.effect_lease
        plan = make_plan(self._run.seed, self._run.duration, lease, self._run.kinds, self._run.workers)
        self._begun = time.monotonic()
        self._ledger.thrown = throw_plan(plan, self._run.duration, self._throw)

    def _throw(self, fault: Fault) -> None:
        try:
            with self._recording(fault):
                self._say(f"{fault.kind} begins, {fault.lane}")
                what = THROW[fault.kind](self._world, fault)
        except Exception as error:  # noqa: BLE001 - a fault that cannot be thrown is a finding, and the others go on
            what = f"cannot be thrown or healed: {type(error).__name__}: {error}"
            self._ledger.troubles.append(f"{fault.kind} of {fault.lane} {what}")
        self._say(f"{fault.kind} ended: {what}")

    @contextmanager
    def _recording(self, fault: Fault) -> Iterator[None]:
        """Record a fault that may cause a repeat. A warm shutdown may not, and a partition records itself."""
        world = self._world
        if fault.lane in DATABASE:
            with world.striking(fault.kind):
                yield
        elif fault.lane in (*world.workers, WATCHER) and fault.kind != "stop-worker":
            seat = world.seats[fault.lane]
            with seat.lock, world.striking(fault.kind, seat):
                yield
        else:
            yield

    def _say(self, said: str) -> None:
        self._run.say(f"{time.monotonic() - self._begun:7.1f} s  {said}")

    def _await_answers(self, writers: Sequence[Producer], threads: Sequence[threading.Thread]) -> None:
        deadline = time.monotonic() + _ANSWERED_WITHIN_S
        for writer, thread in zip(writers, threads, strict=True):
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                writer.give_up()
                thread.join()
                self._ledger.troubles.append(f"an append is unanswered {_ANSWERED_WITHIN_S:g} s after all was healed")

    def _await_signs_of_life(self, healed_at: float) -> None:
        """Give every worker something to do, and see each of them do it, and each beat tick.

        A few workers may take all quick effects, so each probe also occupies every pool process.
        """
        probe = Producer(self._outbox, self._journal, "probe", "probe")
        deadline = time.monotonic() + _ALIVE_WITHIN_S
        ticked = {name: self._ticks(name) for name in BEAT_LANES if self._run.has_broker}
        while True:
            probe.probe()
            probe.occupy(POOL * self._run.workers, _PROBE_S)
            idle = [*self._idle(healed_at), *(name for name, before in ticked.items() if self._ticks(name) == before)]
            if not idle:
                return
            if time.monotonic() > deadline:
                self._ledger.troubles += [f"{name} runs, and does nothing any more" for name in idle]
                return
            time.sleep(2 * _PROBE_S)

    def _ticks(self, beat: str) -> int:
        return self._world.seats[beat].alive.log.read_text("utf-8", "replace").count("Sending due task")

    def _idle(self, since: float) -> list[str]:
        at_work = {pid for phase, _, _, pid, at in self._world.watched.all() if phase == "start" and at > since}
        pools = {name: children(self._world.seats[name].alive) for name in self._world.workers}
        idle = [name for name, pids in pools.items() if not at_work.intersection(pids)]
        watcher = self._world.seats[WATCHER].alive.pid
        saw = any(pid == watcher and at > since for _, _, _, pid, at in self._world.observed.all())
        return idle if saw else [*idle, WATCHER]

    def _await_rest(self) -> None:
        longest = max(self._limits.effect_lease, TRANSACTIONAL_LIMIT + TRANSACTIONAL_MARGIN)
        bound = self._ledger.standstill_bound_s = STANDSTILL_LEASES * longest.total_seconds()
        begun = moved_at = time.monotonic()
        progress = -1
        while unrest := self._unrest():
            at = time.monotonic()
            if progress != (progress := self._progress()):
                moved_at = at
            if at - moved_at > bound or at - begun > _REST_WITHIN_S:
                self._ledger.troubles.append(
                    f"not at rest after {at - begun:.0f} s, {bound:g} s may pass idle: {unrest}"
                )
                break
            self._ledger.standstill_s = max(self._ledger.standstill_s, at - moved_at)
            time.sleep(0.25)
        self._ledger.rest_s = time.monotonic() - begun

    def _progress(self) -> int:
        """Return a number that grows with all that comes to its end."""
        settled = self._database["trigger_effects"].count_documents({"state": {"$in": ["done", "failed"]}})
        drained = sum(int(cursor["seq"]) for cursor in self._database["trigger_cursors"].find({}, {"seq": 1}))
        return settled + drained + sum(cursors_of(self._database).values())

    def _unrest(self) -> str:
        """Say what is still under way."""
        if self._published and not self._published.is_at_rest():
            return "published events wait for the relay or the drain"
        database = self._database
        live = database["trigger_effects"].count_documents({"state": {"$in": ["pending", "claimed", "blocked"]}})
        behind = []
        for tenant in TENANTS:
            numbers = database["event_sequences"].find_one({"tenant_id": tenant}) or {}
            cursor = database["trigger_cursors"].find_one({"tenant_id": tenant}) or {}
            if numbers.get("undrained") or numbers.get("last_seq", 0) != cursor.get("seq", 0):
                behind.append(tenant)
        head = head_of(database)
        late = [name for name, cursor in cursors_of(database).items() if cursor != head]
        return ", ".join(
            [
                *([f"{live} rows live"] if live else []),
                *(f"{one} undrained" for one in behind),
                *(f"{one} observes still" for one in late),
            ]
        )

    def _judge(self, prepared: frozenset[str], onlookers: Onlookers) -> None:
        ledger, world = self._ledger, self._world
        ledger.deaths = sum(len(killed.pids) for killed in world.killed)
        ledger.ended_by_themselves = world.ended_by_themselves
        ledger.fenced_out = sum(log.read_text("utf-8", "replace").count(FENCED_LINE) for log in world.logs)
        ledger.found = find(
            self._database,
            History(
                told=self._journal.read(),
                prepared=prepared,
                lines=world.watched.all(),
                observed=world.observed.all(),
                killed=world.killed,
                struck=world.struck,
                departures=world.departures,
                max_attempts=MAX_ATTEMPTS,
                lease_s=self._limits.effect_lease.total_seconds(),
            ),
        )
        self._flow.judge(ledger.found)
        for caller in self._callers:
            caller.judge(ledger.found, world.watched.all())
        if not ledger.troubles:
            holes = self._database["board_events"].count_documents({"void": True})
            ledger.troubles += onlookers.judge(self._database, self._outbox, ledger.fenced_out, holes)
