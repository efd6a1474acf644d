"""Crash scenarios for durable tasks, run through Celery's own tracer. Each check lists the exact rows expected."""

from collections import Counter
from contextvars import ContextVar
from functools import partial
from itertools import groupby
from types import SimpleNamespace
from unittest.mock import patch

from celery import Celery, chord

from outbox_core import DurableTask, Outbox
from outbox_core.boards.store.boards import MongoCards
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.flow import NO_FLOW
from outbox_core.engine.model.revocations import LONGEST_TRANSACTION
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.running import acting_for, assigned
from outbox_core.engine.run.slice import run_slice
from outbox_core.engine.settle.writer import OutcomeWriter
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.engine.workflows.chords import CHECK, END
from outbox_core.events.transaction import retry_transaction, run_in_transaction
from outbox_core.observers.cards import Card
from outbox_core.running.app_tasks import AppTasks
from outbox_core.running.builtins import extend_app
from outbox_core.tasks.current import Canvas, current_canvas
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.sending.storing import enqueue_tasks
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.examples import said
from tests.simulation.crash.plays import CLAIM, Handlers, Play, shared_claims

_actor = ContextVar("actor")
app = Celery("crash", broker="memory://", task_cls=DurableTask, set_as_current=False)
app.outbox = Outbox.local(bots={})
app.outbox.tenant = lambda _: _actor.get().store  # For the chunks of large calls.
extend_app(app)


def _step(self, *_args, retries=0, fails=False, **_kwargs):
    actor = _actor.get()
    actor.faulty.foreign("task.run", actor.scene.task_runs.append)((self.request.id, self.request.retries))
    if self.transactional:
        _write_card(actor, self.transaction)
    if self.request.retries < retries:
        raise self.retry(countdown=0)
    if fails:
        raise OSError("down")


def _write_card(actor, transaction):
    actor.store.part(MongoCards).put(
        Card(tenant_id=actor.scene.tenant, card_id=actor.runtime.entropy.token()), transaction.transaction
    )


step = app.task(name="step", bind=True, shared=False)(_step)
atomic = app.task(name="atomic", bind=True, shared=False, transactional=True)(_step)


@app.task(name="errback", bind=True, shared=False)
def errback(self, _task_id):
    _step(self)


@app.task(name="become", bind=True, shared=False)
def become(self, signature):
    raise self.replace(app.signature(signature))


_TASKS = AppTasks(app)


def _tasks(actor):
    def run(claimed):
        with assigned(_actor, actor):
            return _TASKS.get(claimed.effect.bot_id).run(claimed)

    names = ("step", "atomic", "errback", "become", CHECK, END, "outbox.accumulate")
    return Handlers(
        (name, SimpleNamespace(flow=NO_FLOW, keep=DONE_TTL, run=run, transactional=name == "atomic", versions=(1,)))
        for name in names
    )


def _call(scene, task=step, kwargs=None, **options):
    return [build_call(task, scene.tenant, (), kwargs, {"task_id": "first", **options})]


def _stored(*args, **options):
    return lambda scene: scene.store.effects.enqueue(_call(scene, *args, **options))


def _revoke_link_and_run(scene, actor):
    """The combined command is then aborted, and the outcome is written with separate commands."""
    scene.harness.store.maintenance.remember_revoked([f"{scene.tenant}|#task|link"])
    _run(scene, actor)


def _ends_with(*expected, cards=0):
    def check(scene):
        rows = scene.raw("trigger_effects")
        if (found := sorted((row.get("outcome", row["state"]), row["retries"]) for row in rows)) != sorted(expected):
            yield f"the tasks ended as {found}"
        runs = Counter(scene.task_runs)
        ran = [row for row in rows if row.get("outcome") not in {"revoked", "cancelled"}]
        if runs.keys() != {(row["event_id"], retry) for row in ran for retry in range(row["retries"] + 1)}:
            yield f"the runs {runs} do not match the rows"
        if runs.total() > len(runs) + 1:
            yield f"one fault repeated more than one run: {runs}"
        if len(scene.raw("board_cards")) != cards:
            yield "a transaction's write was lost or repeated"

    return check


def _chord(scene, members=(step, atomic), kwargs=None):
    """Return the calls that store a chord."""
    header = [task.s(**kwargs or {}).set(task_id=f"member-{index}") for index, task in enumerate(members)]
    body = step.s().on_error(errback.s().set(task_id="errback"))
    canvas = Canvas(app, "", subscribes=False)
    with acting_for(scene.tenant), assigned(current_canvas, canvas):
        chord(header, body, app=app).apply_async(task_id="body")
    for one in canvas.chords.values():
        one.store()
    return canvas.calls


