"""Crash scenarios for signals that wait behind a full window, and for those that a call leaves unread.

Recovery leaves long timers alone, so a lost wake-up keeps a scene from coming to rest.
"""

import json
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import patch

from outbox_core import CallEndedError, InboxFullError
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.signal_lines import read_delivery
from outbox_core.engine.workflows.steps import DELIVER, SIGNAL_ENTITY, Workflow
from outbox_core.engine.workflows.store.steps_codec import decode_workflow
from outbox_core.events.transaction import run_in_transaction
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from outbox_core.running import moving_signals
from tests.simulation.crash.step_plays import (
    _SENT,
    FLOW,
    _actor,
    _note,
    _noted,
    _play,
    _revoke,
    _rounds,
    _row,
    _run,
    _stored,
    _task,
    _then,
    _unblock,
    app,
)

_WINDOW = 2
_LIMIT = 6
_MAX_ROUNDS = 30
_DAY = timedelta(days=1)


@contextmanager
def _small_window():
    """A line's holder also sleeps for a day, as if the task had been idle for long."""
    with ExitStack() as stack:
        for module in ("engine.workflows.steps", "running.moving_signals", "workflows.table"):
            stack.enter_context(patch(f"outbox_core.{module}.MAX_SIGNALS", _WINDOW))
        stack.enter_context(patch("outbox_core.tasks.signals.delivering.MAX_UNREAD", _LIMIT))
        stack.enter_context(patch.object(moving_signals, "_FOR_ROOM", moving_signals._Pause(_DAY, _DAY)))
        # MongoDB's clock would decide in which round a woken holder runs.
        stack.enter_context(patch("outbox_core.engine.keys.store.ordering_mongo._SEARCH_PAUSE", timedelta(0)))
        yield


# The tasks

_entity = app.task(bind=True, shared=False, unique_key="one", unique_until="finished")


def _read(task, count, name="item"):
    """The notes follow a step, which is stored after the waits."""
    values = [task.step.receive("next", name).value for _ in range(count)]
    task.step.run("handle", int)
    for number, value in enumerate(values):
        _note("read", (task.request.id, name, number, value))
    return values


@_task
def reads_items(self, count):
    _read(self, count)


@_task
def reads_after_go(self, count):
    _read(self, 1, "go")
    _read(self, count)


@_task
def reads_and_is_replaced(self):
    _read(self, 1)
    raise self.replace(reads_items.si(1))


@_entity
def entity_reads(self, count):
    _read(self, count)


@_entity
def entity_reads_after_go(self):
    _read(self, 1, "go")


@_task
def undoes_nothing(_self):
    pass


@_entity
def entity_is_undone(self):
    self.step.add_undo("item", undoes_nothing.si())
    if _read(self, 1) == [0]:
        raise OSError("declined")


# What the actors do


def _send(whom, values, name="item"):
    """A sender that got no answer repeats them all."""

    def act(scene, actor):
        with assigned(_actor, actor):
            for value in values:
                app.outbox.signal(whom, name, value, signal_id=str(value), tenant=scene.tenant)

    return act


def _committed(send):
    return lambda scene, actor: run_in_transaction(actor.store, actor.runtime, lambda _: send(scene, actor))


def _batched(send):
    def act(scene, actor):
        with assigned(_actor, actor), app.outbox.batch():
            send(scene, actor)

    return act


def _rolled_back(send):
    def act(scene, actor):
        with suppress(KeyError):
            _committed(_then(send, lambda *_: {}[0]))(scene, actor)

    return act


def _earlier(*acts):
    return lambda scene: _then(*acts)(scene, scene.actor("earlier"))


def _work(scene, actor):
    """Work until nothing is due. Only a wake-up can then continue a line."""
    for _ in range(_MAX_ROUNDS):
        if not any(_is_due(scene, row) for row in scene.raw("trigger_effects")):
            return
        _rounds(1)(scene, actor)
        scene.lapse(only_pauses=True)
    raise AssertionError("the work does not end")


def _is_due(scene, row):
    return row.get("key_changed") or (row["state"] == "pending" and row["not_before"] <= scene.harness.now())


def _fill_up(scene, actor):
    """The last signal is refused, unless another process has run the task meanwhile."""
    _send(FLOW, [_LIMIT - 1])(scene, actor)
    with suppress(InboxFullError, CallEndedError):
        _send(FLOW, [_LIMIT])(scene, actor)
        if not _noted(scene, "read"):
            scene.task_runs.append(("broken", "a signal was accepted past the limit"))


def _cancel(scene, actor):
    request = OperatorRequest(by="operator", why="a test", operation="cancel")
    actor.faulty.workers = SimpleNamespace(all=list)  # Otherwise the command would wait for them.
    if (task := StoredEffect(_row(scene))).state != "done":
        TaskChanger(actor.faulty, actor.runtime, TaskAction.CANCEL, request).change_unfinished(actor.store, [task])


# What must hold at rest


