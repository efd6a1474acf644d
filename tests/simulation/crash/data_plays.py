"""Crash scenarios for moving tasks, erasing tasks and tenants, and retention."""

import json
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import patch

from outbox_core.common.limits import SHORTEST_RETENTION
from outbox_core.engine.model.outcomes import Delivered
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.run.pruning import Pass
from outbox_core.engine.run.slice import run_slice
from outbox_core.engine.workflows.ending import FORGET_RESULTS
from outbox_core.engine.workflows.places import Place
from outbox_core.operations.erasing.postgres import reach_postgres
from outbox_core.operations.erasing.tasks import TaskEraser
from outbox_core.operations.erasing.tenant import TenantErasure
from outbox_core.operations.retention.events import prune_events
from outbox_core.operations.retention.store.pruning import MongoRetention
from outbox_core.operations.tasks.again import Repeater
from outbox_core.operations.tasks.data import DataChanger, Retention
from outbox_core.operations.tasks.store.moving import MongoTenantTasks
from outbox_core.subscriptions.drain import drain_tenant
from tests.harness.examples import said
from tests.simulation.crash.plays import Play, appended, rules
from tests.simulation.crash.task_plays import DONE, _call, _chord, _ends_with, _stored, _tasks, step

EFFECTS = "trigger_effects"
MARKER = "erased-marker"
HOUR = timedelta(hours=1)
REQUEST = said(operation="same")


def _task(scene, task_id):
    return scene.harness.row(f"{scene.tenant}|#task|{task_id}")


def _audited_once(scene, code):
    codes = [record["code"] for record in scene.raw("run_audit")]
    if codes != [code]:
        yield f"the audit records are {codes}"


# Moving


def _move(scene, actor):
    DataChanger(actor.faulty, actor.runtime, REQUEST, "moved").change([StoredEffect(_task(scene, "first"))])


def _run_moved(_scene, actor):
    run_slice(actor.store, actor.runtime, "moved")


def _ran_once(scene):
    yield from _ends_with(DONE)(scene)
    if _task(scene, "first").get("queue") == "moved":
        yield from _audited_once(scene, "tasks:moved")


def _ran_in_the_new_queue(scene):
    yield from _ran_once(scene)
    if _task(scene, "first").get("queue") != "moved":
        yield "the task was not moved"


# Running again


def _succeeded_tasks(scene):
    for task_id in ("first", "second"):
        scene.store.effects.enqueue(_call(scene, task_id=task_id))
    scene.actor("earlier").to_rest()


def _run_again(scene, actor):
    """Like the command, also select the copies that have succeeded."""
    repeater = Repeater(actor.faulty, actor.runtime, REQUEST)
    repeater.select([[StoredEffect(row) for row in scene.raw(EFFECTS) if row["state"] == "done"]])
    for rows in repeater.pages(1):
        repeater.change(rows)


def _each_has_one_copy(scene):
    copied = sorted(row["copy_of"]["task_id"] for row in scene.raw(EFFECTS) if "copy_of" in row)
    records = len(scene.raw("run_audit"))
    if copied != ["first", "second"] or records != len(copied):
        yield f"the copies are of {copied}, with {records} audit records"


# Erasing


def outbox_of(actor):
    """Return what an erasure uses of an outbox without PostgreSQL."""
    return SimpleNamespace(
        settings=SimpleNamespace(uses_mongo=True, postgres_url="", postgres_location=""),
        store=actor.faulty,
        tenant=actor.faulty.tenant,
        runtime=actor.runtime,
        relay_backlog=lambda: None,
        flush_meters=lambda: None,
        _receipts=None,
    )


def _ended_tasks(scene):
    """Run a chord and a failing task that have the marker, and a task that does not."""
    enqueue = scene.store.effects.enqueue
    enqueue(_chord(scene, [step, step], {"text": MARKER}))
    enqueue(_call(scene, step, {"text": MARKER, "fails": True}, task_id="failed"))
    enqueue(_call(scene, step, {"text": "kept"}, task_id="unrelated"))
    scene.actor("earlier").to_rest()


