"""Crash scenarios for steps, sleeps, signals and calls.

Recovery makes every waiting task due, so a wait must also withstand being resumed too early.
"""

from collections import Counter
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from types import SimpleNamespace

from celery import Celery, group

from outbox_core import DurableTask, StepTimeoutError
from outbox_core.boards.store.boards import MongoCards
from outbox_core.common.limits import DEFAULT_EVENT_BYTES, DONE_TTL
from outbox_core.engine.model.chunks import chunk_ids
from outbox_core.engine.model.flow import NO_FLOW
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.events.transaction import run_in_transaction
from outbox_core.observers.cards import Card
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from outbox_core.running.app_tasks import AppTasks
from outbox_core.running.builtins import extend_app, register_builtins
from outbox_core.tasks.api import TaskMethods
from outbox_core.tasks.signals.api import SignalMethods
from outbox_core.tasks.sql.waiting_rows import WaitingRows
from tests.simulation.crash.plays import CLAIM, Handlers, Play, shared_claims

FLOW = "flow"
_actor = ContextVar("actor")


class _ActorOutbox(TaskMethods, SignalMethods):
    """The outbox of the current actor, so that the calls made through the app are struck too."""

    store = property(lambda _: _actor.get().faulty)
    runtime = property(lambda _: _actor.get().runtime)
    settings = SimpleNamespace(task_retention=DONE_TTL)
    _has_store = _has_relay = True
    _has_sql_calls = False
    _waiting_rows = WaitingRows()
    _in_thread = _sql_calls = _receipts = _substitute = None

    def _stored_in_sql(self, *_, **__):
        return False

    _rows_wait = _stored_behind_rows = _stored_in_sql


app = Celery("crash-steps", broker="memory://", task_cls=DurableTask, set_as_current=False)
app.outbox = _ActorOutbox()
extend_app(app)
register_builtins(app)
_TASKS = app.outbox.tasks = AppTasks(app)


def _tasks(actor):
    def run(claimed):
        with assigned(_actor, actor):
            return _TASKS.get(claimed.effect.bot_id).run(claimed)

    handler = SimpleNamespace(flow=NO_FLOW, keep=DONE_TTL, run=run, transactional=False, versions=(1, 2))
    return Handlers.fromkeys(app.tasks, handler)


# What the tasks record


def _note(kind, what):
    _actor.get().scene.task_runs.append((kind, what))


def _noted(scene, kind):
    return [what for noted, what in scene.task_runs if noted == kind]


def _row(scene):
    return next(row for row in scene.raw("trigger_effects") if row["event_id"] == FLOW)


def _steps(scene):
    task = with_paged_steps(scene.store, StoredEffect(_row(scene)))
    return {step["name"]: step for step in task.document.get("steps", {}).values()}


def _work(name):
    """Run a step's function. Only a stalled process may still be at a step that another has stored."""
    actor = _actor.get()
    if name in _steps(actor.scene) and not (actor.scene.woke and actor.name == "first"):
        _note("broken", f"the stored step {name} ran again")
    actor.faulty.foreign("step.run", _note)("ran", name)
    return actor.name


def _run_step(task, name):
    _note("saw", (name, task.step.run(name, _work, name)))


def _decline():
    _work("charge")
    raise OSError("declined")


def _reserve(transaction):
    actor = _actor.get()
    card = Card(tenant_id=actor.scene.tenant, card_id=actor.runtime.entropy.token())
    actor.store.part(MongoCards).put(card, transaction.transaction)
    return card.card_id


# The tasks

_task = app.task(bind=True, shared=False)


@_task
def three_steps(self):
    for name in "abc":
        _run_step(self, name)


@_task
def catches(self):
    try:
        self.step.run("charge", _decline)
    except OSError:
        _run_step(self, "apologize")


@_task
def reserves(self):
    _note("saw", ("reserve", self.step.transaction("reserve", _reserve)))
    _run_step(self, "after")


@_task
def sleeps(self):
    _run_step(self, "before")
    self.step.sleep("nap", timedelta(days=1))
    _require_over("nap")
    _run_step(self, "after")


