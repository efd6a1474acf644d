"""Outcomes, transactions and operator tools for durable tasks."""

import asyncio
import socket
import sys
from dataclasses import replace
from datetime import timedelta

import pytest
from celery import group
from celery.exceptions import Reject
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from outbox_core import DurableTask, InvalidInputError, RetryLater
from outbox_core.engine.run.event_loop import task_loop
from outbox_core.engine.run.slice import run_slice
from outbox_core.operations.listing import list_effects
from outbox_core.subscriptions.bots import Bot
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.telemetry.otel import OtelSpans
from outbox_core.testing import OutboxTest

OPERATOR = {"by": "me", "why": "test"}


@pytest.fixture(params=["memory", "mongo"])
def outbox(request, app):
    if request.param == "memory":
        request.getfixturevalue("kit")
    return app.outbox


@pytest.mark.promise("T04")
def test_retries_use_no_attempts_and_a_replay_starts_them_afresh(app, outbox, work, echo):
    seen = []

    @app.task(name="failing", bind=True, max_retries=7, autoretry_for=(OSError,), default_retry_delay=0)
    def failing(self):
        seen.append((self.tenant, self.request.retries))
        if len(seen) < 10:
            raise OSError("down")

    result = (failing.s() | echo.si(1)).apply_async(tenant="acme")
    work("acme")
    (letter,) = outbox.dead_letters(bot="failing")
    assert (letter.error, letter.attempts) == ("OSError: down", 1)
    assert "in failing" in outbox.explain("acme", task=result.parent.id).row.traceback
    outbox.replay_letters(letter.letter_id, **OPERATOR)
    work("acme")
    assert seen == [("acme", retries) for retries in (*range(8), 0, 1)]
    assert result.get(1) == [1]


@pytest.mark.promise("T01")
def test_a_task_id_is_one_task_until_seven_days_after_it_is_done(kit, echo):
    def call(tenant="default"):
        echo.apply_async(task_id="order:1", tenant=tenant)
        return len(kit.drain_and_run_all())

    assert (call(), call(), call("other")) == (1, 0, 1)
    kit.advance(timedelta(days=8))
    assert call() == 1


@pytest.mark.promise("T04")
def test_a_transactional_task_commits_once_and_before_its_handlers(app, work, echo, mongo_harness):
    mongo_harness.database.create_collection("totals")
    seen = []

    def on_success(*_):
        seen.append((len(mongo_harness.raw("totals")), len(mongo_harness.raw("trigger_effects"))))

    @app.task(name="count", bind=True, transactional=True, on_success=on_success)
    def count(self):
        self.transaction.database["totals"].insert_one({}, session=self.transaction.session)
        echo.delay()
        if not self.request.retries:
            raise self.retry(countdown=0)

    count.apply_async(link=echo.s())
    work()
    assert seen == [(1, 3)]
    count.apply(retries=1)
    assert seen[1:] == [(2, 4)]


def test_a_transactional_bots_calls_abort_with_it(app, echo):
    def once(run):
        echo.delay()
        assert run.attempt > 1

    with OutboxTest(app=app, bots=[Bot(bot_id="once", function=once, transactional=True)]) as kit:
        kit.subscribe("s", "once")
        kit.append(type="order")
        kit.run_to_the_end()
        assert kit.effect(bot_id="echo").tenant == kit.tenant


def test_a_subscription_enqueues_a_task_on_its_queue(app, kit):
    app.conf.task_routes = {"mail": "slow"}
    app.task(name="mail")(lambda order, template: f"{template} {order['subject']}")
    with pytest.raises(InvalidInputError, match="template"):
        kit.subscribe("s", "mail", args_var="order")
    kit.subscribe("s", "mail", vars={"template": "receipt"}, args_var="order")
    kit.append(type="order", subject=7)
    launch, task = kit.run_to_the_end()
    kit.assert_delivered("mail")
    assert app.AsyncResult(launch.result["task_id"]).get(1) == "receipt 7"
    assert kit.outbox.tenant(kit.tenant).part(MongoAdministeredEffects).get(task.effect_id)["queue"] == "slow"
    assert kit.outbox.audit(kit.tenant).proven


