"""A crash scenario for calls by name, to which a worker gives their ordering key."""

from types import SimpleNamespace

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


def _tasks(actor):
    handler = _TASKS.get(book.name)

    def as_actor(method):
        def call(claimed):
            with assigned(_actor, actor):
                return method(claimed)

        return call

    methods = {"run": as_actor(handler.run), "give_keys": as_actor(handler.give_keys)}
    options = {"flow": handler.flow, "keep": DONE_TTL, "transactional": False, "has_keys": True}
    return Handlers({book.name: SimpleNamespace(task=handler.task, **methods, **options)})


def _call_by_name(scene):
    actor = scene.actor("earlier")
    by_name = remote_task(app, book.name)
    with assigned(_actor, actor):
        calls = [build_call(by_name, scene.tenant, (number,), None, {"task_id": f"n{number}"}) for number in NUMBERS]
    enqueue_tasks(actor.faulty, actor.runtime, calls)


def _ran_in_order(scene):
    booked = _noted(scene, "booked")
    if list(dict.fromkeys(booked)) != NUMBERS:
        yield f"the calls ran as {booked}"
    if any(row.get("outcome") != "delivered" for row in scene.raw("trigger_effects")):
        yield "a call was not delivered"


OF_NAMED = (
    Play(
        name="calls by name",
        prepare=_call_by_name,
        act=_rounds(3),
        check=_ran_in_order,
        recover=_unblock,
        rules=lambda _: (),
        tasks=_tasks,
        promises=("F03",),
        claims="",
    ),
)
