"""Local mode: an outbox on the in-memory store that runs effects in the calling thread."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeAlias

from outbox_core.boards.projectors import Projector, projectors
from outbox_core.common.handlers import Registry
from outbox_core.common.limits import Limits
from outbox_core.common.process import PerProcess
from outbox_core.common.system import SystemEntropy
from outbox_core.common.user_code import is_async, require_synchronous
from outbox_core.engine.keys.staged import RELAY
from outbox_core.engine.limits.lines import ANY_TENANT
from outbox_core.engine.model.deadlines import DEADLINE_AT
from outbox_core.engine.model.hints import Hints
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.unblocking import unblock
from outbox_core.errors import ConfigurationError, InvariantError, OutboxError
from outbox_core.events.following.followers import EventFollowers
from outbox_core.events.scheduling import fire_schedules
from outbox_core.events.staged_events import relay_tenant
from outbox_core.events.store.undrained import MongoUndrained
from outbox_core.local.limits import ClosedQueues
from outbox_core.local.memory.clock import MemoryClock
from outbox_core.local.memory.store import MemoryStore
from outbox_core.observers.observers import observers
from outbox_core.observers.poll import observe_lifecycle
from outbox_core.observers.ticks import register_if_new
from outbox_core.operations.tasks.sweeping import sweep_tasks
from outbox_core.outbox import Outbox
from outbox_core.settings import Settings
from outbox_core.subscriptions.bots import Bot, registry
from outbox_core.subscriptions.pausing import end_timed_pauses
from outbox_core.subscriptions.runtime import Runtime
from outbox_core.tasks.output.store.pages import OUTPUT, MongoOutput
from outbox_core.tasks.periodic.firing import Entries, Firing
from outbox_core.tasks.sending.staged_calls import unblock_and_relay
from outbox_core.telemetry.store import MongoMeters
from outbox_core.telemetry.stored_meters import StoredMeters
from outbox_core.wiring import ProcessResources, all_kinds

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.common.ids import Id
    from outbox_core.common.system import Entropy
    from outbox_core.engine.limits.claiming.admission import Admission
    from outbox_core.operations.tasks.summary import TaskSummary
    from outbox_core.tasks.registry import Tasks
    from outbox_core.telemetry.metrics import Overview

BotsGiven: TypeAlias = Mapping[str, Callable[..., Any] | Bot] | Iterable[Callable[..., Any] | Bot]
"""Bots by their ids, or functions that `@bot` registered."""

ProjectorsGiven: TypeAlias = Mapping[str, Callable[..., Any]] | Iterable[Callable[..., Any]]
"""Projectors by their kinds, or functions that `@projector` registered."""

_log = logging.getLogger("outbox.local")

_MAX_TURNS = 10_000
"""More consecutive drains and slices than this are treated as an endless loop."""

_ALL_PAGES = 1_000_000
_MAX_ROUNDS = 1_000
"""The same limit for passes over all tenants."""

_ALL_TENANTS = 1_000_000


class LocalOutbox(Outbox):
    """The in-memory outbox that `Outbox.local()` returns. Its data is lost on `close` or when the process exits.

    An append runs its effects before returning, unless another thread is already running effects and takes them over. A
    bot's own appends are processed after it returns. Retries and postponed effects run, once due, on `settle_all` or a
    later append. Bots are not interrupted, and a forked child starts empty. The guarantees marked "both stores" in
    tests/GUARANTEES.md apply.
    """

    def __init__(
        self,
        *,
        bots: BotsGiven | None = None,
        projectors: ProjectorsGiven | None = None,
        limits: Limits | None = None,
        clock: MemoryClock | None = None,
        entropy: Entropy | None = None,
        at_once: bool = True,
        tasks: Tasks | None = None,
    ) -> None:
        """Most callers use `Outbox.local`. With `at_once=False`, effects run only in `settle_all`."""
        self._turns = Turns(self, at_once=at_once)
        self._at_once = at_once
        self._bots = choose_bots(bots)
        self._projectors = choose_projectors(projectors)
        self._clock = clock
        self._entropy = entropy or SystemEntropy()
        # Local mode ignores the environment.
        settings = Settings.model_construct(limits=limits or Limits())
        super().__init__(settings, hints=self._turns, stopping=lambda: False, tasks=tasks)
        self.stores_directly = True
        self.entries = Entries()
        self.before_draining: Callable[[], None] = lambda: None
        self._closed_queues = PerProcess(lambda: ClosedQueues(self.twin, self.runtime))
        self._resources = PerProcess(self._open, survives_patch=True)  # The data exists nowhere else.

    def settle_all(self) -> None:
        """Drain every tenant and run every effect that is due now, without waiting for retries.

        Waits if another thread is running effects. Does nothing inside a bot, because queued work runs after the bot.
        Raises OutboxError on an endless loop, such as a bot that triggers itself. With `at_once=False`, also raises
        the exception of a `follow_events` function that has failed.
        """
        with self._turns.taken() as acquired:
            if acquired:
                self._settle_all()
                self._own_event_followers().raise_if_failed()

    def _settle_all(self) -> None:
        reached = dict[str, int]()
        if self.twin.has(OUTPUT):
            self.store.part(MongoOutput).sweep(_ALL_PAGES)
        for _ in range(_MAX_ROUNDS):
            progressed = self._keep_up()
            has_events = self.twin.has("event_sequences")
            undrained = self.store.part(MongoUndrained).undrained_tenants("", _ALL_TENANTS) if has_events else ()
            for tenant in sorted({*undrained, *self.twin.due_queues().get("", ())}):
                self.before_draining()
                drained = self.drain_tenant(tenant)
                report = self.run_slice(tenant)
                if drained is not None and drained.reached_seq != reached.get(tenant):
                    reached[tenant] = drained.reached_seq
                    progressed = True
                progressed = progressed or (report is not None and (report.claimed > 0 or report.more))
            due_queues = self.twin.due_queues()
            for queue, tenants in due_queues.items():
                if not queue or self.closed_queues.until(queue):
                    continue
                # A claim from lines chooses the tenants itself, and the listed ones may all be paused.
                for tenant in [ANY_TENANT] if StoredQueue.parse(queue).is_parked else tenants:
                    report = self.run_slice(tenant, queue=queue)
                    progressed |= report is not None and (report.claimed > 0 or report.more)
            if not self._turns.run_queued():
                break
            # A claim can move a call to another queue without running anything.
            if not progressed and self.twin.due_queues().keys() <= due_queues.keys():
                return
        raise OutboxError("endless loop: new work keeps being created; check for work that triggers itself")

    @property
    def closed_queues(self) -> ClosedQueues:
        """The queues that wait for a rate."""
        return self._closed_queues.get()

    def _admission(self, runtime: Runtime, queue: str) -> Admission | None:  # noqa: ARG002 - it is this outbox's
        return self.closed_queues.admission(queue)

    def _keep_up(self) -> bool:
        """Do a worker's periodic jobs, unless they have nothing to read. Returns whether any has made progress."""
        store, runtime = self.twin, self.runtime
        progressed = False
        with store.storage.lock:
            store.storage.expire(EFFECTS)
        if store.has("pauses"):
            end_timed_pauses(store, runtime)
        if store.has(EFFECTS, {"$or": [{DEADLINE_AT: {"$exists": True}}, {"has_undo": True}]}):
            progressed |= sweep_tasks(store, runtime) > 0
        progressed |= self._observe()
        if store.has("schedules"):
            progressed |= fire_schedules(store, runtime) > 0
            progressed |= Firing(store, runtime, self.entries).fire_all() > 0
        if store.has(EFFECTS, {"key_changed": True}):
            for tenant in store.maintenance.tenants_to_unblock():
                unblock_and_relay(store, runtime, [tenant])
        return progressed

    def _observe(self) -> bool:
        """Deliver to the followers and to the observers of all tenants. Returns whether an observer has more to do."""
        self._own_followers.catch_up()
        self._own_event_followers().catch_up()
        more = False
        for observer in (one for one in observers if one.all_tenants):
            for store in map(self.lifecycle.tenant, self.lifecycle.maintenance.lifecycle_tenants("", _ALL_TENANTS)):
                register_if_new(store, observer)
                more |= observe_lifecycle(store, self.runtime, observer).more
        return more

    def _new_event_followers(self) -> EventFollowers:
        return EventFollowers(lambda: self.store, self.runtime.clock, is_manual=not self._at_once)

    @property
    def twin(self) -> MemoryStore:
        """The in-memory store."""
        store = self.store
        if not isinstance(store, MemoryStore):
            raise InvariantError("local mode requires the in-memory store")
        return store

    def _relay_events(self) -> None:
        """Move the events that an application's transaction has published to their logs, as a worker would."""
        storage = self.twin.storage
        with storage.lock:
            effects = map(StoredEffect, storage.documents(EFFECTS).values())
            tenants = {effect.tenant_id for effect in effects if effect.name == RELAY}
        for tenant in sorted(tenants):
            relay_tenant(self.tenant(tenant), self.runtime)

    def _open(self) -> ProcessResources:
        clock = self._clock or MemoryClock()
        limits = self.settings.limits
        after_commit = None if self._at_once else self._relay_events
        store = MemoryStore(limits, clock=clock, entropy=self._entropy, after_commit=after_commit)
        meters = store.meters = StoredMeters(lambda: store.part(MongoMeters), clock, every_s=None)
        runtime = Runtime(
            clock=clock,
            entropy=self._entropy,
            hints=self._turns,
            kinds=all_kinds,
            bots=self._bots,
            projectors=self._projectors,
            observers=observers,
            listeners=self._listeners,
            # Nothing survives a crash, so outcomes are written once per claim.
            limits=replace(limits, settle_interval=limits.max_time_limit),
            worker="local",
            writer=self._entropy.token(),
            meters=meters,
            tasks=self.tasks,
            checks_without_app=self.checks_without_app,
        )
        return ProcessResources(store, runtime, meters, lambda: None)

    def overview(self, top: int = 20, *, backlog: bool = True) -> Overview:
        """Flush the metrics, then return `Outbox.overview`."""
        self.flush_meters()
        return super().overview(top, backlog=backlog)

    def task_summary(self, minutes: int = 60, tenant: Id | None = None, *, all_work: bool = False) -> TaskSummary:
        """Flush the metrics, then return `Outbox.task_summary`."""
        self.flush_meters()
        return super().task_summary(minutes, tenant, all_work=all_work)