@pytest.mark.long
@pytest.mark.promise("O09")
@pytest.mark.parametrize("tenant", [None, "default"])
def test_pausing_one_task_leaves_the_others(app, outbox, echo, work, tenant):
    outbox.pause_bot("echo", tenant=tenant, **OPERATOR)
    paused, other = [echo.delay() for _ in range(300)], app.task(name="other")(lambda: 1).delay()
    work()
    assert (other.state, outbox.tenant("default").part(MongoAdministeredEffects).counts()["paused"]) == ("SUCCESS", 300)
    cursor = list_effects(outbox.tenant("default"), state="paused", limit=299).next_after
    assert len(list_effects(outbox.tenant("default"), state="paused", after=cursor).rows) == 1
    assert (
        f"task echo{f' of tenant {tenant}' if tenant else ''} was paused"
        in outbox.explain("default", task=paused[0].id).verdict
    )
    assert outbox.resume_bot("echo", tenant=tenant, **OPERATOR).rows == 300
    work()
    assert {result.state for result in paused} == {"SUCCESS"}


@pytest.mark.parametrize("name", [f"shop.{'long' * 20}", "shop.größe", "shop:send"])
def test_a_task_whose_name_is_not_an_id_is_paused_by_its_name(app, outbox, work, name):
    task = app.task(name=name)(lambda: 1)
    outbox.pause_bot(name, **OPERATOR)
    result = task.delay()
    work()
    assert result.state == "PENDING"
    assert outbox.resume_bot(name, **OPERATOR).rows == 1
    work()
    assert result.state == "SUCCESS"


def test_listings_audits_and_metrics_cover_tasks(outbox, echo, work):
    ids = sorted(echo.delay().id for _ in range(3))
    work()
    store = outbox.tenant("default")
    first = list_effects(store, limit=2)
    assert [row["event_id"] for row in (*first.rows, *list_effects(store, after=first.next_after).rows)] == ids
    report = outbox.audit("default")
    assert (list(outbox.tenants()), report.proven, report.rows) == (["default"], True, {"standing": 3})
    outbox.runtime.meters.flush()
    assert "echo" in repr(outbox.overview())


def test_a_run_continues_the_trace_of_its_call(app, echo, work):
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    process = app.outbox._process
    app.outbox._resources.swap(replace(process, runtime=replace(process.runtime, spans=OtelSpans(lambda: provider))))
    (echo.s() | echo.s()).delay()
    work()
    spans = exporter.get_finished_spans()
    assert sorted(span.name for span in spans) == ["outbox enqueue"] + ["outbox run echo"] * 2
    assert len({span.context.trace_id for span in spans}) == 1


@pytest.mark.promise("E23")
def test_a_worker_leaves_an_unknown_task_for_another(kit, app):
    result = app.task(name="a very long name." * 9)(lambda: 1).delay()
    run_slice(kit.outbox.tenant("default"), replace(kit.outbox.runtime, tasks={}))
    assert (kit.effect().waits, kit.effect().attempts) == (True, 0)
    kit.run_to_the_end()
    assert result.get(1) == 1


@pytest.mark.promise("T05")
def test_revoking_drops_a_waiting_task_and_the_retry_of_a_running_one(app, outbox, echo, work):
    @app.task(name="quitting", bind=True)
    def quitting(self):
        app.control.revoke(self.request.id)
        raise self.retry(countdown=0)

    results = [echo.apply_async(countdown=10**6, link=echo.s()), quitting.delay()]
    assert outbox.revoke(results[0].id, tenant="other") == []
    results[0].revoke()
    work()
    assert [result.state for result in results] == ["REVOKED"] * 2
    assert outbox.tenant("default").part(MongoAdministeredEffects).counts() == {"done:revoked": 2}


@pytest.mark.usefixtures("outbox")
@pytest.mark.parametrize(("broker", "order"), [("redis://", [0, 3, 9]), ("amqp://", [9, 3, 0])])
def test_a_priority_means_what_it_does_on_the_broker(app, work, broker, order):
    app.conf.broker_url, seen = broker, []
    task = app.task(name="t", bind=True)(lambda self: seen.append(self.request.delivery_info["priority"]))
    for priority in (3, None, 9):
        task.apply_async(priority=priority)
    work()
    assert seen == order


