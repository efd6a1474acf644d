"""Batch tasks and bots, in the test's own process."""

import asyncio
from datetime import timedelta

import pytest
from celery import chord, group
from celery.exceptions import MaxRetriesExceededError, Retry, SoftTimeLimitExceeded

from outbox_core import (
    Batch,
    BatchCall,
    ConfigurationError,
    DurableTask,
    InvalidInputError,
    Limit,
    OutboxWarning,
    RetryLater,
)
from outbox_core.engine.model.flow import Flow
from outbox_core.subscriptions.bots import Bot
from outbox_core.testing import OutboxTest

pytestmark = [pytest.mark.promise("T23"), pytest.mark.usefixtures("own_limits")]


@pytest.fixture
def batches():
    return []


@pytest.fixture
def define(app, batches):
    """Define a task that notes each batch's first arguments, and then calls `body` with itself and the calls."""
    app.backend_cls = "outbox"

    def task(body=lambda *_: None, *, size=3, wait=0, max_bytes=2**20, headers=None, **options):
        def run(self, calls):
            batches.append([call.args[0] for call in calls])
            body(self, calls)

        batch = Batch(size=size, wait=wait, max_bytes=max_bytes, headers=headers)
        return app.task(name="index", bind=True, batch=batch, default_retry_delay=5, **options)(run)

    return task


@pytest.fixture
def timed(define, request):  # noqa: ARG001 - the backend is chosen first
    return request.getfixturevalue("kit")


def send(task, values, **options):
    return [task.apply_async((value,), task_id=f"{options.get('tenant', '')}{value}", **options) for value in values]


def test_a_batch_starts_when_it_is_full_or_has_waited(define, timed, batches):
    index = define(wait="1m")
    send(index, "abcd")
    send(index, "x", tenant="other")
    timed.run_for("59s")
    assert batches == [["a", "b", "c"]]
    send(index, "e")
    timed.run_to_the_end()
    assert (sorted(batches[1:]), timed.now.minute, timed.now.second) == ([["d", "e"], ["x"]], 1, 0)


def test_a_batch_is_bounded_in_bytes(app, define, timed, batches):
    index = define(size=10, wait="1h", max_bytes=25_000)
    for letter in "abc":
        index.apply_async((letter, "x" * 10_000), task_id=letter)
    timed.drain_and_run_all()
    assert batches == [["a", "b"]]
    assert app.outbox.task("a").task.batch.endswith("with 2 calls")


def test_each_call_has_its_own_outcome(define, timed, batches):
    def body(_task, calls):
        for call in calls:
            if call.args[0] == "a":
                call.succeed({"indexed": call.id})
            elif call.args[0] == "b":
                call.fail(ValueError("bad document"))
            elif call.args[0] == "c":
                call.retry(countdown=30)

    first, failed, retried, plain = send(define(body, size=4, max_retries=2), "abcd")
    timed.run_to_the_end()
    assert (batches, timed.now.minute) == ([list("abcd"), ["c"], ["c"]], 1)
    assert (first.get(), plain.get(), repr(failed.result)) == ({"indexed": "a"}, None, "ValueError('bad document')")
    assert isinstance(retried.result, MaxRetriesExceededError)
    assert sorted(one.event_id for one in timed.dead_letters) == ["b", "c"]


@pytest.mark.parametrize("how", ["autoretry_for", "retry", "neither"])
def test_when_the_function_raises_the_unmarked_calls_fail_or_retry(define, timed, batches, how):
    def body(task, calls):
        if len(batches) == 1:
            calls[0].succeed("done")
            raise task.retry(countdown=7) if how == "retry" else OSError("down")

    results = send(define(body, autoretry_for=(OSError,) * (how == "autoretry_for")), "abc")
    timed.run_to_the_end()
    rest = "FAILURE" if how == "neither" else "SUCCESS"
    assert [one.state for one in results] == ["SUCCESS", rest, rest]
    assert batches[1:] == ([] if how == "neither" else [["b", "c"]] if how == "retry" else [["b"], ["c"]])


@pytest.mark.parametrize("how", ["caught", "throw=False", "wrapped"])
def test_a_retry_holds_however_the_function_then_ends(define, timed, batches, how):
    def body(task, _calls):
        if task.request.retries == 2:
            return
        try:
            task.retry(throw=how != "throw=False")
        except Retry as error:
            if how == "wrapped":
                raise ExceptionGroup("in a task group", [error]) from None

    results = send(define(body, max_retries=None), "ab")
    timed.run_to_the_end()
    assert (batches, [one.state for one in results]) == ([["a", "b"]] * 3, ["SUCCESS"] * 2)


