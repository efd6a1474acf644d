"""Crash scenarios for started calls.

Recovery leaves the long waits alone, so a result that does not resume its caller keeps a scenario from coming to rest.
"""

from contextlib import contextmanager, suppress
from unittest.mock import patch

from celery import group
from celery.exceptions import Ignore

from outbox_core.engine.model.chunks import chunk_ids
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.running import assigned
from tests.simulation.crash.plays import shared_claims
from tests.simulation.crash.step_plays import (
    _STOPPED,
    FLOW,
    _actor,
    _finishes,
    _note,
    _noted,
    _play,
    _revoke,
    _rounds,
    _row,
    _run,
    _run_step,
    _steps,
    _stored,
    _task,
    _then,
    _unblock,
    _work,
    app,
    child,
    mends,
    repeats,
    sleeper,
)

_LENGTH = 2_000
"""A result of this length goes to a chunk once the caller's document is filling."""


# The tasks


def _start(task, name, signature):
    call = task.step.start(name, signature)
    _note("started", (name, call.id))
    return call


def _get(call, **options):
    _note("saw", (call.name, repr(call.get(**options))))


@_task
def leaves_a_call_open(self):
    _start(self, "x", child.s("X"))
    _run_step(self, "after")


@_task
def receives_a_call(self, *, is_group=False):
    call = _start(self, "x", group(child.s("X"), child.s("Y")) if is_group else child.s("X"))
    _get(self.step.receive("first", [call, "item"]))


@_task
def receives_two_calls(self):
    calls = [_start(self, name, child.s(name.upper())) for name in "xy"]
    for number in range(2):
        first = self.step.receive("first", calls)
        _note("saw", (number, first.name))
        calls.remove(first)
        _get(first)


@_task
def chooses(self):
    first = self.step.receive("first", [_start(self, "x", child.s("X")), "item"])
    self.step.run("after", _work_after_the_choice)
    _get(first)


def _work_after_the_choice():
    if not _steps(_actor.get().scene)["first"].get("chosen"):
        _note("broken", "a step began before the choice was stored")
    _work("after")


@_task
def receives_a_long_result(self):
    _note("saw", ("length", len(self.step.receive("first", _start(self, "x", repeats.s(_LENGTH))).get())))


@_task
def revokes_a_call(self):
    call = _start(self, "x", sleeper.s())
    call.revoke()
    _note("saw", ("x", type(call.get(propagate=False)).__name__))


@app.task(bind=True, shared=False, autoretry_for=(OSError,), default_retry_delay=0)
def retries_a_started_call(self):
    failing, other = _start(self, "mends", mends.s()), _start(self, "x", child.s("X"))
    _run_step(self, "between")
    _get(failing)
    _get(other)


@_task
def collects_a_caught_error(self):
    call = _start(self, "members", group(repeats.s(1), repeats.s(0)))
    with suppress(OSError):
        call.get()
        _note("broken", "the error was not raised")
    _get(call, propagate=False)
    _run_step(self, "after")


@_task
def outlives_a_failed_call(self):
    _start(self, "x", fails_beside_a_call.s())
    self.step.wait_for("item")


@_task
def fails_beside_a_call(self):
    self.step.start("x", sleeper.s())
    raise OSError("down")


@_task
def ignores(self, *, waits):
    _start(self, "x", sleeper.s())
    if waits:
        self.step.wait_for("item")
    raise Ignore


# What the actors do


def _signal(scene, actor):
    with assigned(_actor, actor):
        app.outbox.signal(FLOW, "item", signal_id="one", tenant=scene.tenant)


def _until_ended(name):
    def act(scene, actor):
        while not _steps(scene).get(name, {}).keys() & {"value", "error"}:
            _rounds(1)(scene, actor)

    return act


def _run_and_store_the_wait(scene, actor):
    _run(scene, actor)
    if _row(scene).get("waits_for") == "receive:first" and "first" not in _steps(scene):
        scene.task_runs.append(("broken", "the task was suspended without its step"))


def _run_large(scene, actor):
    shared_claims(scene, actor, queue=str(StoredQueue("").large))


@contextmanager
def _full_documents():
    with (
        patch("outbox_core.workflows.calls.MAX_STARTED_BYTES", -1),
        patch("outbox_core.engine.workflows.resuming.MAX_STARTED_BYTES", -1),
    ):
        yield


