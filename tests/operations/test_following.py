"""A change applies to the work that it has counted, even if that has moved on or is running."""

from datetime import datetime, timedelta, timezone

import pytest
from celery import chord

from outbox_core.errors import ContentionError
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from tests.operations.moving_work import TAGS, MovingWork
from tests.operations.rows import OPERATOR

BY_NAME = {"name": "shop.first"}
SECOND = timedelta(seconds=1)


@pytest.fixture
def work(app, kit):
    return MovingWork(app, kit)


def counted(work, action, **terms):
    """Count now, and return the function that makes the change."""
    terms |= {name: work.outbox.store.maintenance.now() - terms[name] for name in terms.keys() & {"since", "until"}}
    query = work.outbox.find_tasks(*terms.pop("ids", ()), **terms)
    as_of = query.change(action, **OPERATOR, dry_run=True).until
    return lambda **options: query.change(action, **OPERATOR, as_of=as_of, **options)


@pytest.mark.long_variants
@pytest.mark.parametrize("way", ["replace", "chain", "chord"])
@pytest.mark.parametrize("action", [*sorted(TaskAction, key="cancel".__ne__), "accept", "signal"])
def test_every_action_reaches_the_counted_work_or_says_that_it_has_not(work, action, way):
    work.second.apply_async(tags=TAGS)
    work.rest()
    work.is_broken = action == "retry"
    work.start(way)
    terms = {"end-wait": {"step": "month"}, "run": {"state": "suspended"}, "erase": {"name": "shop.second"}}
    query = work.outbox.find_tasks(
        tags=TAGS, **terms.get(action, {}), **{"state": "succeeded"} if action == "erase" else {}
    )

    def change(**options):
        if action == "signal":
            return query.signal("go", **OPERATOR, **options)
        own = {"accept": {"accept_changes": True}, "move": {"to": "other"}}.get(action, {})
        return query.change("run" if action == "accept" else action, **OPERATOR, **own, **options)

    count = change(dry_run=True)
    assert count.settled
    work.is_broken = False
    work.kit.advance("1s")
    work.outbox.find_tasks(state="failed").change("retry", **OPERATOR)
    work.move_on()
    later = work.first.apply_async(kwargs={"seconds": 30}, tags={} if action == "terminate" else TAGS)
    report = change(as_of=count.until)

    assert not work.outbox.task(later.id).explanation.asked
    if action in {"cancel", "terminate"}:
        assert (report.settled, work.rest()) == (1, ["charge after 30", *["refund"] * (way == "replace")])
    elif action in {"again", "erase"} or (way == "replace" and action in {"move", "accept", "signal"}):
        assert report.settled == count.settled
    else:
        assert (report.settled, bool(report.failed or report.shortfall(count.settled))) == (0, True)


@pytest.mark.long_variants
@pytest.mark.parametrize(("action", "terms"), [("terminate", BY_NAME), ("cancel", {"tags": TAGS}), ("cancel", BY_NAME)])
@pytest.mark.parametrize(
    "way",
    [
        *("long chain", "link", "group in a chain", "chord", "chord in a chain", "chord of chords"),
        *("replace twice", "replace by another task", "replace by a chain", "failure"),
    ],
)
def test_a_stop_follows_the_counted_work(work, action, terms, way):
    work.start(way)
    change = counted(work, action, **terms)
    work.move_on()
    report = change()
    assert (bool(report.settled), report.failed, set(work.rest())) == (
        True,
        0,
        {"refund"} if way in {"replace twice", "replace by another task", "failure"} else set(),
    )
    assert not list(work.outbox.find_tasks(state="waiting,scheduled,suspended"))


@pytest.mark.long
@pytest.mark.parametrize(("state", "rest"), [("suspended", []), ("scheduled", ["ship"])])
def test_a_state_is_that_at_the_count(work, state, rest):
    (work.first.si() | work.second.si().set(countdown=20)).delay()
    work.start()
    change = counted(work, "cancel", **BY_NAME, state=state)
    work.move_on()
    change()
    assert work.rest() == rest


@pytest.mark.long
@pytest.mark.parametrize("way", ["replace", "replace by another task", "chain"])
@pytest.mark.parametrize("was_running", [True, False])
def test_terminating_running_tasks_follows_only_those_that_were_running(work, way, was_running):
    changes = []

    def count():
        work.in_step = lambda: None
        work.kit.advance("1s")
        changes.append(counted(work, "terminate", **BY_NAME, state="running"))
        work.kit.advance("1s")

    work.start(way)
    if was_running:
        work.in_step = count
    else:
        count()
    work.move_on()
    assert changes[0]().settled == was_running
    assert (set(work.rest()) <= {"refund"}) is was_running