@_task
def calls_outside_steps(self, count):
    with app.outbox.batch():
        results = [repeats.delay(1) for _ in range(count)]
    _run_step(self, "before")
    self.step.sleep("nap", timedelta(days=1))
    _note("saw", ("ids", tuple(result.id for result in results)))


@_task
def waits(self):
    _note("saw", ("signals", tuple(self.step.wait_for("item") for _ in range(2))))


@_task
def times_out(self):
    with suppress(StepTimeoutError):
        self.step.wait_for("item", timeout=timedelta(days=1))
    _require_over("item")
    _run_step(self, "after")


@_task
def child(_self, name):
    _work(name)
    return name


@_task
def calls(self):
    results = self.step.call("children", group(child.s("x"), child.s("y")))
    _note("saw", ("results", tuple(results)))


@_task
def calls_one(self):
    _note("saw", ("result", self.step.call("child", child.s("x"))))


@_task
def calls_a_sleeper(self):
    self.step.call("child", sleeper.s())


@_task
def sleeper(self):
    self.step.wait_for("never")


@app.task(bind=True, shared=False, autoretry_for=(OSError,), default_retry_delay=0)
def retries_its_call(self):
    results = self.step.call("children", group(child.s("x"), mends.s()))
    _note("saw", ("results", tuple(results)))


@_task
def mends(_self):
    if not _row(_actor.get().scene)["retries"]:
        raise OSError("down")
    _work("y")
    return "y"


@_task
def shows_progress(self):
    for number, name in enumerate("ab", 1):
        self.step.set_progress(number)
        self.step.run(name, _work_after_progress, name, number)
    self.step.set_progress(3)


def _work_after_progress(name, number):
    if int(_row(_actor.get().scene).get("progress", 0)) < number:
        _note("broken", f"the step {name} began before its progress was stored")
    return _work(name)


@app.task(bind=True, shared=False, versions=[1, 2])
def has_versions(self):
    if _row(_actor.get().scene).get("task_version") != 2:
        _note("broken", "the body began before its version was stored")
    _run_step(self, "a")


@app.task(bind=True, shared=False, max_retries=0)
def retries_a_step(self):
    row = _row(_actor.get().scene)
    of_step = sum(count for _name, _number, count in row.get("step_retries") or ())
    counts = (row.get("retries", 0), row.get("retries_base", 0), of_step)
    if len(set(counts)) > 1 and not row.get("steps"):
        _note("broken", f"a retry was stored without its counts: {counts}")
    try:
        self.step.using(autoretry_for=(OSError,), max_retries=2, default_retry_delay=0).run("charge", _decline)
    except OSError:
        _run_step(self, "apologize")


@app.task(bind=True, shared=False, autoretry_for=(Exception,), default_retry_delay=0)
def fails_after_a_final_error(self):
    def charge():
        if self.request.retries:
            _note("broken", "the task's retry has repeated a step whose error was final")
        _decline()

    with suppress(OSError):
        self.step.using(max_retries=0).run("charge", charge)
    if not self.request.retries:
        raise LookupError


@_task
def repeats(_self, length):
    if not length:
        raise OSError("declined")
    return "x" * length


@_task
def collects_outcomes(self, length):
    members = group(repeats.s(length), repeats.s(0), repeats.s(length))
    first, error, last = self.step.call("members", members, propagate=False)
    _note("saw", ("outcomes", (len(first), repr(error), len(last))))
    _run_step(self, "after")


@_task
def returns_much(self):
    _note("saw", ("a", self.step.run("a", lambda: _work("a") + " " * 2 * _LARGE).strip()))
    _note("saw", ("reserve", self.step.transaction("reserve", lambda one: _reserve(one) + " " * 2 * _LARGE).strip()))
    _run_step(self, "after")


@_task
def becomes_a_chain(self):
    self.replace(sleeper.si().set(task_id="head") | child.si("never"))


@app.task(bind=True, shared=False, debounce=0, unique_key="all", autoretry_for=(OSError,), default_retry_delay=0)
def reindex(self, text):
    if text == "old" and not self.request.retries:
        raise OSError("down")
    _note("indexed", text)