# What must hold at rest


def _started_once(scene):
    """A run may see only the id of a call that was stored."""
    stored = {(name, step["started_id"]) for name, step in _steps(scene).items() if "started_id" in step}
    if not set(_noted(scene, "started")) <= stored:
        yield f"the runs have started {_noted(scene, 'started')}, but the steps have {stored}"


def _result_is_in_a_chunk(scene):
    yield from _finishes(length=_LENGTH)(scene)
    ids = set(chunk_ids(_steps(scene)["x"]["value"]))
    if not ids or not ids <= set(_row(scene).get("chunks", ())):
        yield f"the task does not list the chunks {ids} of its step"


def _ends_with_a_revoked_call(outcome, **values):
    def check(scene):
        called = [row.get("outcome") for row in scene.raw("trigger_effects") if row["bot_id"] == sleeper.name]
        if (_row(scene).get("outcome"), called) != (outcome, ["revoked"]):
            yield f"the task ended as {_row(scene).get('outcome')}, and its calls as {called}"
        if set(_noted(scene, "saw")) != values.items():
            yield f"the runs saw {_noted(scene, 'saw')}"

    return check


def _has_outcomes(scene):
    yield from _noted(scene, "broken")
    seen = {value for name, value in _noted(scene, "saw") if name == "members"}
    if seen != {"['x', OSError('declined')]"} or _row(scene).get("outcome") != "delivered":
        yield f"the runs saw {seen}, and the task is {_row(scene)['state']}"


def _started_play(name, prepare, check, act=_run, **more):
    def checks(scene):
        yield from check(scene)
        yield from _started_once(scene)

    return _play(name, prepare, checks, act, **{"keeps_timers": True, "recover": _unblock} | more)


_ONE = _finishes("X", children=1, x="'X'")
_GROUP = _finishes("X", "Y", claim=2, children=2, x="['X', 'Y']")
_TWO = _finishes("X", "Y", claim=2, children=2, x="'X'", y="'Y'")
_IGNORED = _ends_with_a_revoked_call("ignored")
OF_STARTED = (
    _started_play("start of a call", _stored(leaves_a_call_open), _finishes("X", "after", children=1)),
    _started_play("receive stored with the suspension", _stored(receives_a_call), _ONE, _run_and_store_the_wait),
    _started_play("result that resumes a receive", _stored(receives_a_call, _run), _ONE),
    _started_play(
        "chord's end that resumes a receive",
        _stored(receives_a_call, _run, kwargs={"is_group": True}),
        _GROUP,
        _rounds(4),
    ),
    _started_play("two results at once", _stored(receives_two_calls, _run), _TWO, _rounds(4)),
    _started_play(
        "started result in a chunk",
        _stored(receives_a_long_result, _run),
        _result_is_in_a_chunk,
        _rounds(4),
        context=_full_documents,
        recover=_run_large,
    ),
    _started_play("chosen call", _stored(chooses, _until_ended("x")), _finishes("after", children=1, x="'X'")),
    _started_play(
        "revoke of a started call",
        _stored(revokes_a_call),
        _ends_with_a_revoked_call("delivered", x="TaskRevokedError"),
        _rounds(4),
        promise="T18",
    ),
    _started_play(
        "restart of a started call",
        _stored(retries_a_started_call, _until_ended("mends"), _run),
        _finishes("y", children=1, x="'X'", mends="'y'"),
        _rounds(4),
        promise="T16",
    ),
    _started_play(
        "outcomes after a caught error", _stored(collects_a_caught_error, _until_ended("members")), _has_outcomes
    ),
    _started_play(
        "Ignore after a start", _stored(ignores, kwargs={"waits": False}), _IGNORED, _rounds(3), promise="T18"
    ),
    _started_play(
        "Ignore after a wait",
        _stored(ignores, _rounds(2), _signal, kwargs={"waits": True}),
        _IGNORED,
        _rounds(3),
        promise="T18",
    ),
    _started_play(
        "revocation below a failed call",
        _stored(outlives_a_failed_call, _until_ended("x")),
        _ends_with_a_revoked_call("revoked"),
        _then(_revoke, _rounds(3)),
        **_STOPPED,
    ),
)