@pytest.mark.parametrize("transactional", [False, True])
def test_before_start_can_keep_a_call_out_of_its_batch(define, timed, batches, transactional):
    started = []

    def before_start(task, task_id, args, _kwargs):
        started.append(task_id)
        if args[0] == "a":
            raise PermissionError
        if args[0] == "b" and task.request.retries < 2:
            raise task.retry()

    results = send(define(before_start=before_start, transactional=transactional), "abc")
    timed.run_to_the_end()
    assert (started, batches) == (list("abcbb"), [["c"], ["b"]])
    assert [one.state for one in results] == ["FAILURE", "SUCCESS", "SUCCESS"]


def test_an_error_hides_the_secrets_of_every_call_in_its_batch(define, timed, caplog):
    def body(_task, calls):
        raise ValueError("refused: " + ", ".join(call.kwargs["password"] for call in calls))

    index = define(body)
    for name in ("alice", "bob"):
        index.delay(name, password=f"swordfish-{name}")
    timed.run_to_the_end()
    assert [one.error for one in timed.dead_letters] == ["ValueError: refused: ***, ***"] * 2
    assert "swordfish" not in caplog.text


def test_a_call_that_exits_fails_alone_and_calls_its_error_link(app, define, timed, batches):
    def body(_task, calls):
        if any(call.args[0] == "b" for call in calls) and len(batches) < 50:
            raise SystemExit(3)

    alerts = []
    alert = app.task(name="alert")(lambda task_id: alerts.append(task_id))  # noqa: PLW0108 - Celery reads its signature
    results = send(define(body), "abc", link_error=alert.s())
    timed.run_to_the_end()
    assert ([one.state for one in results], alerts) == (["SUCCESS", "FAILURE", "SUCCESS"], ["b"])
    timed.assert_dead("index", says="SystemExit(3)")


def test_calls_are_members_of_chains_and_chords(app, define, timed, batches):
    index = define(lambda _, calls: [call.succeed(2 * call.args[0]) for call in calls], size=10, wait=1)
    total = app.task(name="total")(lambda numbers: sum(numbers, start=0))
    joined = chord(group([index.s(number) for number in (1, 2, 3)], app=app), total.s(), app=app).delay()
    chained = (index.s(10) | index.s()).delay()
    timed.run_to_the_end()
    assert (joined.get(), chained.get(), list(map(sorted, batches))) == (12, 40, [[1, 2, 3, 10], [20]])


def test_a_call_that_cannot_run_leaves_the_others_alone(app, define, mongo_harness, batches):
    index = define(size=5)
    results = [*send(index, "abc"), *send(index, "d", expires=0.001)]
    mongo_harness.change("trigger_effects", "default|#task|a", message="{")
    app.outbox.revoke("b")
    for queue in ("#limit:index", ""):
        app.outbox.run_slice("default", queue=queue)
    assert (batches, [one.state for one in results]) == ([["c"]], ["FAILURE", "REVOKED", "SUCCESS", "REVOKED"])


def test_a_limit_counts_a_batch_as_one_run(define, timed, batches):
    index = define(limit=Limit("search", rate_limit="1/m"), wait=10)
    send(index, "abcdefg")
    send(index, "x", tenant="other")
    timed.run_to_the_end()
    assert (list(map(len, batches)), timed.now.minute) == ([3, 1, 3, 1], 2)


def test_after_crashes_only_the_call_at_fault_uses_attempts(app, define, timed, batches):
    def body(_task, calls):
        if any(call.args[0] == 5 for call in calls):
            raise KeyboardInterrupt

    send(define(body, size=16), range(16))
    for _ in range(50):
        try:
            timed.drain_and_run_all()
            break
        except KeyboardInterrupt:
            for row in timed.outbox.twin.storage.documents("trigger_effects").values():
                assert row["state"] != "failed"
            timed.advance(app.outbox.settings.limits.effect_lease)
            app.outbox.tenant("default").effects.reclaim()
    else:
        pytest.fail("the crashes did not end")
    assert [len(batch) for batch in batches if 5 in batch][:6] == [16, 8, 4, 2, 1, 1]
    assert [one.event_id for one in timed.dead_letters] == ["5"]
    assert {(one.delivered, one.attempts) for one in timed.effects(bot_id="index") if not one.dead} == {(True, 0)}


