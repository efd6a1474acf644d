"""The crash scenario for cancelling a match that a worker has claimed."""

from dataclasses import replace
from types import SimpleNamespace

from outbox_core.engine.model.stored import StoredEffect
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from tests.oracle.evidence import Rest
from tests.simulation.crash.data_plays import EFFECTS, REQUEST
from tests.simulation.crash.plays import THING, Play, appended, drained, rules, subscribe
from tests.simulation.crash.task_plays import _tasks


def _waiting_match(scene):
    subscribe(scene)
    appended(scene, "e1")
    drained(scene)


def _match(scene):
    (launch,) = [StoredEffect(row) for row in scene.raw(EFFECTS) if row["kind"] == "launch"]
    # Without a result, the cancellation stores no task of its own.
    return launch.with_subscribed({launch.name}).with_message('{"ignore_result": true}')


def _cancel(scene, actor):
    """A worker claims the match after the command has listed it."""
    listed = _match(scene)
    scene.store.effects.claim_due(1, worker="lost", lease=actor.runtime.limits.effect_lease, default_queue="celery")
    store = SimpleNamespace(workers=scene.harness.store.workers)
    TaskChanger(store, actor.runtime, TaskAction.CANCEL, REQUEST).change_unfinished(actor.store, [listed])


def _cancelled_once(scene):
    outcomes = [row.get("outcome") for row in scene.raw(EFFECTS)]
    records = [record["code"] for record in scene.raw("run_audit")]
    if outcomes != ["cancelled"] or records != ["effect:cancelled"]:
        yield f"the outcomes are {outcomes}, with the audit records {records}"


OF_MATCHES = (
    Play(
        name="cancel a claimed match",
        promises=("E64",),
        prepare=_waiting_match,
        act=_cancel,
        check=_cancelled_once,
        rules=rules(replace(THING, rests=frozenset({Rest("done", "cancelled")}))),
        tasks=_tasks,
        sent_again=True,
        must_be_sent=True,
    ),
)