def _stored_chord(rounds, *args):
    def prepare(scene):
        scene.store.effects.enqueue(_chord(scene, *args))
        for _ in range(rounds):
            _run(scene, scene.actor("earlier"))

    return prepare


def _call_chord(scene, actor):
    enqueue_tasks(actor.faulty, actor.runtime, _chord(scene))
    _run(scene, actor)


def _whole_chord_or_nothing(scene):
    if scene.raw("chords") or scene.raw("trigger_effects"):
        yield from _runs("member-0", "member-1", "body", cards=1)(scene)


def _runs(*task_ids, cards=0, failed=()):
    def check(scene):
        runs = Counter(task_id for task_id, _retries in scene.task_runs)
        if runs.keys() != set(task_ids) or max(runs.values()) > 2:  # One fault repeats one claim's tasks.
            yield f"the runs were {runs}"
        rows = scene.raw("trigger_effects")
        unfinished = [row["event_id"] for row in rows if row.get("outcome") != "delivered"]
        if unfinished != list(failed):
            yield f"these tasks were not delivered: {unfinished}"
        if len(scene.raw("board_cards")) != cards:
            yield "a transaction's write was lost or repeated"

    return check


def _in_transaction(scene, actor):
    def body(transaction):
        enqueue_tasks(actor.faulty, actor.runtime, _call(scene), transaction)
        _write_card(actor, transaction)

    run_in_transaction(actor.store, actor.runtime, body)


def _both_or_neither(scene):
    return (_ends_with(DONE, cards=1) if scene.raw("board_cards") else _ends_with())(scene)


def _run(scene, actor):
    shared_claims(scene, actor)


def _run_after_a_conflict(scene, actor):
    """An outcome that has had a write conflict first locks the ordering keys of its calls."""
    write = OutcomeWriter.write
    with patch.object(OutcomeWriter, "write", lambda self, finished, **_: write(self, finished, had_conflict=True)):
        _run(scene, actor)


def _enqueue_and_run(scene, actor):
    enqueue_tasks(actor.faulty, actor.runtime, _call(scene))
    _run(scene, actor)


def _enqueue_large_and_run(scene, actor):
    enqueue_tasks(actor.faulty, actor.runtime, _call(scene, step, {"retries": 1, "page": "x" * 300_000}))
    actor.faulty.maintenance.check_chunks(10)
    _run_large(scene, actor)


def _run_large(_scene, actor):
    run_slice(actor.store, actor.runtime, str(StoredQueue("").large))


def _withdraw_revocation(scene, actor):
    """Neither write may touch a task that was not replaced, or whose revocation was not stored."""
    actor.faulty.maintenance.forget_revoked([f"{scene.tenant}|#task|second"])
    actor.store.effects.close_replaced(["first"])
    _run(scene, actor)


def _revoke(scene, actor):
    actor.faulty.maintenance.remember_revoked([f"{scene.tenant}|#task|first"])
    actor.faulty.maintenance.revoked_within(LONGEST_TRANSACTION, 10)
    actor.faulty.maintenance.unfinished_tenants()
    now = actor.store.effects.estimated_now()
    first = actor.store.effects.relatives(["first"])
    actor.faulty.maintenance.past_deadline(now, 10)
    actor.faulty.maintenance.forget_deadlines(scene.tenant, [task.effect_id for task in first], now)
    actor.faulty.maintenance.missed_undos(10)
    actor.faulty.maintenance.mark_undo_checked(scene.tenant, first)
    actor.store.effects.revoke(["first"])
    actor.faulty.maintenance.due_queues()
    _run(scene, actor)


def _by_operator(change):
    def act(scene, actor):
        request, write = said(operation="same"), getattr(actor.store.part(MongoAdministeredEffects), change)
        retry_transaction(
            actor.store, actor.runtime, lambda t: write(t.transaction, f"{scene.tenant}|#task|first", request)
        )
        _run(scene, actor)

    return act


def _in_bulk(change):
    def act(scene, actor):
        write = getattr(actor.store.part(MongoAdministeredEffects), change)
        ids = [f"{scene.tenant}|#task|first"]
        retry_transaction(actor.store, actor.runtime, lambda t: write(t.transaction, ids, said(operation="same")))
        _run(scene, actor)

    return act


def _note(scene, actor):
    def write(opened):
        actor.store.part(MongoAuditLog).note("effect:signalled", "first", said(operation="same"), opened.transaction)

    retry_transaction(actor.store, actor.runtime, write)
    _run(scene, actor)


def _noted_at_most_once(scene):
    if len(scene.raw("run_audit")) > 1:
        yield "one operation has several audit records"


def _terminate(scene, actor):
    """The worker that claimed the task never acts on the request."""
    scene.store.effects.claim_due(1, worker="lost", lease=actor.runtime.limits.effect_lease, default_queue="celery")
    _by_operator("terminate")(scene, actor)