def _visible(scene):
    """Return the values of the signals in failed calls, and of the unread ones in windows."""
    failed, unread = [], []
    for row in scene.raw("trigger_effects"):
        if row["bot_id"] not in {DELIVER, SIGNAL_ENTITY}:
            unread += (decode_workflow(row) or Workflow()).unread_signals()
        elif row["state"] == "failed":
            failed.append(read_delivery(row["_id"], row["bot_id"], row["message"], None).signal)
    return [[json.loads(signal.value) for signal in signals] for signals in (failed, unread)]


def _reads(*calls, kept=()):
    """Each of the `calls` lists the values that one call reads. The `kept` ones stay visible instead."""

    def check(scene):
        yield from _noted(scene, "broken")
        read = {}
        for task_id, _name, _number, value in dict.fromkeys(_noted(scene, "read")):
            read.setdefault(task_id, []).append(value)
        if list(read.values()) != list(map(list, calls)):
            yield f"the calls have read {read}"
        failed, unread = _visible(scene)
        if not set(failed) <= set(kept) <= {*failed, *unread} or len(failed) != len(set(failed)):
            yield f"failed calls hold {failed}, and windows hold {unread}"

    return check


def _line_play(name, prepare, check, act=_work, **more):
    play = _play(name, prepare, check, act, **{"promise": "T13", "recover": _unblock, **more})
    return replace(play, context=_small_window, keeps_timers=True)


def _ending_play(name, prepare, check):
    """A crash between a task's return and the wake-up leaves its line to the timer, which only delays the refusals."""

    def require_rest(scene, actor):
        if actor.name == "first" and not scene.woke and not scene.is_drained():
            scene.task_runs.append(("broken", "the line was not woken"))

    return replace(_line_play(name, prepare, check, _then(_work, require_rest)), keeps_timers=False)


def _cancelling_play(name, cancel):
    """No crash leaves a signal in the cancelled call, or behind the timer of its line."""

    def check(scene):
        failed, unread = _visible(scene)
        if (sorted(failed), unread, _noted(scene, "read")) != ([*range(4)], [], []):
            yield f"failed calls hold {failed}, and windows hold {unread}"

    return _line_play(name, _BACKLOG, check, _then(cancel, _work), **_SENT)


_ONE_EACH = entity_reads.s(1)
_WAITING = entity_reads_after_go.s()
_BACKLOG = _stored(entity_reads_after_go, _work, _send(_WAITING, range(4)), _work)
_FULL = _stored(reads_after_go, _send(FLOW, range(5)), _work, _send(FLOW, ["go"], "go"), args=(0,))
_GO_FIRST = _reads(["go", *range(4)])

OF_LINES = (
    _line_play(
        "pages of a line by signature", _earlier(_committed(_send(entity_reads.s(4), range(4)))), _reads(range(4))
    ),
    _line_play("pages of a line by id", _stored(reads_items, _send(FLOW, range(5)), args=(5,)), _reads(range(5))),
    _line_play(
        "signals of a batch",
        _stored(reads_items, args=(3,)),
        _reads(range(3)),
        _batched(_send(FLOW, range(3))),
        **_SENT,
    ),
    _line_play(
        "signal that only a receipt knows",
        _stored(reads_and_is_replaced, _send(FLOW, [0]), _work, _committed(_send(FLOW, [1]))),
        _reads([1]),
        _then(_send(FLOW, [0]), _rounds(1)),
        **_SENT,
    ),
    _line_play(
        "page beside another arrival",
        _stored(reads_items, _committed(_send(FLOW, range(2))), args=(2,)),
        _reads(range(2)),
        _rounds(1),
        meanwhile=lambda _scene, actor: actor.store.effects.note_waiting_line(FLOW, "another"),
    ),
    _line_play(
        "awaited signal in a line",
        _stored(reads_after_go, _send(FLOW, range(4)), _send(FLOW, ["go"], "go"), args=(4,)),
        _GO_FIRST,
    ),
    _line_play(
        "awaited signal for a sleeping line",
        _stored(reads_after_go, _send(FLOW, range(4)), _work, args=(4,)),
        _GO_FIRST,
        _then(_send(FLOW, ["go"], "go"), _rounds(1)),
        **_SENT,
    ),
    _line_play(
        "tally that a rollback has raised",
        _stored(reads_items, _send(FLOW, range(_LIMIT - 1)), _rolled_back(_send(FLOW, ["lost"])), args=(_LIMIT,)),
        _reads(range(_LIMIT)),
        _fill_up,
        **_SENT,
    ),
    _line_play("unread signals of a call that returns", _earlier(_send(_ONE_EACH, range(3))), _reads([0], [1], [2])),
    _line_play(
        "signal while a call returns",
        _earlier(_send(_ONE_EACH, range(2))),
        _reads([0], [1], [2]),
        _run,
        meanwhile=_send(_ONE_EACH, [2]),
        finish=_send(_ONE_EACH, [2]),
    ),
    _line_play("unread signals of an undone call", _earlier(_send(entity_is_undone.s(), range(2))), _reads([0], [1])),
    _line_play(
        "signals of a call that reads none", _earlier(_send(entity_reads.s(0), range(2))), _reads(kept=range(2))
    ),
    _ending_play("line of a task that ends", _FULL, _reads(["go"], kept=range(5))),
    _cancelling_play("line of a revoked entity", _revoke),
    _cancelling_play("line of a cancelled entity", _cancel),
)
