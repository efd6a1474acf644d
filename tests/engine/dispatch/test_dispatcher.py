"""The dispatcher's parts, stepped one at a time on MongoDB: announcements, polls, pauses and direct claims."""

import time
from contextlib import closing
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.dispatch.dispatcher import Dispatcher
from outbox_core.engine.dispatch.peers import EVENTS
from outbox_core.engine.model.effect import DueEffect, NewTask
from outbox_core.engine.model.flow import NO_FLOW
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.outcomes import Delivered
from outbox_core.engine.pauses.scopes import PAUSE_COPY_AGE, PauseKind, Scope
from outbox_core.engine.run.jobs import run_effect
from outbox_core.engine.run.pool import Duties
from outbox_core.engine.run.slice import run_slice
from outbox_core.engine.store.announcing import Inserted, Watched
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.engine.store.finding import WorkFinder
from outbox_core.errors import TransientError
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.subscriptions.drain import drain_group, drain_tenant
from outbox_core.subscriptions.pausing import pause_work, resume_work
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.worker.attaching import Features
from tests.engine.dispatch.helpers import SECOND
from tests.harness.examples import subscription
from tests.harness.workers import report
from tests.simulation.play import append

TASK = SimpleNamespace(flow=NO_FLOW, keep=DONE_TTL, transactional=False, run=lambda _: Delivered())


def call(task_id, tenant="acme", **options):
    return NewTask(tenant_id=tenant, task_id=task_id, bot_id="task", message="{}", **options)


def request(operation):
    return OperatorRequest(by="me", why="test", operation=operation)


