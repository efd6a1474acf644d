"""The option `deadline`, and the sweep that ends late calls and starts the undos that release 0.6.0 has not."""

import json
from datetime import timedelta

import pytest
from celery import Task, chain, chord, chunks, group, xmap, xstarmap
from celery.exceptions import TaskRevokedError

from outbox_core import Batch, InvalidInputError, OutboxWarning
from outbox_core.engine.model.deadlines import DEADLINE_AT, DEADLINE_PASSED, Deadline
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.store.sweep_codec import UNDO_MISSED, deadline_passed
from outbox_core.operations.tasks.sweeping import PAGE
from outbox_core.schema.steps import MongoSchema
from outbox_core.tasks.sql.rows import decode_row, encode_row
from outbox_core.worker.upkeep.sweeper import Sweeper
from tests.tasks.deadlines import HOUR, effects, pass_deadlines, sweep
from tests.workflows.releases import OPERATOR
from tests.workflows.undo.trips import DeclinedError, Trips, raising

pytestmark = pytest.mark.promise("T33")


@pytest.fixture
def trips(flows):
    return Trips(flows)


@pytest.fixture
def timed_trips(timed):
    return Trips(timed)


def state(app, result):
    return str(app.outbox.task(result.id).task.state)


def waiting(trips, **options):
    def code(step):
        trips.book(step, "room", **options)
        step.wait_for("never")

    return code


def assert_ends_after(kit, app, result, duration):
    kit.run_for(duration - timedelta(seconds=1))
    assert state(app, result) != "cancelled"
    kit.run_for("1s")
    assert state(app, result) == "cancelled"


def test_a_waiting_call_ends_at_its_deadline_and_is_undone(app, kit, timed_trips):
    trips = timed_trips
    trips.release(waiting(trips))
    result = trips.task.apply_async(task_id="one", deadline="2h")
    assert_ends_after(kit, app, result, 2 * HOUR)
    assert trips.undone == [("room", "room-17")]
    assert trips.row.document["history"][-1]["why"] == DEADLINE_PASSED
    assert result.state == "REVOKED"
    kit.assert_quiet()


def test_the_kit_stops_its_clock_at_a_deadline(kit, timed_trips):
    trips = timed_trips
    trips.release(waiting(trips))
    due = kit.now + HOUR
    trips.task.apply_async(task_id="one", deadline=3600)
    kit.run_for("1d")
    assert trips.row.document["done_at"] == due


@pytest.mark.parametrize("is_indexed", [True, False])
def test_a_call_ends_wherever_it_waits(app, flows, echo, is_indexed):
    blocker = echo.apply_async(ordering_key="key", countdown=600)
    options = [{"countdown": 600}, {"ordering_key": "key"}, {"queue": "unconsumed"}, {"tenant": "other"}]
    late = [echo.apply_async(deadline="1h", **one) for one in options]
    late.append(app.send_task("elsewhere", durable=True, deadline=HOUR, countdown=600))
    assert sweep(app, is_indexed=is_indexed) == 0
    pass_deadlines(app)
    assert sweep(app, is_indexed=is_indexed) == len(late)
    flows.work()
    assert {state(app, result) for result in late} == {"cancelled"}
    assert state(app, blocker) == "scheduled"
    assert sweep(app, is_indexed=is_indexed) == 0


def test_a_call_that_is_claimed_after_its_deadline_does_not_start(app, trips):
    trips.release(lambda step: trips.do(step, "work"))
    trips.task.apply_async(task_id="one", deadline="1h")
    pass_deadlines(app)
    trips.flows.work()
    assert (trips.row.claims, trips.done) == (1, [])
    sweep(app)
    assert trips.state == "cancelled"


def test_a_call_that_ends_in_time_leaves_nothing(app, flows, echo):
    result = echo.apply_async(deadline="1h")
    flows.work()
    assert state(app, result) == "succeeded"
    assert [DEADLINE_AT in one for one in effects(app).find({})] == [False]


