"""The spans and the log fields of tasks and workflows."""

import asyncio
import re
from dataclasses import replace
from datetime import timedelta

import pytest
from celery import chord
from celery.exceptions import Ignore, Reject
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode

from outbox_core import Batch, RetryLater, StepTimeoutError, log_context
from outbox_core.engine.telemetry.traces import MAX_TURNS
from outbox_core.engine.workflows.steps import Signal
from outbox_core.errors import RunCancelledError, UnreachableError
from outbox_core.tasks.sql.rows import SqlSignal, decode_row, encode_signal
from outbox_core.telemetry.otel import OtelSpans
from tests.tasks.conftest import app, cli, flows, kit, timed  # noqa: F401 - fixtures
from tests.workflows.small_pages import pages_of_two_steps

# ruff: noqa: F811 - the fixtures are imported

pytestmark = pytest.mark.promise("O05")


class Traces:
    def __init__(self, outbox):
        self._exporter = InMemorySpanExporter()
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.request = provider.get_tracer("shop").start_as_current_span
        process = outbox._process
        spans = OtelSpans(lambda: provider)
        owner = outbox._substitute or outbox
        owner._resources.swap(replace(process, runtime=replace(process.runtime, spans=spans)))

    def named(self, prefix):
        return [span for span in self._exporter.get_finished_spans() if span.name.startswith(prefix)]

    def one(self, prefix):
        (span,) = self.named(prefix)
        return span

    def steps(self):
        return [(span.attributes["outbox.step"], error_of(span)) for span in self.named("outbox step")]

    def runs(self, name):
        return [(span.attributes["outbox.outcome"], error_of(span)) for span in self.named(f"outbox run {name}")]


def error_of(span):
    assert (span.status.status_code is StatusCode.ERROR) == ("error.type" in span.attributes)
    return span.attributes.get("error.type")


def trace_of(span):
    return span.get_span_context().trace_id


def linked(span):
    return [link.context.span_id for link in span.links]


@pytest.fixture
def traces(app, timed):  # noqa: ARG001 - it redirects the app
    return Traces(app.outbox)


def test_each_step_has_one_span_however_often_it_is_replayed(timed, kit, traces):
    @timed.flow
    def order(self):
        self.step.run("charge", lambda: trace.get_current_span().set_attribute("amount", 7))
        self.step.transaction("book", lambda _: None)
        self.step.sleep("cook", 60)
        courier = self.step.start("dispatch", timed.value.s("bike"))
        self.step.call("pack", timed.value.s("box"))
        self.step.call("mail", timed.value.s("letter"), wait=False)
        courier.get()
        self.step.reply(self.step.receive("rate", "rating"), "thanks")
        self.step.wait_for("tip")

    result = order.delay()
    kit.run_for("5m")
    for name in ("rating", "tip"):
        timed.app.outbox.signal(result.id, name, signal_id=name)
        kit.run_for("5m")
    names = ["charge", "book", "cook", "dispatch", "pack", "mail", "rate", "reply to rating", "tip"]
    assert traces.steps() == [(name, None) for name in names]
    assert traces.runs("order")[-1] == ("succeeded", None)
    assert set(traces.runs("order")[:-1]) == {("suspended", None)}
    first, charge = traces.named("outbox run order")[0], traces.one("outbox step charge")
    assert (charge.parent.span_id, charge.attributes["amount"]) == (first.context.span_id, 7)
    assert first.attributes["outbox.waits_for"] == "sleep:cook"
    assert {trace_of(span) for span in traces.named(("outbox run", "outbox step"))} == {trace_of(first)}
    assert traces.one("outbox step pack").context.span_id in [one.parent.span_id for one in traces.named("outbox run")]


def test_overlapping_async_steps_have_their_own_spans_and_log_fields(timed, traces):
    seen = {}

    def note(name):
        seen[name] = (trace.get_current_span().name, log_context()["step"])

    async def note_later(name):
        await asyncio.sleep(0)
        note(name)

    @timed.app.task(name="order", bind=True)
    async def order(self):
        await asyncio.gather(self.step.run("a", note_later, "a"), self.step.run("b", note, "b"))

    order.delay()
    timed.work()
    assert seen == {name: (f"outbox step {name}", name) for name in "ab"}
    assert [span.parent.span_id for span in traces.named("outbox step")] == [
        traces.one("outbox run").context.span_id
    ] * 2


