"""Crash scenarios for adding undos, starting them and calling them."""

from datetime import timedelta
from types import SimpleNamespace

from outbox_core.common.limits import SHORTEST_RETENTION
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.store.undos import UNDO
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from outbox_core.operations.tasks.data import Retention
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.sql.relay import store_rows
from outbox_core.tasks.sql.rows import SqlRow, encode_row
from tests.simulation.crash.step_plays import (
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
    _then,
    _unblock,
    app,
)

EFFECTS = "trigger_effects"
DAY = timedelta(days=1)

# The tasks

_task = app.task(bind=True, shared=False)


@_task
def gives_back(_self, _result, name):
    _actor.get().faulty.foreign("step.run", _note)("undone", name)


def _book(task, name, **options):
    task.step.add_undo(name, gives_back.s(name), **options)
    task.step.run(name, _do_booking, name)


def _do_booking(name):
    actor = _actor.get()
    undos = [undo["name"] for row in actor.scene.raw(EFFECTS) for undo in row.get("undos", {}).values()]
    if name not in undos:
        _note("broken", f"the step {name} began before its undo was stored")
    actor.faulty.foreign("step.run", _note)("booked", name)
    return name


@_task
def books_and_fails(self):
    _book(self, "room")
    self.step.add_undo("boat", gives_back.s("boat"))
    _book(self, "car")
    self.step.drop_undo("boat")
    raise OSError("declined")


@_task
def books_and_waits(self):
    _book(self, "room")
    _book(self, "car")
    self.step.wait_for("never")


@_task
def stays_retryable(self):
    _book(self, "room", on_failure=False)
    _book(self, "car", on_failure=False)
    raise OSError("declined")


@_task
def books_a_car(self):
    _book(self, "car", on_failure=False)
    raise OSError("declined")


@_task
def calls_a_booking(self):
    _book(self, "room")
    self.step.call("car", books_a_car.s())


@_task
def books_a_car_and_fails(self):
    _book(self, "car")
    raise OSError("declined")


@_task
def calls_with_an_undo(self):
    _book(self, "room")
    self.step.call("car", never_starts.signature(undo=gives_back.s(None, "car"), expires=-1))


@_task
def never_starts(_self):
    _note("broken", "a call ran after it had been stopped")


# What the actors do

_ROOM = {"undo": gives_back.s(None, "room")}


def _send_with_an_undo(scene, actor):
    with assigned(_actor, actor):
        books_a_car_and_fails.apply_async(task_id=FLOW, tenant=scene.tenant, **_ROOM)


def _relay_with_an_undo(scene, actor):
    with assigned(_actor, actor):
        call = build_call(books_a_car_and_fails, scene.tenant, (), None, {"task_id": FLOW, **_ROOM})
    store_rows(actor.faulty, actor.runtime, [SqlRow(1, encode_row([call]), timedelta(0))])


def _cancel(scene, actor):
    """Like the command, select the task until it is done. A failed one is discarded."""
    request = OperatorRequest(by="operator", why="a test", operation="cancel")
    store = actor.faulty
    store.workers = SimpleNamespace(all=list)  # Otherwise the command would wait for them.
    rows = [StoredEffect(row) for row in [_row(scene)] if row["state"] != "done"]
    TaskChanger(store, actor.runtime, TaskAction.CANCEL, request).change(rows)


def _until_the_undo_is_stored(scene, actor):
    while not _row(scene).get("undone_by"):
        _rounds(1)(scene, actor)


def _rounds_without_waits(count):
    return _then(*[lambda scene, _: scene.lapse(), _rounds(1)] * count)


def _age(scene, _actor):
    """Make the task and its waiting undo five days old."""
    long_ago = scene.harness.now() - 5 * DAY
    scene.harness.change(EFFECTS, _row(scene)["_id"], done_at=long_ago)
    scene.harness.change(EFFECTS, f"{scene.tenant}|#task|{_row(scene)['undone_by']}", created_at=long_ago)


def _review(scene, actor):
    scene.harness.advance(SHORTEST_RETENTION)  # One worker makes this review every hour.
    Retention(actor.faulty, actor.runtime, keep_failed=None).review_wide_groups()


# What must hold at rest


def _is_undone(state, undo_calls=1):
    """Each undo has one task. Only the one that was running when its process was struck may run twice."""

    def check(scene):
        yield from _noted(scene, "broken")
        rows = scene.raw(EFFECTS)
        if _row(scene)["state"] != state or _row(scene).get("has_undo"):
            yield f"the task {FLOW} is {_row(scene)['state']}, or its undos were not started"
        for name, count in {UNDO: undo_calls, gives_back.name: 2}.items():
            outcomes = [row.get("outcome") for row in rows if row["bot_id"] == name]
            if outcomes != ["delivered"] * count:
                yield f"the calls of {name} ended as {outcomes}"
        undone = _noted(scene, "undone")
        if list(dict.fromkeys(undone)) != ["car", "room"] or len(undone) > 3:
            yield f"the undos ran as {undone}"
        kinds = [kind for kind, _ in scene.task_runs]
        if not scene.woke and "undone" in kinds and "booked" in kinds[kinds.index("undone") :]:
            yield "a step ran after an undo"

    return check


def _is_kept(scene):
    yield from _is_undone("done")(scene)
    if not scene.woke and _row(scene)["done_at"] < scene.harness.now() - DAY:
        yield "the task would have expired before its undo"


def _undo_play(name, prepare, check, act=_run, **more):
    return _play(name, prepare, check, act, **{"promise": "T18", "recover": _unblock, **more})


_SENT = {"sent_again": True, "must_be_sent": True}
_WAITING = _stored(books_and_waits, _run)
OF_UNDOS = (
    _undo_play("failure that starts an undo", _stored(books_and_fails), _is_undone("failed")),
    _undo_play("revocation that starts an undo", _stored(books_and_waits, _run, _revoke), _is_undone("done")),
    _undo_play("cancelling that starts an undo", _WAITING, _is_undone("done"), _cancel, **_SENT),
    _undo_play("discarding that starts an undo", _stored(stays_retryable, _run), _is_undone("done"), _cancel, **_SENT),
    _undo_play("calling undos", _stored(books_and_fails, _run), _is_undone("failed"), _rounds(4)),
    _undo_play(
        "undoing a failed called task",
        _stored(calls_a_booking, _until_the_undo_is_stored),
        _is_undone("failed", undo_calls=2),
        _rounds_without_waits(2),
    ),
    _undo_play("call with an undo", lambda _: None, _is_undone("failed"), _then(_send_with_an_undo, _run), **_SENT),
    _undo_play("SQL row with an undo", lambda _: None, _is_undone("failed"), _relay_with_an_undo, **_SENT),
    _undo_play("step call with an undo", _stored(calls_with_an_undo), _is_undone("failed", undo_calls=2)),
    _undo_play(
        "keeping an undone task",
        _stored(books_and_waits, _run, _cancel, _age),
        _is_kept,
        _review,
        promise="T25",
        **_SENT,
    ),
)