@pytest.mark.parametrize(
    ("error", "state", "attempts"),
    [
        (Reject("no"), "failed", 1),
        (Reject("later", requeue=True), "pending", 0),
        (RetryLater(timedelta(minutes=1)), "pending", 0),
        (SystemExit(1), "pending", 1),
    ],
)
def test_special_exceptions(app, kit, error, state, attempts):
    @app.task(name="raising")
    def raising():
        raise error

    raising.delay()
    assert [(ran.state, ran.attempts) for ran in kit.drain_and_run_all()] == [(state, attempts)]


def test_a_task_that_always_exits_fails_its_chain(app, kit, echo):
    app.backend_cls = "outbox"
    leaving = app.task(name="leaving")(lambda: sys.exit(3))
    result = (leaving.s() | echo.s()).delay()
    kit.run_to_the_end()
    assert (result.state, type(result.result).__name__) == ("FAILURE", "WorkerLostError")
    kit.assert_dead("leaving", says="SystemExit(3)")


@pytest.mark.parametrize(("divisor", "follow_on"), [(1, "link"), (0, "link_error")])
def test_a_failing_result_backend_does_not_change_which_tasks_run(app, kit, monkeypatch, divisor, follow_on):
    monkeypatch.setattr(app.backend, "_store_result", lambda *_, **__: 1 / 0)
    links = {name: app.task(name=name)(lambda _: None).s() for name in ("link", "link_error")}
    app.task(name="divide", track_started=True)(lambda: 1 / divisor).apply_async(**links)
    ran = [(one.bot_id, one.delivered, one.claims) for one in kit.run_to_the_end()]
    assert ran == [("divide", bool(divisor), 1), (follow_on, True, 1)]


def test_chains_and_groups_can_be_called_repeatedly(kit, echo):
    for canvas in (echo.s() | echo.s(), group(echo.s(), echo.s() | echo.s()), echo.s() | group(echo.s(), echo.s())):
        counts = [(canvas.delay(), len(kit.run_to_the_end()))[1] for _ in range(2)]
        assert counts[0] == counts[1] > 1


@pytest.mark.promise("T05")
def test_a_later_step_of_a_chain_can_be_revoked(kit, outbox, echo):
    (echo.s() | echo.s() | echo.s()).delay().parent.revoke()
    assert [one.bot_id for one in kit.run_to_the_end() if one.delivered] == ["echo", "outbox.end_canvas"]
    assert outbox.tenant("default").part(MongoAdministeredEffects).counts() == {"done:delivered": 2, "done:revoked": 1}


def test_a_retry_that_does_not_raise_holds_back_the_chain(app, kit, echo):
    @app.task(name="quiet", bind=True)
    def quiet(self):
        if not self.request.retries:
            app.outbox.run_in_transaction("other", lambda _: self.retry(throw=False))
        return self.request.retries

    result = (quiet.s() | echo.s()).delay()
    kit.run_to_the_end()
    assert result.get(1) == [1]


def test_an_async_error_link_sees_a_cancelled_task(app, kit):
    errors = []

    @app.task(name="cancelled")
    async def cancelled():
        raise asyncio.CancelledError

    @app.task(name="errback")
    async def errback(_request, error, _traceback):
        errors.append(str(error))

    cancelled.apply_async(link_error=errback.s())
    kit.run_to_the_end()
    assert errors == ["the task was cancelled"]


def test_a_damaged_call_or_an_unusable_result_becomes_a_dead_letter(app, echo, work, mongo_harness):
    mongo_harness.change("trigger_effects", f"default|#task|{echo.delay().id}", message="{")
    app.task(name="odd")(lambda: {1}).apply_async(link=echo.s())
    work()
    assert {letter.error_class for letter in app.outbox.dead_letters()} == {"MalformedRow", "InvalidInputError"}