def test_a_step_is_an_error_in_the_tries_that_fail(timed, kit, traces):
    errors = [OSError("no answer for hunter2-secret"), RetryLater(timedelta(seconds=1))]

    def charge():
        if errors:
            raise errors.pop(0)

    @timed.app.task(name="order", bind=True, autoretry_for=[OSError], default_retry_delay=1)
    def order(self, password):  # noqa: ARG001
        self.step.run("charge", charge)
        with pytest.raises(StepTimeoutError):
            self.step.wait_for("tip", timeout=5)
        self.step.sleep("rest", 5)

    order.delay(password="hunter2-secret")  # noqa: S106 - it must not be exported
    kit.run_for("5m")
    tries = [("charge", "OSError"), ("charge", None), ("charge", None)]
    assert traces.steps() == [*tries, ("tip", "StepTimeoutError"), ("rest", None)]
    assert traces.runs("order")[:2] == [("retried", "OSError"), ("postponed", None)]
    assert not any(error for _outcome, error in traces.runs("order")[2:])
    assert "hunter2" not in "".join(span.to_json() for span in traces.named(""))


def _raise(error):
    raise error


@pytest.mark.parametrize(
    ("body", "options", "wanted"),
    [
        (lambda task: task.replace(task.app.signature("value", ["x"])), {}, ("replaced", None)),
        (lambda _: _raise(Ignore()), {}, ("ignored", None)),
        (lambda _: _raise(Reject(requeue=True)), {}, ("postponed", None)),
        (lambda task: task.retry(), {}, ("retried", None)),
        (lambda task: task.retry(exc=KeyError()), {}, ("retried", "KeyError")),
        (lambda task: task.retry(exc=KeyError(), throw=False), {}, ("retried", "KeyError")),
        (lambda _: _raise(Reject()), {}, ("failed", "Reject")),
        (lambda _: _raise(KeyError()), {}, ("failed", "KeyError")),
        (lambda _: None, {"before_start": lambda *_: _raise(KeyError())}, ("failed", "KeyError")),
    ],
)
def test_a_run_is_an_error_only_if_it_has_failed(timed, traces, body, options, wanted):
    timed._task("job", body, **options).delay()
    timed.work()
    assert traces.runs("job") == [wanted]


def test_a_terminated_run_and_its_step_are_not_errors(timed, traces):
    @timed.flow
    def order(self):
        self.step.run("charge", _raise, RunCancelledError())

    order.delay()
    with pytest.raises(RunCancelledError):
        timed.work()
    assert (traces.runs("order"), traces.steps()) == ([("interrupted", None)], [("charge", None)])


def test_each_call_of_a_batch_has_a_span_with_its_own_outcome(timed, kit, traces):
    fields = []

    @timed.app.task(name="index", batch=Batch(size=2, wait=1))
    def index(calls):
        fields.append(dict(log_context()))
        calls[1].fail(KeyError())

    index.delay(), index.delay()
    kit.run_for("1m")
    assert traces.runs("index") == [("succeeded", None), ("failed", "KeyError")]
    assert linked(traces.named("outbox run")[0]) == [traces.named("outbox enqueue")[1].context.span_id]
    assert (fields[0]["task_name"], "task_id" in fields[0]) == ("index", False)


def test_an_undo_and_an_error_link_are_in_their_workflows_trace(app, flows):
    traces = Traces(app.outbox)

    @flows.flow
    def order(self):
        self.step.add_undo("charge", flows.value.si("refund"))
        self.step.run("charge", int)
        raise ValueError("declined")

    order.apply_async(link_error=flows.errback.s())
    flows.work()
    assert {trace_of(traces.one(f"outbox run {name}")) for name in ("order", "value", "errback")} == {
        trace_of(traces.named("outbox enqueue")[0])
    }
    assert traces.one("outbox run value").parent.span_id == traces.one("outbox undo charge").context.span_id


def test_a_workflow_whose_caller_has_no_traces_stays_in_the_trace_of_its_first_run(app, flows):
    @flows.flow
    def order(self):
        self.step.add_undo("charge", flows.value.si("refund"))
        self.step.call("charge", flows.value.si("card"))
        raise ValueError("declined")

    order.delay()
    traces = Traces(app.outbox)
    flows.work()
    assert (len(traces.runs("order")), flows.ran("value")) == (2, ["card", "refund"])
    assert len(set(map(trace_of, traces.named("outbox run")))) == 1