@pytest.mark.long
def test_a_scheduled_task_and_one_given_by_id_are_followed(work):
    (work.first.si(seconds=0).set(countdown=5) | work.second.si()).delay()
    (work.first.si().set(task_id="named") | work.second.si()).delay()
    work.start()
    changes = [counted(work, "cancel", state="scheduled"), counted(work, "cancel", ids=["named"])]
    work.move_on()
    assert ([change().settled for change in changes], work.rest()) == ([1, 1], [])


@pytest.mark.long
def test_work_that_was_not_counted_continues(app, work):
    @app.task(name="shop.order", bind=True)
    def order(task):
        task.step.call("pay", work.first.si())
        task.step.call("ship", work.second.si())

    @app.task(name="shop.enter", bind=True)
    def enter(task):
        task.step.sleep("queue", 15)
        raise task.replace(work.first.si(seconds=30))

    work.start("chain")
    work.move_on()
    order.delay()
    enter.delay()
    work.start()
    change = counted(work, "terminate", **BY_NAME)
    work.kit.run_for("8s")
    work.start("chain")
    work.kit.run_for("8s")
    work.done.clear()
    assert change().settled == 0
    assert work.rest() == ["charge after 10", "charge after 30", *["ship"] * 5]


@pytest.mark.long
def test_the_body_of_a_chord_is_revoked_before_it_is_stored(work):
    chord([work.first.si(), work.second.si()], work.first.si(seconds=1)).delay()
    work.start()
    change = counted(work, "cancel", **BY_NAME)
    work.move_on()
    change()
    assert work.rest() == ["ship"]


@pytest.mark.long
@pytest.mark.parametrize("way", ["chain", "replace by a chain", "failure"])
def test_work_that_moves_on_between_the_read_and_the_write_is_stopped(work, monkeypatch, way):
    work.start(way)
    original = TaskChanger.change

    def late(changer, rows):
        if rows:
            monkeypatch.undo()
            work.move_on()
        return original(changer, rows)

    monkeypatch.setattr(TaskChanger, "change", late)
    work.outbox.find_tasks(**BY_NAME).change("cancel", **OPERATOR)
    assert work.rest() == ["refund"] * (way == "failure")


@pytest.mark.long_variants
@pytest.mark.parametrize(("options", "rest"), [([], ["refund"]), (["--without-undo"], [])])
def test_a_cancellation_stops_a_running_workflow_after_its_step(work, cli, options, rest):
    answers = []
    work.in_step = lambda: answers.append(cli("tasks", "cancel", "one", "--why", "left", "--json", *options))
    work.canvas("replace").apply_async(task_id="one")
    assert work.rest() == ["charge after 10", *rest]
    (answer,) = answers
    detail = work.outbox.task("one")
    assert (answer["changed"], answer["warnings"], detail.task.state) == (1, [], "cancelled")
    (asked,) = detail.explanation.asked
    assert (asked.what, asked.why) == ("cancelled without undo" if options else "cancelled", "left")


@pytest.mark.long
def test_a_cancellation_says_that_a_task_without_steps_runs_to_its_end(app, work, cli):
    @app.task(name="shop.export")
    def export():
        work.done.append(cli("tasks", "cancel", "--name", "shop.export", "--why", "left", "--yes"))

    (export.si() | work.second.si()).delay()
    (output,) = work.rest()
    assert "0 tasks cancelled; 1 running and asked to stop" in output
    assert output.count("without steps run to their end") == 1


def test_chains_and_chords_are_followed_on_mongodb(mongo_harness, app, echo):
    later = app.task(name="later")(lambda *_: None).si
    (echo.si() | later().set(countdown=600)).delay()
    chord([echo.si(), echo.si()], later().set(countdown=600)).delay()
    (echo.si() | chord([later().set(countdown=600)], later())).delay()
    mongo_harness.advance(timedelta(minutes=1))
    as_of = mongo_harness.now() - timedelta(seconds=30)
    while app.outbox.run_slice("default").claimed:
        pass
    assert app.outbox.find_tasks(name="echo").change("terminate", **OPERATOR, as_of=as_of).settled == 3
    assert not list(app.outbox.find_tasks(state="scheduled"))


def test_a_task_that_keeps_changing_does_not_delay_the_cancellation_of_the_others(work, monkeypatch):
    ids = [work.second.apply_async(tags=TAGS, countdown=60).id for _ in range(8)]
    stop = TaskChanger._stop

    def conflict_with_a_worker(self, tenant, rows, *args, **options):
        if len(rows) > 1 and any(row.task_id == ids[3] for row in rows):
            raise ContentionError("a worker has written")
        return stop(self, tenant, rows, *args, **options)

    monkeypatch.setattr(TaskChanger, "_stop", conflict_with_a_worker)
    assert counted(work, "cancel", tags=TAGS)().settled == len(ids)