def test_a_step_raises_when_its_call_passes_its_deadline(app, kit, timed_trips):
    trips = timed_trips
    called = trips.define("called", waiting(trips), has_steps=True)

    def code(step):
        try:
            return step.call("call", called.s().set(deadline="1h"))
        except TaskRevokedError:
            return list(trips.undone)

    trips.start(code)
    kit.run_for("1h")
    assert app.AsyncResult("one").get(1) == [["room", "room-17"]]


def test_a_retry_keeps_the_deadline_and_cannot_extend_it(app, kit):
    @app.task(name="flaky", bind=True, max_retries=None)
    def flaky(self, options):
        raise self.retry(countdown=700, **options)

    for options in ({}, {"deadline": "1d"}):
        assert_ends_after(kit, app, flaky.apply_async([options], deadline="1h"), HOUR)


@pytest.mark.parametrize("canvas", [lambda one: one, lambda one: chain(one, one.clone()), group])
def test_a_replacement_keeps_the_deadline(app, kit, canvas):
    slow = app.task(name="slow", bind=True)(lambda self: self.step.wait_for("never"))
    first = app.task(name="first", bind=True)(lambda self: self.replace(canvas(slow.si())))
    assert_ends_after(kit, app, first.apply_async(countdown=600, deadline="1h"), HOUR)
    kit.assert_quiet()


def test_an_operators_retry_starts_the_deadline_again(app, kit, timed_trips):
    trips = timed_trips
    trips.release(raising(ValueError()))
    result = trips.task.apply_async(task_id="one", deadline="1h")
    kit.run_for("5h")
    assert trips.state == "failed"
    trips.release(waiting(trips))
    trips.change("retry")
    assert_ends_after(kit, app, result, HOUR)


def test_a_copy_gets_a_deadline_of_the_same_length(app, kit, echo):
    result = echo.apply_async(deadline="1h")
    kit.run_for("5h")
    app.outbox.find_tasks(result.id).change("again", **OPERATOR)
    assert [one[DEADLINE_AT] for one in effects(app).find({"state": "pending"})] == [kit.now + HOUR]


def test_each_occurrence_of_a_schedule_has_the_deadline(app, kit):
    slow = app.task(name="slow", bind=True)(lambda self: self.step.wait_for("never"))
    app.outbox.schedule_task("slow", slow.s().set(deadline="10m"), every="1h")
    kit.run_for("150m")
    assert [one["done_at"] - one["created_at"] for one in effects(app).find({"bot_id": "slow"})] == [HOUR / 6] * 2


def test_the_time_in_a_sql_table_counts():
    call = NewTask(tenant_id="default", task_id="one", bot_id="echo", message="{}", deadline=Deadline(60_000))
    (relayed,) = decode_row(encode_row([call]), timedelta(seconds=45))
    assert relayed.deadline == Deadline(60_000, elapsed_ms=45_000)


@pytest.mark.long_variants
@pytest.mark.parametrize("deadline", [0, -1, "soon", "", True, float("nan"), timedelta(0), -HOUR, [1]])
def test_an_invalid_deadline_stores_nothing(app, timed, echo, deadline):  # noqa: ARG001 - it redirects the app
    bad = echo.s().set(deadline=deadline)
    linked = echo.s().set(link=[bad])
    for signature in (bad, linked, echo.s() | bad, group(echo.s(), bad), chord([echo.s()], bad)):
        with pytest.raises(InvalidInputError, match="deadline: "):
            signature.clone().apply_async()
    assert not list(effects(app).find({}))


def test_an_eager_call_only_checks_its_deadline(app, echo):
    app.conf.task_always_eager = True
    assert echo.apply_async([1], deadline="1ms").get() == [1]
    with pytest.raises(InvalidInputError, match="deadline: "):
        echo.apply_async(deadline="soon")