def test_the_body_of_a_chord_is_in_the_trace_of_its_call(timed, traces):
    chord([timed.value.s(1), timed.value.s(2)], timed.total.s()).delay()
    timed.work()
    assert trace_of(traces.one("outbox run total")) == trace_of(traces.one("outbox enqueue"))


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_run_links_to_the_sender_of_the_signal_that_it_takes(app, flows, in_transaction):
    traces = Traces(app.outbox)

    @flows.flow
    def order(self):
        self.step.wait_for("accepted")
        self.step.wait_for("delivered")

    result = order.delay()
    for name in ("accepted", "delivered"):
        flows.work()
        if in_transaction:
            app.outbox.run_in_transaction("default", lambda _, name=name: app.outbox.signal(result.id, name))
        else:
            app.outbox.signal(result.id, name)
    flows.work()
    senders = [[span.context.span_id] for span in traces.named("outbox signal")]
    assert list(map(linked, traces.named("outbox run order"))) == [[], *senders]
    assert list(map(linked, traces.named("outbox step"))) == senders


def test_a_signal_keeps_its_sender_in_a_sql_row():
    sent = SqlSignal("order", Signal("id", "accepted", "1", sender="00-a-b-01"), None, "default")
    assert decode_row(encode_signal(sent), timedelta(0)).signal.sender == "00-a-b-01"


@pytest.mark.parametrize("way", ["a run for each signal", "one run", "replace"])
def test_an_entity_leaves_its_starters_trace(timed, traces, way):
    @timed.app.task(name="cart", bind=True, unique_key=lambda: "cart", unique_until="finished")
    def cart(self):
        while True:
            self.step.receive("next", "add")
            self.step.run("save", int)
            if way == "replace":
                self.replace(cart.si())

    with traces.request("starter") as starter:
        for _ in range(3):
            timed.app.outbox.signal(cart.s(), "add")
            if way != "one run":
                with trace.use_span(trace.INVALID_SPAN):
                    timed.work()
    timed.work()
    turns = list(map(trace_of, traces.named("outbox step save")))
    assert (turns[0], len(set(turns))) == (trace_of(starter), 3)
    for turn, sender in zip(traces.named("outbox step next"), traces.named("outbox signal"), strict=True):
        assert sender.context.span_id in linked(turn)


def test_any_other_loop_leaves_its_callers_trace_later(timed, traces):
    @timed.flow
    def renew(self, month):
        return month == MAX_TURNS or self.replace(renew.si(month + 1))

    renew.delay(0)
    timed.work()
    *earlier, last = traces.named("outbox run renew")
    assert set(map(trace_of, earlier)) == {trace_of(traces.one("outbox enqueue"))}
    assert (last.parent, linked(last)) == (None, [earlier[-1].context.span_id])


@pytest.mark.parametrize("way", ["retry", "call"])
def test_a_loop_of_retries_or_calls_leaves_its_callers_trace(timed, traces, way):
    @timed.app.task(name="poll", bind=True, max_retries=None)
    def poll(self):
        if way == "retry" and self.request.retries <= MAX_TURNS:
            raise self.retry(countdown=0)
        for _ in range(MAX_TURNS + 1 if way == "call" else 0):
            self.step.call("look", timed.value.s("x"))

    poll.delay()
    timed.work()
    traces_of_runs = list(map(trace_of, traces.named("outbox run poll")))
    assert len(set(traces_of_runs[:MAX_TURNS])) == 1 < len(set(traces_of_runs))


def test_a_loop_whose_waits_are_in_pages_stays_out_of_its_callers_trace(timed, traces):
    @timed.app.task(name="cart", bind=True, unique_key=lambda: "cart", unique_until="finished")
    def cart(self):
        while self.step.receive("next", "add").value:
            self.step.run("save", int)
        for name in "abc":
            self.step.run(name, int)
        self.step.wait_for("paid")

    with pages_of_two_steps():
        with traces.request("starter") as starter:
            result = cart.delay()
        for name, value in [*[("add", 1)] * 3, ("add", 0), ("paid", 0)]:
            timed.work()
            timed.app.outbox.signal(result.id, name, value)
        timed.work()
    assert [trace_of(run) == trace_of(starter) for run in traces.named("outbox run")] == [True] * 2 + [False] * 4


def test_no_span_has_a_secret_argument_that_is_in_a_steps_name(timed, kit, traces):
    @timed.app.task(name="order", bind=True)
    def order(self, token):
        self.step.add_undo(f"charge {token}", timed.value.s())
        self.step.run(f"charge {token}", int)
        self.step.sleep(f"rest {token}", 5)
        self.step.wait_for(f"confirm {token}")
        raise ValueError("declined")

    result = order.delay("hunter2-abc")
    kit.run_for("1m")
    timed.app.outbox.signal(result.id, "confirm hunter2-abc")
    kit.run_for("1m")
    assert traces.steps() == [("charge ***", None), ("rest ***", None), ("confirm ***", None)]
    assert traces.named("outbox run")[0].attributes["outbox.waits_for"] == "sleep:rest ***"
    assert traces.one("outbox undo").name == "outbox undo charge ***"
    assert "hunter2" not in "".join(
        span.to_json() for span in traces.named(("outbox run", "outbox step", "outbox undo"))
    )