class _TurnState:
    def __init__(self) -> None:
        self.free = threading.Condition()
        self.owner_thread: int | None = None
        self.queue: deque[Callable[[], object]] = deque()


class Turns(Hints):
    """Hints that run the work synchronously, in one thread at a time.

    Hints that arrive during a run are queued for the thread that owns it. With `at_once=False`, hints are declined.
    """

    def __init__(self, outbox: Outbox, *, at_once: bool) -> None:
        self._outbox = outbox
        self._at_once = at_once
        self._state = PerProcess(_TurnState)

    def turn(self, tenant_id: str) -> bool:
        """Drain the tenant. The drain sends hints for the effects that it creates."""
        return self._at_once and self._submit(lambda: self._outbox.drain_tenant(tenant_id))

    def tasks(self, tenant_id: str, queue: str, delay_s: float) -> bool:
        """Run the tenant's due effects in a queue. Delayed work waits for `settle_all`."""
        return self._at_once and not delay_s and self._submit(lambda: self._outbox.run_slice(tenant_id, queue=queue))

    def unblock(self, tenant_id: str) -> None:
        """Pass on the tenant's free ordering keys."""
        outbox = self._outbox
        if self._at_once:
            self._submit(lambda: unblock(outbox.tenant(tenant_id).effects, outbox.runtime.hints))

    @contextmanager
    def taken(self) -> Iterator[bool]:
        """Wait for ownership of the queue and hold it during the block. Yields False if this thread already owns it."""
        state = self._state.get()
        with state.free:
            if state.owner_thread == threading.get_ident():
                acquired = False
            else:
                state.free.wait_for(lambda: state.owner_thread is None)
                state.owner_thread = threading.get_ident()
                acquired = True
        try:
            yield acquired
        except BaseException:
            if acquired:
                self._release()
            raise
        if acquired:
            # Run work that was queued as the block ended, because no other thread will.
            self._release_when_done()

    def run_queued(self) -> bool:
        """Run work until the queue is empty, or return False on an endless loop. The caller must own the queue."""
        state = self._state.get()
        for _ in range(_MAX_TURNS):
            with state.free:
                if not state.queue:
                    return True
                work = state.queue.popleft()
            with suppress(OutboxError):
                # Errors are already logged, and settle_all retries.
                work()
        _log.error("stopped after %d consecutive turns; check for work that triggers itself", _MAX_TURNS)
        state.queue.clear()
        return False

    def _submit(self, work: Callable[[], object]) -> bool:
        state = self._state.get()
        with state.free:
            state.queue.append(work)
            if state.owner_thread is not None:
                return True
            state.owner_thread = threading.get_ident()
        self._release_when_done()
        return True

    def _release_when_done(self) -> None:
        try:
            while not self._release_if_idle():
                self.run_queued()
        except BaseException:
            # An interrupt such as Ctrl-C. The queued work runs with the next hint.
            self._release()
            raise

    def _release_if_idle(self) -> bool:
        state = self._state.get()
        with state.free:
            if not state.queue:
                self._release()
            return not state.queue

    def _release(self) -> None:
        state = self._state.get()
        with state.free:
            state.owner_thread = None
            state.free.notify_all()