def _require_over(name):
    scene = _actor.get().scene
    if _steps(scene)[name]["until"] > scene.harness.now():
        _note("broken", f"the wait {name} ended early")


# What the actors do


def _rounds(count):
    def act(scene, actor):
        for _ in range(count):
            actor.store.effects.unblock()
            shared_claims(scene, actor)

    return act


def _run(scene, actor):
    shared_claims(scene, actor)


def _stored(task, *then, **options):
    def prepare(scene):
        actor = scene.actor("earlier")
        with assigned(_actor, actor):
            task.apply_async(task_id=FLOW, tenant=scene.tenant, **options)
        _then(*then)(scene, actor)

    return prepare


def _until_the_call_has_failed(scene, actor):
    while not _steps(scene).get("members", {}).get("error"):
        _rounds(1)(scene, actor)


def _pass_time(scene, _actor=None):
    """End the stored sleeps and timeouts."""
    row = _row(scene)
    over = scene.harness.now() - timedelta(seconds=1)
    steps = {at: {**step, "until": over} if "until" in step else step for at, step in row.get("steps", {}).items()}
    if steps:
        scene.harness.change("trigger_effects", row["_id"], steps=steps)


def _lapse(scene, _actor):
    _pass_time(scene)
    scene.lapse()


def _signal(scene, actor):
    """Send two signals. A sender that got no answer repeats both."""
    with assigned(_actor, actor):
        for value in ("one", "two"):
            app.outbox.signal(FLOW, "item", value, signal_id=value, tenant=scene.tenant)


def _signal_in_transaction(scene, actor):
    def body(transaction):
        _reserve(transaction)
        _signal(scene, actor)

    with assigned(_actor, actor):
        run_in_transaction(actor.store, actor.runtime, body)
    _require_card_with_signals(scene)


def _require_card_with_signals(scene, _actor=None):
    deliveries = [row for row in scene.raw("trigger_effects") if row["event_id"] != FLOW]
    if len(deliveries) != (2 if scene.raw("board_cards") else 0):
        scene.task_runs.append(("broken", "the signals were not stored together with their transaction"))


def _run_and_stay_awake(scene, actor):
    _run(scene, actor)
    row = _row(scene)
    if row["state"] == "pending" and row.get("signals") and row["not_before"] > scene.harness.now():
        scene.task_runs.append(("broken", "the task waits for a signal that it has received"))


def _revoke(scene, actor):
    with assigned(_actor, actor):
        app.outbox.revoke(FLOW, tenant=scene.tenant)


def _revoke_head(scene, actor):
    with assigned(_actor, actor):
        app.outbox.revoke("head", tenant=scene.tenant)


def _cancel(scene, actor):
    request = OperatorRequest(by="operator", why="a test", operation="cancel")
    store = actor.faulty
    store.workers = SimpleNamespace(all=list)  # Otherwise the command would wait for them.
    TaskChanger(store, actor.runtime, TaskAction.CANCEL, request).change_unfinished(
        actor.store, [StoredEffect(_row(scene))]
    )


def _reindex(*texts):
    def act(scene, actor):
        with assigned(_actor, actor):
            for text in texts:
                reindex.apply_async((text,), tenant=scene.tenant)

    return act


def _retrying_and_newer(scene):
    _then(_reindex("old"), _run, _reindex("newer"))(scene, scene.actor("earlier"))


def _then(*acts):
    def act(scene, actor):
        for one in acts:
            one(scene, actor)

    return act


# What must hold at rest


def _finishes(*ran, cards=0, children=0, claim=1, **values):
    """`claim` is the number of functions that can be in progress or unsettled at once."""

    def check(scene):
        yield from _noted(scene, "broken")
        rows = scene.raw("trigger_effects")
        if unfinished := [row["event_id"] for row in rows if row.get("outcome") != "delivered"]:
            yield f"these tasks were not delivered: {unfinished}"
        runs = Counter(_noted(scene, "ran"))
        if runs.keys() != set(ran) or runs.total() > len(runs) + claim:
            yield f"the steps ran as {runs}"
        seen = set(_noted(scene, "saw"))
        if len(seen) != len(dict(seen)) or not seen >= values.items():
            yield f"the runs saw {seen}"
        if cards is not None and len(scene.raw("board_cards")) != cards:
            yield "a transaction's write was lost or repeated"
        if (started := sum(row["bot_id"] == child.name for row in rows)) != children:
            yield f"{started} children were started"
        if (stored := len(_row(scene).get("signals", ()))) != len(values.get("signals", ())):
            yield f"{stored} signals were stored"

    return check