class Worker:
    """A listed worker whose threads are not started. Its pool keeps the jobs until `finish`."""

    def __init__(self, harness, size, *, ordinary=0):
        self.harness, self.jobs = harness, []
        self.runtime = replace(harness.runtime({"bot": lambda _: None}), tasks={"task": TASK}, limits=harness.limits)
        pool = SimpleNamespace(
            duties=lambda: Duties([""], drains=True),
            share=lambda: max(size - ordinary, (size + 1) // 2),
            spare=lambda: size - ordinary,
            is_stopping=lambda: False,
            has_limits=False,
            is_idle=lambda: False,
            submit=lambda jobs, **_: self.jobs.extend(jobs),
            cancel=Mock(),
        )
        self.finder = WorkFinder(harness.database, SECOND)
        self.mailbox = Mock()
        self.parts = Dispatcher(harness.store, self.finder, self.runtime, pool, self.mailbox, watch=True)
        self.features = Features(
            self.parts, harness.store, self.finder, self.runtime, pool, watch=True, drain_in_pool=False
        )
        self.claimer = self.parts.claimer
        harness.store.workers.record(report(worker_id=self.runtime.worker))
        self.poll()
        self.claimer.step()

    def poll(self):
        self.parts.poller.poll_within(0)
        while wait_s := self.parts.poller.step():
            self.runtime.clock.sleep(wait_s + 0.001)

    def send(self, *tasks):
        """Store tasks and announce them."""
        for task in tasks:
            self.harness.store.tenant(task.tenant_id).effects.enqueue([task])
            self.claimer.post(DueEffect(task.tenant_id, effect_id=f"{task.tenant_id}|#task|{task.task_id}"))

    def drain(self):
        direct = partial(self.features.launches.materialize, self.runtime.clock.monotonic())
        drain_group(self.harness.store, self.runtime, ["acme"], direct)
        self.claimer.read_messages()

    def claimed(self):
        self.claimer.step()
        return [job.effect.event_id for job in self.jobs]

    def finish(self):
        held = self.parts.held
        for job in self.jobs:
            assert held.start(job)
            held.finish(job, run_effect(self.harness.store.tenant, self.runtime, job))
        self.jobs.clear()
        held.write_outcomes()


def read(stream, count):
    seen, deadline = [], time.monotonic() + 20
    while len(seen) < count and time.monotonic() < deadline:
        seen += next(stream)
    return seen


def opened(stream):
    next(stream)
    return closing(stream)


def test_only_the_effects_of_the_listeners_queues_are_announced(mongo_harness):
    announcing = WorkFinder(mongo_harness.database, SECOND).announcing
    queues = ["other", "", "a.b", "aXb", "a.b#limit:task"]
    with opened(announcing.watch_effects(["", "a.b"])) as stream:
        mongo_harness.acme.effects.enqueue([call(f"t{number}", queue=queue) for number, queue in enumerate(queues)])
        seen = read(stream, 3)
    assert seen == [Inserted("acme", queues[n], effect_id=f"acme|#task|t{n}", bot_id="task") for n in (1, 2, 4)]


def test_the_tenant_of_each_event_is_announced(mongo_harness):
    announcing = WorkFinder(mongo_harness.database, SECOND).announcing
    with opened(announcing.watch_tenants(Watched.EVENTS)) as stream:
        for tenant in ("a", "b"):
            append(mongo_harness.store.tenant(tenant), mongo_harness.runtime(), "one", "two")
        assert [one.tenant_id for one in read(stream, 4)] == ["a", "a", "b", "b"]


@pytest.mark.promise("C02")
@pytest.mark.parametrize(
    "message",
    [
        b"\xff",
        b'{"effects": [{"tenant_id": {"$gt": ""}}]}',
        b'{"effects": [{"tenant_id": ""}], "undrained": ["a|b"]}',
        b'{"effects": [{"tenant_id": "other", "effect_id": "acme|#task|t"}]}',
        b'{"effects": [{"tenant_id": "other", "effect_id": "no key"}]}',
    ],
)
def test_a_wrong_wakeup_claims_nothing_and_does_not_stop_the_next(mongo_harness, message):
    mongo_harness.store.workers.record(report(worker_id="other", topics=["effects:"]))
    worker = Worker(mongo_harness, 2)
    _worker_id, receive = worker.mailbox.open.call_args.args
    mongo_harness.acme.effects.enqueue([call("t")])
    receive(message)
    worker.features.drainer.step()
    assert worker.claimed() == []
    receive(b'{"effects": [{"tenant_id": "acme", "effect_id": "acme|#task|t"}], "of a later release": 1}')
    assert worker.claimed() == ["t"]


def test_an_announced_task_is_claimed_in_one_command(counting_harness):
    worker = Worker(counting_harness, 2)
    worker.send(call("t"))
    before = counting_harness.sent()
    assert worker.claimed() == ["t"]
    assert counting_harness.sent() - before == 1


def test_a_worker_on_standby_claims_only_after_a_poll(mongo_harness):
    worker = Worker(mongo_harness, 2)
    worker.parts.poller.standby.is_active = True
    worker.send(call("t"))
    assert worker.claimed() == []
    worker.poll()
    assert worker.claimed() == ["t"]


@pytest.mark.promise("E30")
def test_an_announced_task_does_not_overtake_waiting_ones(mongo_harness):
    worker = Worker(mongo_harness, 1)
    mongo_harness.acme.effects.enqueue([call("old")])
    mongo_harness.advance(SECOND)
    worker.poll()
    worker.send(call("new"))
    assert worker.claimed() == ["old"]


@pytest.mark.promise("E30")
def test_priority_decides_if_more_is_announced_than_a_worker_can_take(mongo_harness):
    worker = Worker(mongo_harness, 1)
    worker.send(call("low", rank=1), call("high", rank=-1))
    assert worker.claimed() == ["high"]
    worker.finish()
    assert worker.claimed() == ["low"]


def test_a_poll_finds_what_a_dead_listener_leaves(mongo_harness):
    mongo_harness.store.workers.record(report(worker_id="dead", topics=["effects:", EVENTS]))
    worker = Worker(mongo_harness, 2)
    add_subscription(mongo_harness.acme, subscription("s"))
    append(mongo_harness.acme, worker.runtime, "event")
    mongo_harness.acme.effects.enqueue([call("t")])
    mongo_harness.advance(SECOND)
    worker.poll()
    assert worker.claimed() == ["t"]
    worker.features.drainer.step()
    assert len(mongo_harness.raw("trigger_effects", event_id="event")) == 1


@pytest.mark.parametrize(("full", "waited", "claimed"), [(False, 0, []), (True, 0, ["t"]), (False, 2, ["t"])])
def test_a_pool_of_ordinary_tasks_leaves_work_to_a_free_worker_that_takes_it(mongo_harness, full, waited, claimed):
    mongo_harness.store.workers.record(report(worker_id="other", topics=["effects:"], full=full))
    worker = Worker(mongo_harness, 2, ordinary=2)
    worker.send(call("t"))
    if waited:
        mongo_harness.advance(waited * SECOND)
        worker.poll()
    assert worker.claimed() == claimed


def test_a_full_worker_notifies_the_others_a_few_times_and_then_leaves_it_to_their_polls(mongo_harness, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: elapsed_s)
    monkeypatch.setattr("outbox_core.engine.run.timings.ANSWER_WAIT_S", 600)
    mongo_harness.store.workers.record(report(worker_id="other", topics=["effects:"]))
    worker, announced_at = Worker(mongo_harness, 0), {}
    monkeypatch.setattr(worker.claimer.planner._overflow, "_clock", clock)
    for number in range(40):
        elapsed_s = number / 16
        worker.send(call(f"t{number}"))
        worker.claimer.step()
        announced_at.setdefault(worker.mailbox.send.call_count, number)
    assert list(announced_at.values()) == [0, 1, 3, 5, 7, 9, 11]


@pytest.mark.promise("O09")
@pytest.mark.parametrize("scope", [Scope(PauseKind.TENANT, "acme"), Scope(PauseKind.BOT, "", "task")], ids=str)
def test_a_pause_holds_when_it_returns_and_a_resume_applies_at_once(mongo_harness, scope):
    worker = Worker(mongo_harness, 2)
    clock = worker.runtime.clock
    began = clock.monotonic()
    assert pause_work(mongo_harness.store, worker.runtime, scope, request("pause"))
    assert clock.monotonic() - began >= PAUSE_COPY_AGE.total_seconds()
    worker.send(call("held"))
    assert worker.claimed() == []
    worker.poll()
    resume_work(mongo_harness.store, worker.runtime, scope, request("resume"))
    worker.send(call("free"))
    assert "free" in worker.claimed()


@pytest.mark.promise("O09")
def test_the_tasks_of_a_paused_tenant_cost_an_idle_worker_no_claim(mongo_harness):
    tenant = Scope(PauseKind.TENANT, "acme")
    pause_work(mongo_harness.store, mongo_harness.runtime({}), tenant, request("pause"))
    mongo_harness.store.tenant("acme").effects.enqueue([call(f"t{number}") for number in range(150)])
    worker = Worker(mongo_harness, 2)
    worker.parts.poller.poll_now()
    worker.poll()
    worker.claimer.read_messages()
    assert not worker.claimer.planner.has_due
    resume_work(mongo_harness.store, worker.runtime, tenant, request("resume"))
    worker.parts.poller.poll_now()
    worker.poll()
    assert len(worker.claimed()) == 2


def test_a_worker_that_is_not_listed_keeps_no_copy_of_the_pauses(mongo_harness):
    worker = Worker(mongo_harness, 2)
    mongo_harness.database["workers"].delete_many({})
    mongo_harness.advance(PAUSE_COPY_AGE)
    worker.poll()
    pause_work(mongo_harness.store, worker.runtime, Scope(PauseKind.TENANT, "acme"), request("pause"))
    worker.send(call("held"))
    assert worker.claimed() == []


def draining(harness, size, *sub_ids):
    """Return a worker, once the tenant has a cursor and one event that is not drained."""
    worker = Worker(harness, size)
    for sub_id in sub_ids:
        add_subscription(harness.acme, subscription(sub_id))
    append(harness.acme, worker.runtime, "first")
    drain_tenant(harness.acme, worker.runtime)
    run_slice(harness.acme, worker.runtime)
    append(harness.acme, worker.runtime, "e")
    return worker


def states(harness):
    return sorted((row["state"], row["attempts"]) for row in harness.raw("trigger_effects", event_id="e"))


@pytest.mark.promise("E12")
def test_a_drain_starts_effects_in_its_free_processes_without_another_command(counting_harness):
    worker = draining(counting_harness, 2, "a", "b", "c")
    before = counting_harness.sent()
    worker.drain()
    assert (counting_harness.sent() - before, len(worker.jobs)) == (4, 2)
    assert states(counting_harness) == [("claimed", 0), ("claimed", 0), ("pending", 0)]
    worker.finish()
    assert states(counting_harness) == [("done", 0), ("done", 0), ("pending", 0)]


@pytest.mark.promise("E30", "O09")
@pytest.mark.parametrize("obstacle", ["backlog", "pause"])
def test_a_drain_claims_nothing_ahead_of_a_backlog_or_under_a_pause(mongo_harness, obstacle):
    worker = draining(mongo_harness, 2, "a")
    if obstacle == "backlog":
        worker.send(call("earlier"))
    else:
        mongo_harness.store.part(MongoPauses).pause(Scope(PauseKind.BOT, "", "bot"), request("pause"))
    worker.drain()
    assert (worker.jobs, states(mongo_harness)) == ([], [("pending" if obstacle == "backlog" else "paused", 0)])


@pytest.mark.promise("E25")
def test_a_drain_does_not_start_an_effect_that_another_drain_has_inserted(mongo_harness):
    first = draining(mongo_harness, 2, "a")
    cursor = mongo_harness.database["trigger_cursors"].find_one()
    first.drain()
    mongo_harness.database["trigger_cursors"].replace_one({}, cursor)  # As if it had not moved the cursor yet.
    second = Worker(mongo_harness, 2)
    second.drain()
    second.parts.held.release()
    assert (len(first.jobs), second.jobs, states(mongo_harness)) == (1, [], [("claimed", 0)])


@pytest.mark.promise("E43")
def test_effects_of_an_unclear_insert_are_released_without_using_an_attempt(mongo_harness, monkeypatch):
    worker, materialize = draining(mongo_harness, 2, "a"), MongoEffectStore.materialize

    def lose_response(*args):
        materialize(*args)
        raise TransientError("the response was lost")

    monkeypatch.setattr(MongoEffectStore, "materialize", lose_response)
    with pytest.raises(TransientError):
        worker.drain()
    worker.parts.held.release()
    assert (worker.jobs, states(mongo_harness)) == ([], [("pending", 0)])


@pytest.mark.promise("E28")
def test_an_effect_that_a_killed_drain_had_claimed_is_reclaimed(mongo_harness):
    worker = draining(mongo_harness, 2, "a")
    worker.drain()
    assert mongo_harness.acme.effects.reclaim() == 0
    mongo_harness.advance(mongo_harness.limits.effect_lease)
    run_slice(mongo_harness.acme, worker.runtime)
    assert states(mongo_harness) == [("done", 1)]


@pytest.mark.promise("C05")
def test_the_last_outcomes_and_releases_are_written_after_the_threads_have_stopped(mongo_harness):
    worker = Worker(mongo_harness, 2)
    worker.send(call("a"), call("b"))
    finished, waiting = worker.claimed()
    job = worker.jobs[0]
    assert worker.parts.held.start(job)
    worker.parts.finish(job, run_effect(mongo_harness.store.tenant, worker.runtime, job))
    worker.parts.flush(5)
    states = {row["event_id"]: row["state"] for row in mongo_harness.raw("trigger_effects")}
    assert states == {finished: "done", waiting: "pending"}
