"""Crash scenarios for calls to which a worker gives their ordering key, their place in it, or their unique key."""

from dataclasses import replace
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.run.running import assigned
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.sending.storing import enqueue_tasks
from outbox_core.tasks.task import remote_task
from tests.simulation.crash.plays import Handlers, Play
from tests.simulation.crash.step_plays import _TASKS, _actor, _note, _noted, _rounds, _unblock, app

NUMBERS = [0, 1]


@app.task(shared=False, ordering_key=lambda _number: "account")
def book(number):
    _note("booked", number)


@app.task(bind=True, shared=False, unique_key=lambda _number: "account", unique_until="finished")
def sync(self, number):
    if not self.request.retries:
        _note("booked", (number, "begun"))
        raise self.retry(countdown=0)
    _note("booked", (number, "ended"))


def _tasks(task, actor):
    handler = _TASKS.get(task.name)

    def as_actor(method):
        def call(claimed):
            with assigned(_actor, actor):
                return method(claimed)

        return call

    methods = {"run": as_actor(handler.run), "give_keys": as_actor(handler.give_keys)}
    options = {"flow": handler.flow, "keep": DONE_TTL, "transactional": False, "has_keys": True}
    return Handlers({task.name: SimpleNamespace(task=handler.task, **methods, **options)})


def _store(scene, task, number, **fields):
    actor = scene.actor("earlier")
    with assigned(_actor, actor):
        call = build_call(task, scene.tenant, (number,), None, {"task_id": f"n{number}"}, chosen_id=task is sync)
    enqueue_tasks(actor.faulty, actor.runtime, [replace(call, **fields)])


def _calls_by_name(scene):
    for number in NUMBERS:
        _store(scene, remote_task(app, book.name), number)


def _direct_call_after_one_by_name(scene):
    _store(scene, remote_task(app, book.name), 0)
    _store(scene, book, 1, rank=-1)  # It is claimed first.


def _call_in_an_outage_after_a_committed_one(scene):
    committed_at = scene.store.effects.estimated_now() - timedelta(seconds=1)
    _store(scene, book, 1, awaits_relay=True)
    _store(scene, book, 0, relayed=True, called_at=committed_at)


def _unmerged_calls(scene):
    for number in NUMBERS:
        _store(scene, sync, number)


def _delivered(scene):
    if any(row.get("outcome") != "delivered" for row in scene.raw("trigger_effects")):
        yield "a call was not delivered"


def _ran_in_order(scene):
    booked = _noted(scene, "booked")
    if list(dict.fromkeys(booked)) != NUMBERS:
        yield f"the calls ran as {booked}"
    yield from _delivered(scene)


def _ran_in_turn(scene):
    numbers = [number for number, _ in dict.fromkeys(_noted(scene, "booked"))]
    if numbers not in ([0, 0, 1, 1], [1, 1, 0, 0]):
        yield f"the calls ran as {_noted(scene, 'booked')}"
    yield from _delivered(scene)


def _play(name, prepare, **options):
    ordered = {"check": _ran_in_order, "recover": _unblock, "tasks": partial(_tasks, book), "promises": ("F03",)}
    return Play(name=name, prepare=prepare, act=_rounds(3), rules=lambda _: (), claims="", **ordered | options)


OF_NAMED = (
    _play("calls by name", _calls_by_name),
    _play("a direct call after one by name", _direct_call_after_one_by_name),
    _play(
        "a call in an outage after a committed one",
        _call_in_an_outage_after_a_committed_one,
        context=partial(patch.object, app.outbox, "_has_sql_calls", True),
    ),
    _play(
        "calls that wait for a unique key",
        _unmerged_calls,
        check=_ran_in_turn,
        tasks=partial(_tasks, sync),
        promises=("T14",),
    ),
)