@pytest.mark.parametrize("raises", [False, True])
def test_a_transaction_commits_the_writes_with_all_outcomes(app, define, mongo_harness, raises):
    seen = []

    def body(task, calls):
        transaction = task.transaction
        calls[1].fail(ValueError("bad"))
        documents = [{"_id": call.id} for call in (calls[0], calls[2])]
        transaction.database["indexed"].insert_many(documents, session=transaction.session)
        calls[0].succeed(1)
        if raises:
            raise OSError("down")

    def on_success(*_):
        seen.append(sorted(row["state"] for row in mongo_harness.raw("trigger_effects", bot_id="index")))

    mongo_harness.database.create_collection("indexed")
    index = define(body, transactional=True, on_success=on_success)
    after = app.task(name="after")(lambda value: value)
    results = [index.apply_async(("a",), task_id="a", link=after.s()), *send(index, "bc")]
    app.outbox.run_slice("default", queue="#limit:index")
    written = mongo_harness.database["indexed"].count_documents({})
    links = len(mongo_harness.raw("trigger_effects", bot_id="after"))
    if raises:
        assert ([one.state for one in results], written, links) == (["FAILURE"] * 3, 0, 0)
    else:
        assert ([one.state for one in results], written, links) == (["SUCCESS", "FAILURE", "SUCCESS"], 2, 1)
        assert (seen, results[0].get()) == ([["done", "done", "failed"]] * 2, 1)


def test_a_write_conflict_postpones_a_transactional_batch(app, define, mongo_harness):
    stock = mongo_harness.database["stock"]
    stock.insert_one({"sold": 0})

    def body(task, _calls):
        own = task.transaction.database["stock"]
        own.find_one(session=task.transaction.session)
        stock.update_one({}, {"$inc": {"sold": 10}})
        own.update_one({}, {"$inc": {"sold": 1}}, session=task.transaction.session)

    send(define(body, transactional=True), "abc")
    app.outbox.run_slice("default", queue="#limit:index")
    rows = mongo_harness.raw("trigger_effects", bot_id="index")
    assert [(row["state"], row["attempts"]) for row in rows] == [("pending", 0)] * 3
    assert stock.find_one()["sold"] == 10


def test_a_coroutine_an_eager_call_and_a_direct_call(app, timed):
    async def double(calls):
        await asyncio.sleep(0)
        for call in calls:
            call.succeed(2 * call.kwargs["number"])

    task = app.task(name="double", batch=Batch(wait=0))(double)
    results = [task.delay(number=number) for number in (1, 2)]
    timed.drain_and_run_all()
    call = BatchCall(kwargs={"number": 4})
    asyncio.run(task([call]))
    assert [*(one.get() for one in results), task.apply(kwargs={"number": 3}).get(), call.mark.value] == [2, 4, 6, 8]


@pytest.mark.parametrize(
    ("body", "says"),
    [
        (lambda _, calls: [calls[0].succeed(), calls[0].retry()], "call a is marked twice"),
        (lambda _, calls: calls[1].fail("text"), "fail: takes an exception"),
        (lambda task, _: task.step.sleep("nap", 1), "a batch task has no steps"),
        (lambda task, _: task.replace(task.s()), "a batch task cannot be replaced"),
        (lambda task, _: task.retry(args=(1,)), "use call.retry"),
    ],
)
def test_unsupported_operations_in_a_batch_get_one_error(define, timed, body, says):
    _, result = send(define(body), "ab")
    timed.run_to_the_end()
    assert says in str(result.result)


@pytest.mark.parametrize(
    "options", [{"size": 0}, {"size": 1_001}, {"size": "5"}, {"wait": "soon"}, {"max_bytes": 0}, {"headers": "schema"}]
)
def test_an_invalid_batch_is_refused(options):
    with pytest.raises(ConfigurationError, match=f"^Batch: {next(iter(options))}: "):
        Batch(**options)


def test_options_that_a_batch_cannot_have_are_refused(app, define):
    index = define()
    with pytest.raises(InvalidInputError, match="cannot be ordered"):
        index.apply_async((1,), ordering_key="k")
    with pytest.raises(InvalidInputError, match="is a batch task"):
        index.map([1]).delay()
    for name, value in {"ordering_key": str, "pydantic": True}.items():
        with pytest.raises(ConfigurationError, match=f"task {name}: "):
            app.task(name=name, batch=Batch(), **{name: value})(lambda _calls: None).delay()
    with pytest.warns(OutboxWarning, match="batch is not a Batch"):
        assert app.task(name="own", batch=50)(lambda: None).batch == 50