SECRET_STEPS = {
    "string": ("token", lambda self, _: self.step.run("token", str, "hunter2-abc")),
    "dictionary": ("credentials", lambda self, _: self.step.run("credentials", dict, id="hunter2-abc")),
    "entry": ("log in", lambda self, _: self.step.run("log in", dict, token="hunter2-abc")),  # noqa: S106
    "signal": ("token", lambda self, _: self.step.wait_for("token")),
    "received signal": ("next", lambda self, _: self.step.receive("next", "token")),
    "argument": ("log in", lambda self, password: self.step.run("log in", str, f"as {password}")),
}


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("way", SECRET_STEPS)
def test_an_undo_does_not_show_the_secret_result_of_its_step(timed, kit, traces, cli, caplog, way, is_replaced):
    caplog.set_level("INFO")
    name, step = SECRET_STEPS[way]
    given = []

    @timed.app.task(name="release", autoretry_for=[ValueError], max_retries=1, default_retry_delay=1)
    def release(value, shop):
        given.append(value)
        raise ValueError(f"{shop} cannot release {value}")

    @timed.app.task(name="order", bind=True)
    def order(self, password):
        if password:
            self.step.add_undo(name, release.s("corner shop"))
            step(self, password)
            if is_replaced:
                self.replace(order.si(""))
        raise KeyError("declined")

    result = order.delay("hunter2-def")
    if "signal" in way:
        timed.app.outbox.signal(result.id, "token", "hunter2-abc")
    kit.run_for("1m")
    assert ["hunter2" in str(value) for value in given] == [True, True]
    (undo,) = timed.app.outbox.find_tasks(name="release")
    assert "corner shop cannot release" in undo.error
    shown = [span.to_json() for span in traces.named("")]
    shown += [str(cli("tasks", "show", undo.task_id, *form)) for form in ([], ["--json"])]
    assert re.findall(".{0,200}hunter2", "\n".join([*shown, caplog.text])) == []


def test_no_span_has_the_password_of_a_url_in_a_name_or_of_a_signal(timed, traces):
    @timed.flow
    def order(self):
        answer = self.step.wait_for("https://ann:hunter2@shop.test/")
        self.step.run("log in", _raise, ValueError(f"{answer['password']} is wrong"))

    result = order.delay()
    timed.work()
    timed.app.outbox.signal(result.id, "https://ann:hunter2@shop.test/", {"password": "hunter3-secret"})
    timed.work()
    assert traces.steps()[-1] == ("log in", "ValueError")
    assert "hunter" not in "".join(span.to_json() for span in traces.named(""))


def test_the_spans_of_a_call_name_its_queue_and_its_task(timed, kit, traces):
    result = timed.value.apply_async(["x"], queue="kitchen")
    kit.run_for("1m")
    sent, run = traces.one("outbox enqueue"), traces.one("outbox run")
    wanted = {"messaging.destination.name": "kitchen", "messaging.message.id": result.id, "outbox.task": "value"}
    assert wanted.items() <= sent.attributes.items() & run.attributes.items()
    assert [span.attributes["messaging.operation.type"] for span in (sent, run)] == ["send", "process"]
    assert run.parent.span_id == sent.context.span_id


@pytest.mark.parametrize("is_buffered", [False, True])
def test_the_producers_span_covers_the_write(timed, traces, monkeypatch, is_buffered):
    def send():
        if not is_buffered:
            return timed.value.delay("x")
        with timed.app.outbox.batch():
            return timed.value.delay("x")

    monkeypatch.setattr("outbox_core.tasks.api.enqueue_tasks", lambda *_: _raise(UnreachableError("down")))
    with pytest.raises(UnreachableError):
        send()
    assert error_of(traces.one("outbox enqueue")) == "UnreachableError"


@pytest.mark.promise("O04")
def test_log_fields_name_the_task_and_the_running_step(timed):
    seen = []

    def note():
        seen.append([log_context().get(name) for name in ("task_id", "task_name", "step")])

    @timed.flow
    def order(self):
        self.step.run("charge", note)
        self.step.run("charge", note)
        note()

    order.apply_async(task_id="order-17")
    timed.work()
    assert seen == [["order-17", "order", step] for step in ("charge", "charge #2", None)]