def test_a_base_class_may_override_call(app, kit, echo):
    class InContext(DurableTask):
        def __call__(self, *args):
            return f"<{self.run(*args)}>"

    result = (app.task(name="inner", base=InContext)(lambda: 1).s() | echo.s()).delay()
    kit.run_to_the_end()
    assert result.get(1) == ["<1>"]


@pytest.mark.promise("T07")
def test_async_bots_and_tasks_share_a_loop_and_are_cancelled_at_their_limits(app, monkeypatch):
    loops, cancelled, expired, timers = set(), [], [], []
    call_later = task_loop().call_later
    monkeypatch.setattr(task_loop(), "call_later", lambda *args: timers.append(args) or call_later(*args))

    async def wait(name):
        loops.add(asyncio.get_running_loop())
        try:
            seconds, *expire = timers[-1]  # The limit expires now, instead of after real time.
            expired.append(seconds)
            task_loop().call_soon(*expire)
            await asyncio.Event().wait()
        finally:
            cancelled.append(name)

    @app.task(name="slow", bind=True, soft_time_limit=40, autoretry_for=(Exception,))
    async def slow(self):
        return self.request.retries or await wait("task")

    async def bot(run):
        if run.attempt == 1:
            await wait("bot")
        if run.attempt == 2:
            sys.exit(1)
        return (await slow.adelay()).id

    with OutboxTest(app=app, bots=[Bot(bot_id="bot", function=bot, time_limit=timedelta(seconds=50))]) as kit:
        kit.subscribe("s", "bot")
        kit.append(type="order")
        kit.run_to_the_end()
        assert app.AsyncResult(kit.effect(bot_id="bot").result).get(1) == 1
    assert (len(loops), cancelled, expired) == (1, ["bot", "task"], [50, 40])


@pytest.mark.parametrize(("options", "outcome"), [({}, "expired"), ({"expires": 60}, "delivered")])
def test_a_retry_keeps_the_expiry_unless_it_sets_its_own(app, kit, options, outcome):
    task = app.task(name="t", bind=True)(lambda self: self.request.retries or self.retry(countdown=50, **options))
    task.apply_async(countdown=50, expires=60)
    assert [(ran.outcome, ran.claims) for ran in kit.run_to_the_end()] == [(outcome, 2)]


def test_deduplication_never_skips_a_redelivered_run(app, kit, echo):
    app.conf.update(task_acks_late=True, worker_deduplicate_successful_tasks=True)
    app.backend.persistent = True
    seen = []

    @app.task(name="interrupted", bind=True)
    def interrupted(self):
        seen.append(self.request.delivery_info["redelivered"])
        if len(seen) == 1:
            self.update_state(state="SUCCESS")
            raise Reject(requeue=True)
        return "ran"

    result = (interrupted.s() | echo.s()).delay()
    kit.run_to_the_end()
    assert (seen, result.get(1)) == ([False, True], ["ran"])


def test_calling_and_revoking_work_while_the_broker_is_down(app, outbox, echo, work, caplog):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        app.conf.broker_write_url = f"redis://127.0.0.1:{unused.getsockname()[1]}"
        app._pool = app.amqp._producer_pool = None
        echo.delay()
        assert caplog.messages == []
        app.conf.task_send_sent_event = True
        echo.delay().revoke()
    work()
    assert outbox.tenant("default").part(MongoAdministeredEffects).counts() == {"done:delivered": 1, "done:revoked": 1}
    assert "task-sent event was dropped" in caplog.text
    assert "the cancellation is stored" in caplog.text


def test_a_retry_keeps_the_reprs_that_hide_its_arguments(app, kit):
    @app.task(name="charge", bind=True)
    def charge(self, _card):
        if not self.request.retries:
            raise self.retry(countdown=1)
        return self.request.argsrepr

    result = charge.apply_async(("4242",), argsrepr="(card,)")
    kit.run_to_the_end()
    assert result.get() == "(card,)"


def test_a_subscription_with_a_large_integer_can_be_stored_again(app):
    for _ in range(2):
        assert app.outbox.subscribe("acme", "s", "bot", vars={"since": 2**40}).vars == {"since": 2**40}