def test_a_step_refuses_a_deadline_that_cannot_apply(app, timed_trips, echo):
    trips = timed_trips
    canvases = (group(echo.s(), echo.s()), echo.s() | echo.s())
    for canvas in canvases:
        canvas.options["deadline"] = "1h"
    for number, signature in enumerate([echo.s().set(deadline=0), *canvases]):
        trips.start(lambda step, signature=signature: step.call("call", signature), task_id=str(number))
    assert [(one["state"], "deadline: " in one["last_error"]) for one in effects(app).find({})] == [
        ("failed", True)
    ] * 3


def test_canvases_merged_calls_and_batches_refuse_a_deadline(app, timed, echo):  # noqa: ARG001 - as above
    batched = app.task(name="batched", batch=Batch(size=10))(lambda calls: None)  # noqa: ARG005 - it never runs
    inner = chain(echo.s(), echo.s())
    inner.options["deadline"] = "1h"
    merged = (echo.s().set(unique_key="key"), echo.s().set(debounce="1s"))
    for signature in (echo.s() | echo.s(), group(echo.s()), chord([echo.s()], echo.s()), batched.s(), *merged):
        with pytest.raises(InvalidInputError, match="deadline: "):
            signature.apply_async(deadline="1h")
    for signature in (group(echo.s(), inner), echo.s().set(link=[inner])):
        with pytest.raises(InvalidInputError, match="a chain cannot have one"):
            signature.apply_async()
    assert not list(effects(app).find({}))


@pytest.mark.long_variants
@pytest.mark.parametrize(
    "build",
    [
        lambda task: task.chunks([(1,), (2,)], 1).set(deadline="1h"),
        lambda task: chunks(task.s(), [(1,)], 1, app=task.app, deadline="1h"),
        lambda task: chord(group(task.s(1), task.s(2)).set(deadline="1h"), task.s()),
        lambda task: chord(chain(task.s(1), task.s()).set(deadline="1h"), task.s()),
        lambda task: group(task.s(1), task.s(2), deadline="1h") | task.s(),
        lambda task: group(group(task.s(1), task.s(2)).clone(deadline="1h")),
        lambda task: task.s(1) | chain(task.s(), task.s(), deadline="1h"),
        lambda task: group(one for one in (task.s(1), group(task.s(2), task.s(3)).set(deadline="1h"))),
        lambda task: xmap(task.s().set(deadline="1h"), [1], app=task.app),
        lambda task: xstarmap(task.s().set(deadline="1h"), [(1,)], app=task.app),
        lambda task: chunks(task.s().set(deadline="1h"), [(1,)], 1, app=task.app),
    ],
)
def test_a_deadline_that_celery_would_drop_is_refused(app, timed, echo, build):  # noqa: ARG001 - as above
    with pytest.raises(InvalidInputError, match=r"deadline: .* cannot have one"):
        build(echo).delay()
    assert not list(effects(app).find({}))


def test_a_map_is_one_call_and_has_a_deadline(app, timed, echo):  # noqa: ARG001 - as above
    results = [one.set(deadline="1h", countdown=600).delay() for one in (echo.map([1]), echo.starmap([(1,)]))]
    pass_deadlines(app)
    assert sweep(app) == 2
    assert [state(app, result) for result in results] == ["cancelled"] * 2


def test_a_canvas_keeps_a_stamp_named_deadline_and_an_ordinary_one_keeps_the_option(app, timed, echo):  # noqa: ARG001 - as above
    ordinary = app.task(name="ordinary", base=Task)(lambda: None)
    assert group(ordinary.s(), ordinary.s()).set(deadline="friday").options == {"deadline": "friday"}
    stamped = chord([echo.s(1), echo.s(2) | echo.s()], echo.s() | echo.s())
    stamped.stamp(deadline="friday")
    stamped.delay()
    assert [DEADLINE_AT in one for one in effects(app).find({"bot_id": echo.name})] == [False] * 2


def test_a_header_a_stamp_and_the_option_of_an_ordinary_call_are_left_alone(app, timed, echo):  # noqa: ARG001 - as above
    app.send_task("ordinary", deadline="friday")
    echo.apply_async(headers={"deadline": "friday"})
    stamped = echo.s()
    stamped.stamp(deadline="friday")
    stamped.delay()
    stored = [(DEADLINE_AT in one, "friday" in json.dumps(one["message"])) for one in effects(app).find({})]
    assert stored == [(False, True)] * 2