def _erase_tasks(scene, actor):
    """Like the command, select only the tasks that have not been erased."""
    changer = DataChanger(actor.faulty, actor.runtime, REQUEST, None)
    for page in (["failed"], ["member-0", "member-1"]):
        rows = [_task(scene, task_id) for task_id in page]
        changer.change([StoredEffect(row) for row in rows if not row.get("erased")])
    actor.faulty.tenant(scene.tenant).part(MongoTenantTasks).erase_output(
        [StoredEffect(_task(scene, "failed"))]
    )  # As if by id.


def _results_are_forgotten(scene):
    forgotten = {task_id for task_id, what in scene.task_runs if what == FORGET_RESULTS}
    if missing := {"failed", "member-0", "member-1"} - forgotten:
        yield f"no worker has forgotten the results of {sorted(missing)}"


def tasks_that_forget(actor):
    """The erasing process has no app, so a worker gets the ids."""

    def run(claimed):
        _backend, *task_ids = json.loads(claimed.call.message)["args"]
        actor.scene.task_runs.extend((task_id, FORGET_RESULTS) for task_id in task_ids)
        return Delivered()

    handlers = _tasks(actor)
    handlers[FORGET_RESULTS] = SimpleNamespace(**{**vars(handlers["step"]), "run": run})
    return handlers


def _only_the_marker_is_gone(scene):
    if MARKER in repr(scene.raw(EFFECTS)) or scene.raw("chords"):
        yield "erased data remains"
    if "kept" not in _task(scene, "unrelated")["message"]:
        yield "another task was erased"
    if _task(scene, "failed").get("outcome") != "discarded":
        yield "an erased task can be retried"
    yield from _results_are_forgotten(scene)
    yield from _audited_once(scene, "tasks:erased")


def _caller_of_a_chord(scene):
    """`failed` has called the chord, and only the chord leads to its members."""
    _ended_tasks(scene)
    for task_id in ("member-0", "member-1"):
        scene.harness.change(EFFECTS, _task(scene, task_id)["_id"], place=None)
    (head,) = [chord for chord in scene.raw("chords") if "shape" in chord]
    scene.harness.change("chords", head["_id"], **Place("failed", "failed", later=head["related"]).fields())


def _erase_with_calls(scene, actor):
    """Like a search, select the task only until it is erased."""
    postgres = reach_postgres(outbox_of(actor))
    eraser = TaskEraser(actor.faulty, actor.runtime, REQUEST, postgres, with_calls=True, dry_run=False)
    with patch("outbox_core.operations.erasing.tasks.TASKS_PER_WRITE", 1):
        eraser.change([StoredEffect(row) for row in [_task(scene, "failed")] if not row.get("erased")])


def _tasks_and_events(scene):
    appended(scene, "e1", "e2")
    _ended_tasks(scene)


def _erase_tenant(scene, actor):
    erasure = TenantErasure(outbox_of(actor), scene.tenant)
    erasure.counts()
    report_progress = actor.faulty.foreign("erasure.page", lambda: None)  # Adds a crash point after each page.
    for _ in erasure.erase(REQUEST):
        report_progress()


def _only_the_audit_record_remains(scene):
    for name in (EFFECTS, "chords", "board_events", "event_sequences", "drain_journal"):
        if any(document.get("bot_id") != FORGET_RESULTS for document in scene.raw(name)):
            yield f"documents remain in {name}"
    if any(cursor["seq"] for cursor in scene.raw("trigger_cursors")):
        yield "the cursor would skip new events"
    yield from _results_are_forgotten(scene)
    yield from _audited_once(scene, "tenant:erased")


# Retention


def _old_tasks(scene):
    """Only `needed` has a failed successor, and only `old-failure` has failed long ago."""
    enqueue = scene.store.effects.enqueue
    enqueue(_call(scene, task_id="expired"))
    enqueue(_call(scene, step, {"text": MARKER}, task_id="keeps-id"))
    enqueue(_call(scene, task_id="needed", chain=[step.s(fails=True).set(task_id="new-failure")]))
    enqueue(_call(scene, step, {"fails": True}, task_id="old-failure"))
    scene.actor("earlier").to_rest()
    long_ago = scene.harness.now() - 3 * HOUR
    ended = {"done_at": long_ago, "review_at": long_ago + HOUR}
    changes = {
        "expired": ended,
        "keeps-id": {**ended, "keeps_id": True},
        "needed": ended,
        "old-failure": {"updated_at": long_ago},
    }
    for task_id, fields in changes.items():
        scene.harness.change(EFFECTS, _task(scene, task_id)["_id"], **fields)
    chord = {"_id": f"{scene.tenant}|tagged|#", "tenant_id": scene.tenant, "chord_id": "tagged", "succeeded": True}
    times = {"review_at": long_ago, "expires_at": scene.harness.now() + 100 * HOUR}
    scene.harness.store.database["chords"].insert_one({**chord, **times, "body": MARKER, "related": ["expired"]})