def _calls_are_recorded(count):
    """Like a step's function, the calls are made again if the run ends before their record is stored."""

    def check(scene):
        yield from _finishes("before")(scene)
        stored = {row["event_id"] for row in scene.raw("trigger_effects") if row["bot_id"] == repeats.name}
        ids = set(dict(_noted(scene, "saw"))["ids"])
        if len(ids) != count or not ids <= stored or len(stored) > 2 * count:
            yield f"{len(stored)} calls were stored, and the task has the ids of {len(ids & stored)}"

    return check


def _failure_is_kept(scene):
    """A failure is in progress until the next step begins, so the apology must never precede a second charge."""
    yield from _finishes("charge", "apologize")(scene)
    if not _steps(scene)["charge"].get("caught"):
        yield "the caught failure was not stored"
    if not scene.woke and _noted(scene, "ran") != sorted(_noted(scene, "ran"), reverse=True):
        yield "the failed step ran again after the task had acted on its failure"


def _progress_is_the_last(scene):
    yield from _finishes("a", "b")(scene)
    if _row(scene).get("progress") != "3":
        yield f"the progress is {_row(scene).get('progress')}"


def _retries_are_used_once(scene):
    """The attempt that is struck is not counted, so it is repeated."""
    yield from _finishes("charge", "apologize", claim=3)(scene)
    row = _row(scene)
    if _noted(scene, "ran").count("charge") < 3 or row["retries"] != 2 or row.get("step_retries"):
        yield f"the steps ran as {_noted(scene, 'ran')}, with {row['retries']} retries and {row.get('step_retries')}"


def _has_outcomes(length):
    def check(scene):
        yield from _noted(scene, "broken")
        seen = {value for name, value in _noted(scene, "saw") if name == "outcomes"}
        if seen != {(length, "OSError('declined')", length)} or _row(scene).get("outcome") != "delivered":
            yield f"the runs saw {seen}, and the task is {_row(scene)['state']}"
        ids = set(chunk_ids(_steps(scene)["members"]["value"]))
        if bool(ids) != (length == _LARGE) or not ids <= set(_row(scene).get("chunks", ())):
            yield f"the task does not list the chunks {ids} of its step"

    return check


def _has_large_results(scene):
    yield from _finishes("a", "after", cards=1)(scene)
    needed = {chunk_id for step in _steps(scene).values() for chunk_id in chunk_ids(step["value"])}
    stored = {chunk["_id"] for chunk in scene.raw("chunks")}
    if len(needed) != 2 or not needed <= stored <= set(_row(scene).get("chunks", ())):
        yield "a chunk is missing, or an erasure would not find it"


def _both_revoked(scene):
    ended = [row.get("outcome") for row in scene.raw("trigger_effects") if not row["bot_id"].startswith("outbox.")]
    if ended != ["revoked", "revoked"]:
        yield f"the parent and its child ended as {ended}"


def _both_stopped(scene):
    ended = [row.get("outcome") for row in scene.raw("trigger_effects") if not row["bot_id"].startswith("outbox.")]
    if len(ended) != 2 or not set(ended) <= {"revoked", "cancelled"}:
        yield f"the replaced task and its replacement ended as {ended}"


def _newest_is_last(scene):
    if _noted(scene, "indexed")[-1:] != ["newest"] or "old" in _noted(scene, "indexed"):
        yield f"the texts were indexed as {_noted(scene, 'indexed')}"


def _play(name, prepare, check, act=_run, promise="T12", **more):
    claims = CLAIM if act is _run else ""
    fixed = {"rules": lambda _: (), "tasks": _tasks, "promises": (promise,), "claims": claims}
    return Play(name=name, prepare=prepare, act=act, check=check, **fixed | more)