def test_a_misspelt_deadline_is_reported(app, timed, echo):  # noqa: ARG001 - as above
    with pytest.warns(OutboxWarning, match="did you mean deadline"):
        echo.apply_async(dealine="1h")


def test_one_sweep_ends_one_page(app, timed, echo):  # noqa: ARG001 - as above
    group(echo.s().set(deadline="1h", countdown=600) for _ in range(PAGE + 1)).delay()
    pass_deadlines(app)
    assert [sweep(app) for _ in range(3)] == [PAGE, 1, 0]


def test_a_locked_call_delays_no_other(app, echo):
    locked, *others = (echo.apply_async(deadline="1h", countdown=600) for _ in range(4))
    pass_deadlines(app)
    with app.outbox.store.database.client.start_session() as session, session.start_transaction():
        effects(app).update_one({"event_id": locked.id}, {"$set": {"locked": True}}, session=session)
        assert sweep(app) == len(others)
    assert sweep(app) == 1
    assert {state(app, result) for result in (locked, *others)} == {"cancelled"}


def end_as_release_0_6(app, **fields):
    effects(app).update_one({"event_id": "one"}, {"$set": {"state": "done", **fields}})


@pytest.mark.parametrize(
    "fields", [{"outcome": "cancelled"}, {"outcome": "raised"}, {"state": "failed", "revoked": True}]
)
def test_a_call_that_release_0_6_has_ended_is_undone_once(app, trips, fields):
    trips.start(waiting(trips))
    end_as_release_0_6(app, **fields)
    assert [sweep(app), sweep(app)] == [1, 0]
    trips.settle()
    assert trips.undone == [("room", "room-17")]


@pytest.mark.parametrize(
    "fields", [{"outcome": "delivered"}, {"outcome": "cancelled", "without_undo": True}, {"state": "failed"}]
)
def test_the_sweep_skips_the_calls_that_need_no_undo(app, trips, fields):
    trips.start(waiting(trips))
    end_as_release_0_6(app, **fields)
    assert sweep(app) == 0


def test_a_call_whose_undos_do_not_apply_is_read_once(app, trips):
    def code(step):
        trips.book(step, "room", on_failure=False)
        raise DeclinedError

    trips.start(code)
    assert [sweep(app), sweep(app)] == [1, 0]
    trips.settle()
    assert trips.undone == []


def test_polls_read_no_task_that_needs_no_sweep(app):
    now = app.outbox.store.maintenance.now()
    ends = [{"outcome": "delivered"}, {"outcome": "cancelled", "without_undo": True}, {DEADLINE_AT: now + HOUR}]
    effects(app).insert_many({"tenant_id": "a", "state": "done", "has_undo": True, **one} for one in ends * 50)
    for query in (*UNDO_MISSED, deadline_passed(now)):
        stats = effects(app).find(query).limit(1).explain()["executionStats"]
        assert stats["totalDocsExamined"] == 0
        assert stats["totalKeysExamined"] <= 2


def test_a_worker_ends_calls_before_and_after_the_schema_step(app, echo):
    outbox = app.outbox
    polling = outbox.finder.polling
    sweeper = Sweeper(outbox.store, outbox.runtime, polling)
    first = echo.apply_async(deadline="1h", countdown=600)
    effects(app).drop_index("deadlines")
    pass_deadlines(app)
    sweeper._step()
    assert (state(app, first), polling.checks_sweep) == ("cancelled", False)

    outbox.store.part(MongoSchema).ensure_schema()
    sweeper._step()
    second = echo.apply_async(deadline="1h", countdown=600)
    assert not polling.poll([""], HOUR, HOUR).needs_sweep
    pass_deadlines(app)
    outbox.store.database["ticks"].delete_many({})
    sweeper.note_polled(polling.poll([""], HOUR, HOUR))
    sweeper._step()
    assert state(app, second) == "cancelled"