def test_a_cancellation_by_tag_says_that_later_calls_continue(work):
    work.second.apply_async(tags=TAGS, countdown=60)
    cancel = counted(work, "cancel", tags=TAGS)
    work.kit.advance("1s")
    work.second.apply_async(tags=TAGS, countdown=60)
    report = cancel()
    assert (report.settled, ["called later continue (1)" in one for one in report.warnings]) == (1, [True])


@pytest.mark.parametrize("terms", [{"step": "payment"}, {"state": "suspended"}, {"since": SECOND}], ids=min)
def test_a_cancellation_leaves_a_call_that_has_come_to_match_since_the_count(app, work, terms):
    @app.task(name="shop.order", bind=True)
    def order(self):
        self.step.wait_for("payment")

    result = order.apply_async(countdown=60)
    work.kit.advance("10s")
    cancel = counted(work, "cancel", **terms)
    work.kit.run_for("2m")
    assert (cancel().settled, str(work.outbox.task(result.id).task.state)) == (0, "suspended")


@pytest.mark.long_variants
@pytest.mark.parametrize(
    "terms", [{"step": "month"}, {"state": "suspended"}, {"search": "shop.second"}, {"until": SECOND / 2}], ids=min
)
def test_a_cancellation_stops_a_counted_call_that_no_longer_matches(app, work, terms):
    @app.task(name="shop.wait", bind=True)
    def wait(self, _then):
        self.step.sleep("month", 10)
        raise self.replace(work.first.si(seconds=0).set(countdown=60))

    wait.delay("shop.second")
    work.kit.run_for("1s")
    cancel = counted(work, "cancel", **terms)
    work.move_on()
    assert (cancel().settled, work.rest()) == (1, [])


@pytest.mark.parametrize("calls", [0, 2, 3])
def test_another_query_with_the_same_filter_and_time_stops_the_counted_calls(work, monkeypatch, calls):
    monkeypatch.setattr("outbox_core.operations.tasks.counted._IDS_IN_VALUE", 2)
    for _ in range(calls):
        work.first.apply_async(kwargs={"seconds": 60}, countdown=5)
    other = work.second.apply_async(countdown=600)
    count = work.outbox.find_tasks(**BY_NAME, state="scheduled").change("cancel", **OPERATOR, dry_run=True)
    as_of = datetime.fromisoformat(count.until.astimezone(timezone(timedelta(hours=2))).isoformat())
    work.move_on()
    assert work.outbox.find_tasks(name="shop.third").change("cancel", **OPERATOR, as_of=as_of).settled == 0
    report = work.outbox.find_tasks(**BY_NAME, state="scheduled").change("cancel", **OPERATOR, as_of=as_of)
    assert (count.settled, report.settled, work.outbox.task(other.id).task.state) == (calls, calls, "scheduled")


def test_a_termination_and_a_repeated_count_use_the_count_of_a_cancellation(work):
    work.first.apply_async(kwargs={"seconds": 60}, countdown=5)
    query = work.outbox.find_tasks(state="scheduled")
    as_of = query.change("cancel", **OPERATOR, dry_run=True).until
    work.move_on()
    reports = [query.change("terminate", **OPERATOR, as_of=as_of, dry_run=dry_run) for dry_run in (True, False)]
    assert ([report.settled for report in reports], work.rest()) == ([1, 1], [])


def test_a_later_call_with_the_id_of_a_counted_one_is_left_alone(work):
    work.first.apply_async(task_id="job")
    cancel = counted(work, "cancel", **BY_NAME)
    work.move_on()
    work.outbox.store.database["trigger_effects"].delete_one({"event_id": "job"})  # As when it expires.
    work.second.apply_async(task_id="job")
    assert (cancel().settled, work.rest()) == (0, ["ship"])


@pytest.mark.parametrize("is_link_first", [False, True])
def test_a_link_that_shares_its_call_with_another_caller_is_left_alone(app, work, is_link_first):
    index = app.task(name="shop.index", unique_key=lambda: "all", debounce="1m")(lambda: work.done.append("index"))
    if not is_link_first:
        index.delay()
    work.first.apply_async(link=index.si())
    cancel = counted(work, "cancel", **BY_NAME)
    work.move_on()
    if is_link_first:
        index.delay()
    assert (cancel().settled, work.rest()) == (0, ["index"])


def test_a_count_leaves_out_the_undos_that_a_filter_never_stops(work):
    work.start("replace")
    work.outbox.find_tasks(**BY_NAME).change("cancel", **OPERATOR)
    work.outbox.pause_tasks("shop.refund", by="ada", why="it must wait")
    work.kit.run_for("1s")
    count = work.outbox.find_tasks(name="shop.refund").change("cancel", **OPERATOR, dry_run=True)
    assert (count.settled, ["left to finish" in warning for warning in count.warnings]) == (0, [True])
