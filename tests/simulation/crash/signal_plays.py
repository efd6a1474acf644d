"""Crash scenarios for `receive`, the closing of an inbox, replies, and calls without waiting."""

from contextlib import suppress
from dataclasses import replace

from outbox_core import CallEndedError
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.streams import REPEATS
from outbox_core.engine.run.running import assigned
from outbox_core.events.transaction import run_in_transaction
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from outbox_core.tasks.store.results import MongoResults
from tests.simulation.crash.page_plays import _page_play
from tests.simulation.crash.step_plays import (
    _SENT,
    FLOW,
    _actor,
    _finishes,
    _note,
    _noted,
    _play,
    _rounds,
    _row,
    _run,
    _run_step,
    _signal,
    _stored,
    _task,
    _then,
    _unblock,
    app,
    child,
)

_RESTART = OperatorRequest(by="operator", why="a test", operation="restart")


def _answer(task):
    values = []
    for _ in range(2):
        signal = task.step.receive("next", ["item", "other"])
        task.step.reply(signal, signal.value)
        values.append(signal.value)
    _note("saw", ("values", tuple(values)))


@_task
def answers(self):
    _answer(self)


@_task
def closes(self):
    values = []
    while signal := self.step.receive("next", "item", timeout=0, close=True):
        values.append(signal.value)
    _note("read", tuple(values))


@_task
def takes_and_looks(self):
    first = self.step.receive("next", "item").value
    _note("saw", ("time", self.step.now()))
    second = self.step.receive("next", "item").value
    _run_step(self, "a")
    _note("saw", ("values", (first, second, self.step.receive("look", "item", timeout=0))))


@_task
def fails_once_after_signals(self):
    is_restarted = _row(_actor.get().scene).get("trace", {}).get(REPEATS)
    values = tuple(self.step.receive("next", "item").value for _ in range(2))
    for value in values:
        self.step.reply(value, "second" if is_restarted else value)
    if not is_restarted:
        raise OSError("down")
    _note("saw", ("values", values))


@_task
def answers_and_goes_on(self):
    _answer(self)
    for _ in range(2):
        self.step.run("more", int)


@_task
def answers_and_is_replaced(self):
    _answer(self)
    raise self.replace(child.si("x"))


@_task
def starts_a_child(self):
    _note("saw", ("id", self.step.call("start", child.s("x"), wait=False)))


def _signal_unless_closed(scene, actor):
    with assigned(_actor, actor), suppress(CallEndedError):
        app.outbox.signal(FLOW, "item", "one", signal_id="one", tenant=scene.tenant)
        scene.task_runs.append(("accepted", "one"))


def _first_signal_in_transaction(scene, actor):
    """A direct signal must then queue behind its delivery."""
    with assigned(_actor, actor):
        send = lambda _: app.outbox.signal(FLOW, "item", "one", signal_id="one", tenant=scene.tenant)  # noqa: E731
        run_in_transaction(actor.store, actor.runtime, send)


def _restart(scene, actor):
    rows = [StoredEffect(row) for row in [_row(scene)] if row["state"] == "failed"]
    TaskChanger(actor.faulty, actor.runtime, TaskAction.RETRY, replace(_RESTART, from_start=True)).change(rows)


def _accepted_signal_is_read(scene):
    yield from _finishes()(scene)
    if set(_noted(scene, "read")) != {tuple(set(_noted(scene, "accepted")))}:
        yield f"the task accepted {_noted(scene, 'accepted')}, and read {_noted(scene, 'read')}"


def _remembers(*ran, **counts):
    """The task still knows both signals' ids and first replies, wherever their steps are."""

    def check(scene):
        yield from _finishes(*ran, values=("one", "two"), **counts)(scene)
        for value in ("one", "two"):
            asked = (_row(scene)["_id"], value)
            reply = scene.harness.store.part(MongoResults).answers([asked])[asked].reply
            if f'["{value}"]' not in reply or not scene.store.effects.recipient(FLOW, signal_id=value).has_signal:
                yield f"the signal {value} is forgotten, or has the reply {reply!r}"

    return check


@app.task(bind=True, shared=False, unique_key="one", unique_until="finished")
def entity(self):
    """It ends as soon as it has nothing to read, so that a repeated signal may find no call, or a later one."""
    while signal := self.step.receive("next", "item", timeout=0, close=True):
        _note("handled", (signal.value, self.request.id))


def _signal_entity(scene, actor):
    with assigned(_actor, actor):
        for value in ("one", "two"):
            app.outbox.signal(entity.s(), "item", value, signal_id=value, tenant=scene.tenant)
            _run(scene, actor)


def _signal_without_ids(scene, actor):
    """The third finds the call that the sender remembers from the second."""
    with assigned(_actor, actor):
        for value in range(3):
            app.outbox.signal(entity.s(), "item", value, tenant=scene.tenant)
            _note("accepted", value)


def _accepted_are_handled(scene):
    handled = [value for value, _task_id in dict.fromkeys(_noted(scene, "handled"))]
    if handled != list(range(len(handled))) or len(handled) < len(_noted(scene, "accepted")):
        yield f"{_noted(scene, 'accepted')} were accepted, but {handled} were handled"


def _signal_entity_in_transaction(scene):
    actor = scene.actor("earlier")

    def send(_transaction):
        for value in ("one", "two"):
            app.outbox.signal(entity.s(), "item", value, tenant=scene.tenant)

    with assigned(_actor, actor):
        run_in_transaction(actor.store, actor.runtime, send)


def _each_is_handled_by_one_call(scene):
    handled = list(dict.fromkeys(_noted(scene, "handled")))
    if [value for value, _task_id in handled] != ["one", "two"]:
        yield f"the signals were handled as {handled}"
    if unfinished := [row["event_id"] for row in scene.raw("trigger_effects") if row.get("outcome") != "delivered"]:
        yield f"these tasks were not delivered: {unfinished}"


_BOTH = _remembers()
OF_SIGNALS = (
    _play("receive and reply", _stored(answers, _run), _BOTH, _then(_signal, _run), **_SENT),
    _play(
        "waits that share the next step's write",
        _stored(takes_and_looks, _run, _signal),
        _finishes("a", values=("one", "two", None)),
        promise="T13",
    ),
    _play(
        "signal behind an undelivered one",
        _stored(answers, _run, _first_signal_in_transaction),
        _BOTH,
        _then(_signal, _rounds(3)),
        recover=_unblock,
        **_SENT,
    ),
    _play(
        "closing of an inbox", _stored(closes), _accepted_signal_is_read, _run, "T13", meanwhile=_signal_unless_closed
    ),
    _play(
        "restart that gives signals back",
        _stored(fails_once_after_signals, _signal, _run),
        _BOTH,
        _then(_restart, _run),
        **_SENT,
    ),
    _page_play("receipts of a page", _stored(answers_and_goes_on, _signal), _BOTH, promise="T13"),
    _play(
        "receipts of a replaced task",
        _stored(answers_and_is_replaced, _signal),
        _remembers("x", children=1),
        promise="T13",
    ),
    _play(
        "signal to an entity", lambda _: None, _each_is_handled_by_one_call, _signal_entity, recover=_unblock, **_SENT
    ),
    _play(
        "signals to a known entity", lambda _: None, _accepted_are_handled, _signal_without_ids, "T13", recover=_unblock
    ),
    _play(
        "delivery to an entity",
        _signal_entity_in_transaction,
        _each_is_handled_by_one_call,
        _rounds(4),
        "T13",
        recover=_unblock,
    ),
    _play("call without waiting", _stored(starts_a_child), _finishes("x", children=1)),
)