def choose_bots(given: BotsGiven | None) -> Registry[Bot]:
    """Build a registry from a mapping by id or a list of `@bot` functions. None selects all registered bots.

    A registered function keeps its options. Raises ConfigurationError for an invalid bot.
    """
    if given is None:
        return registry
    if not isinstance(given, Iterable):
        raise ConfigurationError(f"bots: takes a list of bots, or a dict of functions by id, not {given!r}")
    chosen = Registry[Bot]()
    if isinstance(given, Mapping):
        for bot_id, handler in given.items():
            registered = _registered(handler)
            same_id = registered is not None and registered.bot_id == bot_id
            chosen.add(registered if registered is not None and same_id else _bot(bot_id, handler))
        return chosen
    for handler in given:
        registered = _registered(handler)
        if registered is None:
            raise ConfigurationError(
                f"bots: {handler!r} is not registered; decorate it with @bot, or give {{'its-id': it}}"
            )
        chosen.add(registered)
    return chosen


def choose_projectors(given: ProjectorsGiven | None) -> Registry[Projector]:
    """Build a registry from a mapping by kind or a list of `@projector` functions. None selects all registered ones.

    Raises ConfigurationError for an invalid projector.
    """
    if given is None:
        return projectors
    if not isinstance(given, Iterable):
        raise ConfigurationError(
            f"projectors: takes a list of projectors, or a dict of functions by kind, not {given!r}"
        )
    chosen = Registry[Projector]()
    if isinstance(given, Mapping):
        for kind, function in given.items():
            chosen.add(Projector(kind=kind, function=_callable(kind, function)))
        return chosen
    for handler in given:
        registered = next((registered for registered in projectors if registered.function is handler), None)
        if registered is None:
            raise ConfigurationError(
                f"projectors: {handler!r} is not registered; decorate it with @projector, or give {{'its-kind': it}}"
            )
        chosen.add(registered)
    return chosen


def _registered(handler: Callable[..., Any] | Bot) -> Bot | None:
    if isinstance(handler, Bot):
        return handler
    return next((registered for registered in registry if registered.function is handler), None)


def _bot(bot_id: str, handler: Callable[..., Any] | Bot) -> Bot:
    function = handler.function if isinstance(handler, Bot) else handler
    return Bot(bot_id=bot_id, function=function if is_async(function) else _callable(bot_id, function))


def _callable(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    if not callable(function):
        raise ConfigurationError(f"{name!r}: {function!r} is not callable")
    require_synchronous(function, repr(name), ConfigurationError)
    return function