def _cancel_claimed(scene, actor):
    """The worker that claimed the task has died."""
    scene.store.effects.claim_due(1, worker="lost", lease=actor.runtime.limits.effect_lease, default_queue="celery")
    _in_bulk("cancel_claimed")(scene, actor)


def _audited_with_the_change(scene, cancelled="cancelled"):
    (row,), audits = scene.raw("trigger_effects"), [one["code"] for one in scene.raw("run_audit")]
    if not len(audits) == sum("by" in entry for entry in row.get("history", ())) <= 1:
        yield f"the audit {audits} does not match {row}"
    endings = {"effect:cancelled": (cancelled, 0), "effect:terminated": ("revoked", 0)}
    yield from _ends_with(endings.get("".join(audits), DONE))(scene)


def _stored_in_order(scene):
    _stored(become, {"signature": step.s(retries=1)}, ordering_key="order")(scene)
    _stored(task_id="next", ordering_key="order")(scene)
    scene.store.effects.unblock()


def _replacement_precedes_next(scene):
    if (order := [task_id for task_id, _runs in groupby(run[0] for run in scene.task_runs)]) != ["first", "next"]:
        yield f"the calls of one key ran as {order}"
    yield from _ends_with(("delivered", 1), DONE)(scene)


def _play(name, prepare, check, act=_run, **more):
    claims = CLAIM if act is _run else ""
    fixed = {"rules": lambda _: (), "tasks": _tasks, "promises": ("T02", "T04"), "claims": claims}
    return Play(name=name, prepare=prepare, act=act, check=check, **fixed, **more)


DONE = ("delivered", 0)
_FAILS = ([step], {"fails": True})
_REPEATED = {"sent_again": True, "must_be_sent": True}
OF_TASKS = (
    _play("task call", lambda _: None, _ends_with(DONE), _enqueue_and_run, **_REPEATED),
    _play("task call in a transaction", lambda _: None, _both_or_neither, _in_transaction),
    _play(
        "large task call",
        lambda _: None,
        _ends_with(("delivered", 1)),
        _enqueue_large_and_run,
        recover=_run_large,
        **_REPEATED,
    ),
    _play("withdrawn revocation", _stored(chain=[step.s()]), _ends_with(DONE, DONE), _withdraw_revocation),
    _play("task retry", _stored(step, {"retries": 2}), _ends_with(("delivered", 2))),
    _play("task chain and link", _stored(chain=[step.s(), step.s()], link=step.s()), _ends_with(*[DONE] * 4)),
    _play(
        "revoked task link",
        _stored(link=step.s().set(task_id="link")),
        _ends_with(DONE, ("revoked", 0)),
        _revoke_link_and_run,
    ),
    _play("task error link", _stored(step, {"fails": True}, link_error=errback.s()), _ends_with(DONE, ("failed", 0))),
    _play("transactional task", _stored(atomic, chain=[step.s()]), _ends_with(DONE, DONE, cards=1)),
    _play("transactional task retry", _stored(atomic, {"retries": 1}), _ends_with(("delivered", 1), cards=1)),
    _play("task revocation", _stored(countdown=600), _ends_with(("revoked", 0)), _revoke, **_REPEATED),
    _play("chord call", lambda _: None, _whole_chord_or_nothing, _call_chord),
    _play("chord members", _stored_chord(0), _runs("member-0", "member-1", "body", cards=1)),
    _play("chord check", _stored_chord(1), _runs("body", cards=1)),
    _play("chord end", _stored_chord(2), _runs("body", cards=1)),
    _play("failed chord member", _stored_chord(0, *_FAILS), _runs("member-0", "errback", failed=["member-0"])),
    _play("failed chord end", _stored_chord(2, *_FAILS), _runs("errback", failed=["member-0"])),
    _play(
        "replace",
        _stored(become, {"signature": step.s().set(task_id="a") | step.s()}, chain=[step.s().set(task_id="next")]),
        _runs("a", "first", "next"),
    ),
    _play(
        "ordered link after a conflict",
        _stored(link=step.s().set(ordering_key="order")),
        _ends_with(DONE, DONE),
        _run_after_a_conflict,
        recover=lambda _scene, actor: actor.store.effects.unblock(),
    ),
    _play("ordered replace", _stored_in_order, _replacement_precedes_next),
    *(
        _play(f"task {one}", _stored(countdown=600), _audited_with_the_change, _in_bulk(one))
        for one in ("cancel_many", "run_many_now")
    ),
    _play("audited signal", _stored(), _noted_at_most_once, _note),
    _play("task terminate", _stored(), _audited_with_the_change, _terminate),
    _play("task cancel_claimed", _stored(), partial(_audited_with_the_change, cancelled="revoked"), _cancel_claimed),
)