def _unblock(_scene, actor):
    actor.store.effects.unblock()


def _outcomes_play(name, length):
    return _play(name, _stored(collects_outcomes, _until_the_call_has_failed, args=(length,)), _has_outcomes(length))


_LARGE = DEFAULT_EVENT_BYTES * 2 // 3
_SIGNALS = {"signals": ("one", "two")}
_CHILDREN = _finishes("x", "y", claim=2, children=2, results=("x", "y"))
_CHILD = _finishes("x", children=1, result="x")
_SENT = {"promise": "T13", "sent_again": True, "must_be_sent": True}
_STOPPED = {**_SENT, "promise": "T18"}
_TIMED = {"promise": "T13", "recover": _pass_time}
OF_STEPS = (
    _play("steps", _stored(three_steps), _finishes("a", "b", "c")),
    _play("caught step failure", _stored(catches), _failure_is_kept),
    _play("step transaction", _stored(reserves), _finishes("after", cards=1)),
    _play("sleep", _stored(sleeps), _finishes("before", "after"), **_TIMED),
    _play("call outside steps", _stored(calls_outside_steps, args=(1,)), _calls_are_recorded(1), **_TIMED),
    _play("many calls outside steps", _stored(calls_outside_steps, args=(8,)), _calls_are_recorded(8), **_TIMED),
    _play("end of a sleep", _stored(sleeps, _run, _lapse), _finishes("after"), **_TIMED),
    _play("signal", _stored(waits, _run), _finishes(**_SIGNALS), _then(_signal, _run), **_SENT),
    _play(
        "signal during a suspension",
        _stored(waits),
        _finishes(**_SIGNALS),
        _run_and_stay_awake,
        "T13",
        meanwhile=_signal,
        finish=_signal,
    ),
    _play(
        "signal in a transaction",
        _stored(waits, _run),
        _finishes(cards=None, **_SIGNALS),  # A sender that repeats its transaction writes another card.
        _then(_require_card_with_signals, _signal_in_transaction, _rounds(3)),
        recover=_unblock,
        **_SENT,
    ),
    _play("wait with a timeout", _stored(times_out), _finishes("after"), **_TIMED),
    _play("timeout", _stored(times_out, _run, _lapse), _finishes("after"), **_TIMED),
    _play("step call", _stored(calls), _CHILDREN),
    _play("end of a step call", _stored(calls, _run), _CHILDREN, _rounds(4)),
    _play("step call of one task", _stored(calls_one), _CHILD),
    _play("outcome that resumes a step call", _stored(calls_one, _run), _CHILD),
    _play(
        "revocation of a waiting parent",
        _stored(calls_a_sleeper, _rounds(2)),
        _both_revoked,
        _then(_revoke, _rounds(3)),
        **_SENT,
    ),
    _play(
        "retry of a failed call",
        _stored(retries_its_call, _rounds(5)),
        _finishes("y", children=1, results=("x", "y")),
        _rounds(5),
        "T16",
    ),
    _play("progress", _stored(shows_progress), _progress_is_the_last),
    _play("version", _stored(has_versions), _finishes("a")),
    _play("own retries of a step", _stored(retries_a_step), _retries_are_used_once, _rounds(3), "T31"),
    _play("kept step error", _stored(fails_after_a_final_error), _finishes("charge"), promise="T31"),
    _play("large results of steps", _stored(returns_much), _has_large_results),
    _outcomes_play("outcomes of a call", 1),
    _outcomes_play("large outcomes of a call", _LARGE),
    _play("cancelling a replaced task", _stored(becomes_a_chain, _rounds(2)), _both_stopped, _cancel, **_STOPPED),
    _play(
        "revocation of a replacement",
        _stored(becomes_a_chain, _rounds(2)),
        _both_stopped,
        _then(_revoke_head, _rounds(3)),
        **_STOPPED,
    ),
    _play(
        "debounced call during a retry",
        _retrying_and_newer,
        _newest_is_last,
        _then(_reindex("newest"), _run),
        **{**_SENT, "promise": "T14"},
    ),
)