def _end_retention(_scene, actor):
    runtime = replace(actor.runtime, tasks={"step": SimpleNamespace(keep=HOUR)})
    Retention(actor.faulty, runtime, keep_failed=HOUR).step()


def _only_needed_tasks_are_kept(scene):
    kept = {row["event_id"]: row for row in scene.raw(EFFECTS) if "expires_at" not in row}
    states = {task_id: row["state"] for task_id, row in kept.items()}
    if states != {"keeps-id": "done", "needed": "done", "new-failure": "failed", "old-failure": "done"}:
        yield f"the tasks that do not expire are {states}"
    elif kept["needed"]["review_at"] <= scene.harness.now():
        yield "the next review was not postponed"
    if MARKER in repr(kept):
        yield "a task that keeps its id has kept its data"
    if MARKER in repr(scene.raw("chords")):
        yield "a chord has kept its tags after its tasks"
    yield from _audited_once(scene, "dead-letter:discarded")


def _erased_by_0_7(scene):
    """That release leaves the progress of a task that it erases."""
    _succeeded_tasks(scene)
    scene.harness.change(EFFECTS, _task(scene, "first")["_id"], progress=f'"{MARKER}"', erased=True)
    scene.harness.change(EFFECTS, _task(scene, "second")["_id"], progress="1")


def _review_hourly(scene, actor):
    scene.harness.advance(SHORTEST_RETENTION)
    Retention(actor.faulty, actor.runtime, keep_failed=None).review_wide_groups()


def _only_erased_progress_is_gone(scene):
    progress = [_task(scene, task_id).get("progress") for task_id in ("first", "second")]
    if progress != [None, "1"]:
        yield f"the tasks have the progress {progress}"


def _old_events(scene):
    appended(scene, "e1", "e2", "e3", "young")
    drain_tenant(scene.store, scene.harness.runtime())
    for event_id in ("e1", "e2", "e3"):
        scene.harness.change("board_events", f"{scene.tenant}|{event_id}", recorded_at=scene.harness.now() - 3 * HOUR)


def _prune_events(_scene, actor):
    prune_events(actor.faulty.part(MongoRetention), actor.runtime, Pass("events"), HOUR)


def _only_the_young_event_remains(scene):
    event_ids = [event["event_id"] for event in scene.raw("board_events")]
    if event_ids != ["young"]:
        yield f"the events are {event_ids}"


def _play(name, promise, prepare, act, check, *, repeated=True, **more):
    fixed = {"rules": rules(), "tasks": tasks_that_forget, "sent_again": repeated, "must_be_sent": repeated}
    return Play(name=name, promises=(promise,), prepare=prepare, act=act, check=check, **fixed, **more)


OF_DATA = (
    _play("move tasks", "T26", _stored(), _move, _ran_in_the_new_queue, recover=_run_moved),
    _play("move tasks beside a worker", "T26", _stored(), _move, _ran_once, repeated=False, recover=_run_moved),
    _play("run tasks again", "E65", _succeeded_tasks, _run_again, _each_has_one_copy),
    _play("erase a task with its calls", "T25", _caller_of_a_chord, _erase_with_calls, _only_the_marker_is_gone),
    _play("erase tasks", "T25", _ended_tasks, _erase_tasks, _only_the_marker_is_gone),
    _play(
        "erase a tenant", "T25", _tasks_and_events, _erase_tenant, _only_the_audit_record_remains, deletes_events=True
    ),
    _play("retention of tasks", "T25", _old_tasks, _end_retention, _only_needed_tasks_are_kept),
    _play("erased progress", "T25", _erased_by_0_7, _review_hourly, _only_erased_progress_is_gone),
    _play(
        "retention of events",
        "O15",
        _old_events,
        _prune_events,
        _only_the_young_event_remains,
        deletes_events=True,
        limits={"prune_batch": 2},
    ),
)