@pytest.mark.parametrize("transactional", [False, True])
def test_a_bot_takes_a_batch_of_events(transactional):
    seen = []

    def index(calls):
        seen.append([call.run.event.event_id for call in calls])
        for call in calls:
            if call.run.event.event_id == "b" and not call.retries:
                call.fail(OSError("down"))
            else:
                call.succeed(call.kwargs["name"])

    flow = Flow(batch=Batch(size=3, wait=timedelta(minutes=1)))
    kit = OutboxTest(bots=[Bot(bot_id="index", function=index, flow=flow, transactional=transactional)])
    kit.subscribe("s", "index", vars={"name": "books"})
    for event_id in "abcd":
        kit.append(type="t", event_id=event_id)
    ran = kit.run_to_the_end()
    assert seen == [["a", "b", "c"], ["d", "b"]]
    assert [(one.result, one.attempts) for one in ran] == [("books", 0), ("books", 1), ("books", 0), ("books", 0)]


@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize(
    ("error", "options", "sizes"),
    [
        (OSError, {"autoretry_for": (OSError,)}, [16, 8, 4, 1]),
        (OSError, {"autoretry_for": (OSError,), "retry_kwargs": {"max_retries": 1}}, [16, 1]),
        (SoftTimeLimitExceeded, {}, [16, 8, 4, 2, 1]),
    ],
)
def test_one_bad_call_fails_alone(define, timed, batches, error, options, sizes, transactional):
    def body(_task, _calls):
        if 5 in batches[-1]:
            raise error

    results = send(define(body, size=16, transactional=transactional, **options), range(16))
    timed.run_to_the_end()
    assert [one.id for one in results if not one.successful()] == ["5"]
    assert [len(batch) for batch in batches if 5 in batch] == sizes


@pytest.mark.parametrize("failing", ["function", "commit"])
def test_an_error_through_a_base_class_voids_the_marks_of_success(define, timed, batches, failing):
    committed = []

    class InTransaction(DurableTask):
        def __call__(self, *args):
            self.written = []
            result = super().__call__(*args)
            if failing == "commit" and len(self.written) == 3:
                raise OSError
            committed.extend(self.written)
            return result

    def body(task, calls):
        task.written += batches[-1]
        calls[0].succeed()
        if failing == "function" and len(calls) == 3:
            raise OSError

    results = send(define(body, base=InTransaction, autoretry_for=(OSError,)), "abc")
    timed.run_to_the_end()
    assert (sorted(committed), {one.state for one in results}) == (list("abc"), {"SUCCESS"})


@pytest.mark.promise("T24")
@pytest.mark.parametrize("options", [{}, {"transactional": True}, {"rate_limit": "1/m"}, {"headers": ["schema"]}])
def test_calls_run_together_only_if_their_headers_agree(define, timed, batches, options):
    seen = []
    index = define(lambda task, _: seen.append((task.request.headers, timed.now)), size=10, **options)
    own = ["user"] if "headers" in options else ["traceparent", "sentry-trace", "X-Request-ID", "job_id"]
    for value, schema in zip("abcdef", "xyzxyz", strict=True):
        send(index, value, headers={"schema": schema, **dict.fromkeys(own, 2 * value)})
    timed.run_to_the_end()
    assert batches == [list("ad"), list("be"), list("cf")]
    assert [headers for headers, _ in seen] == [{"schema": one} for one in "xyz"]
    assert (seen[2][1] > seen[0][1]) == ("rate_limit" in options)


def test_a_header_that_keeps_all_calls_apart_is_reported(define, timed, batches, caplog):
    index = define(size=10)
    for number in range(10):
        send(index, [number], headers={"ticket": number})
    timed.run_to_the_end()
    assert len(batches) == 10
    assert "differ in the headers ['ticket']" in caplog.text


def test_a_batch_whose_marks_are_void_after_each_postponement_still_ends(define, timed):
    class InContext(DurableTask):
        def __call__(self, *args):
            return self.run(*args)

    def body(_task, calls):
        for call in calls[:3]:
            call.succeed()
        if calls[3:]:
            raise RetryLater(60)

    results = send(define(body, base=InContext, size=6), "abcdef")
    timed.run_for("2m")
    assert {one.state for one in results} == {"SUCCESS"}


def test_the_schema_separates_calls_whichever_headers_are_named(define, timed, batches):
    index = define(headers=["locale"])
    for value in "ab":
        send(index, value, headers={"_schema_name": value})
    timed.run_to_the_end()
    assert batches == [["a"], ["b"]]
