"""Crash scenarios for the pages of long workflows, with pages of two steps."""

from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import patch

from outbox_core.common.limits import SHORTEST_RETENTION
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.workflows.pages import is_page
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from outbox_core.operations.tasks.data import DataChanger, Retention
from tests.simulation.crash.plays import CLAIM, shared_claims
from tests.simulation.crash.step_plays import (
    _actor,
    _finishes,
    _lapse,
    _note,
    _noted,
    _pass_time,
    _play,
    _row,
    _run,
    _run_step,
    _steps,
    _stored,
    _then,
    _unblock,
    app,
)
from tests.workflows.small_pages import pages_of_two_steps

HOUR = timedelta(hours=1)
REQUEST = OperatorRequest(by="operator", why="a test", operation="same")


@contextmanager
def _small_uncached_pages():
    """The actors stand for separate processes, so none may find a page that another has read."""
    with pages_of_two_steps(), patch("outbox_core.engine.workflows.store.pages.CACHED_BYTES", 0):
        yield


# The tasks

_task = app.task(bind=True, shared=False)


def _run_steps(task, names):
    for name in names:
        _run_step(task, name)
        _require_sound_pages(_actor.get().scene)


@_task
def sleeps_between_pages(self):
    _run_steps(self, "abcde")
    self.step.sleep("nap", timedelta(days=1))
    _run_steps(self, "fgh")


@_task
def fails_after_pages(self):
    _run_steps(self, "abcdefg")
    if _actor.get().name == "earlier":
        raise OSError("declined")


@_task
def undoes_an_early_step(self):
    _run_steps(self, "a")
    self.step.add_undo("room", takes_the_result.s())
    self.step.run("room", str, "number 7")
    _run_steps(self, "bcde")
    raise OSError("declined")


@_task
def takes_the_result(_self, result):
    _note("undone", result)


@_task
def loops_over_changed_items(self):
    is_resumed = "nap" in _steps(_actor.get().scene)
    for item in (1, 2, 9 if is_resumed else 3, 4, 5):
        self.step.run("send", int, item)
    self.step.sleep("nap", timedelta(days=1))


# What the actors do


def _run_paged(scene, actor):
    shared_claims(scene, actor, queue=str(StoredQueue("", is_paged=True)))


def _recover(scene, actor):
    _run_paged(scene, actor)
    _pass_time(scene)
    _unblock(scene, actor)


def _retry_from_c(scene, actor):
    """The steps `b` and `c` share a page, and `d` and `e` have the next one."""
    rows = [StoredEffect(row) for row in [_row(scene)] if row["state"] == "failed"]
    TaskChanger(actor.faulty, actor.runtime, TaskAction.RETRY, replace(REQUEST, from_step="c")).change(rows)


def _erase(scene, actor):
    """Like the command, select the task only until it is erased."""
    rows = [StoredEffect(row) for row in [_row(scene)] if not row.get("erased")]
    DataChanger(actor.faulty, actor.runtime, REQUEST, None).change(rows)


def _age(scene, _actor):
    long_ago = scene.harness.now() - 3 * HOUR
    scene.harness.change("trigger_effects", _row(scene)["_id"], done_at=long_ago, review_at=long_ago + HOUR)


def _end_retention(scene, actor):
    """The scenes on MongoDB share the hourly tick, so it is taken first. Otherwise their calls would differ."""
    scene.harness.store.maintenance.tick_due("undone", SHORTEST_RETENTION / 2)
    runtime = replace(actor.runtime, tasks={sleeps_between_pages.name: SimpleNamespace(keep=HOUR)})
    Retention(actor.faulty, runtime, keep_failed=None).step()


def _with_pages(prepare):
    def checked(scene):
        prepare(scene)
        assert _listed_pages(_row(scene))

    return checked


# What must hold


def _listed_pages(row):
    return {page_id for step in row.get("steps", {}).values() for page_id, _first, _last in step.get("pages", ())}


def _stored_pages(scene):
    return {chunk["_id"] for chunk in scene.raw("chunks") if is_page(chunk["_id"])}


def _require_sound_pages(scene):
    row = _row(scene)
    if not _listed_pages(row) <= _stored_pages(scene) <= set(row.get("chunks", ())):
        scene.task_runs.append(("broken", "a page is missing, or an erasure would not find it"))
    if _listed_pages(row) and row["state"] != "done" and not StoredQueue.parse(row.get("queue") or "").is_paged:
        scene.task_runs.append(("broken", "release 0.7.0 could claim a task that has pages"))


def _require_last_step(scene, _actor):
    if max(map(int, _row(scene)["steps"])) != len(_steps(scene)) - 1:
        scene.task_runs.append(("broken", "the last step is not in the document"))


def _finishes_with_pages(names):
    def check(scene):
        _require_sound_pages(scene)
        yield from _finishes(*names)(scene)
        if not _stored_pages(scene) or sorted(_steps(scene)) != [*"abcdefgh", "nap"]:
            yield f"the task has no page, or only the steps {sorted(_steps(scene))}"

    return check


def _undo_has_the_result(scene):
    yield from _noted(scene, "broken")
    if set(_noted(scene, "undone")) != {"number 7"} or not _listed_pages(_row(scene)):
        yield f"the task has no page, or its undo got {_noted(scene, 'undone')}"


def _change_is_found(scene):
    if "step-arguments-changed" not in _row(scene).get("last_error", ""):
        yield f"the task is {_row(scene)['state']}, and has not reported the other item"


def _no_page_remains(scene):
    if pages := _stored_pages(scene):
        yield f"the pages {pages} remain"


def _page_play(name, prepare, check, act=_run, **more):
    return _play(name, prepare, check, act, **{"recover": _recover, "context": _small_uncached_pages, **more})


_SENT = {"sent_again": True, "must_be_sent": True}
_REMOVED = {**_SENT, "promise": "T25"}
_RESUMED = _with_pages(_stored(sleeps_between_pages, _run, _lapse))
_FAILED = _with_pages(_stored(fails_after_pages, _run))
_OLD = _with_pages(_stored(sleeps_between_pages, _run, _lapse, _run_paged, _age))
_CHANGED = _with_pages(_stored(loops_over_changed_items, _run, _lapse))
OF_PAGES = (
    _page_play(
        "first page",
        _stored(sleeps_between_pages),
        _finishes_with_pages("abcdefgh"),
        recover=_then(_require_last_step, _recover),
    ),
    _page_play("page of a resumed task", _RESUMED, _finishes_with_pages("fgh"), _run_paged, claims=CLAIM),
    _page_play("changed arguments in a page", _CHANGED, _change_is_found, _run_paged),
    _page_play("undo beside a page", _stored(undoes_an_early_step), _undo_has_the_result),
    _page_play("retry from a step in a page", _FAILED, _finishes(*"cdefg"), _retry_from_c, **_SENT),
    _page_play("erasing pages", _FAILED, _no_page_remains, _erase, **_REMOVED),
    _page_play("retention of pages", _OLD, _no_page_remains, _end_retention, recover=_run_paged, **_REMOVED),
)
