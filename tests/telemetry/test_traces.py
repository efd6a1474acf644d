"""Each event's trace is its own, from its append over its drain to its run, on both stores."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from pymongo.write_concern import WriteConcern

from outbox_core.boards.api import Boards
from outbox_core.common.ids import join_key
from outbox_core.engine.model.dead_letters import DeadFilter, Settling
from outbox_core.engine.model.effect import CLOUDEVENTS
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.errors import DefinitiveError, RetryLater
from outbox_core.events.append import append_events, append_in_session
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.transaction import run_in_transaction
from outbox_core.operations.dead_letters import settle_dead_letters
from outbox_core.operations.replay import RateLimiter
from outbox_core.sources.cloudevents import read_json
from outbox_core.subscriptions.bots import Bot
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.telemetry.otel import MAX_CARRIER_CHARS, MAX_LINKS, OtelSpans
from tests.harness.base import ACME
from tests.harness.examples import new_event, subscription
from tests.harness.surroundings import as_observed
from tests.simulation.play import drain_whole, rows_of, run_turn, run_whole, until_all_settled

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from opentelemetry.sdk.trace import ReadableSpan

    from outbox_core.subscriptions.bots import Run
    from outbox_core.subscriptions.runtime import Runtime
    from tests.harness.base import Harness
    from tests.harness.on_mongo import MongoHarness


class Traced:
    """What was exported, and the surroundings of a process that exports it."""

    def __init__(self, harness: Harness) -> None:
        self._harness = harness
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.tracer = self.provider.get_tracer("the application")

    def runtime(self, bots: dict[str, Bot | Callable[..., object]] | None = None, **more: Any) -> Runtime:
        return replace(self._harness.runtime(bots, **more), spans=OtelSpans(lambda: self.provider))

    def spans(self, name: str = "") -> list[ReadableSpan]:
        return [span for span in self._exporter.get_finished_spans() if span.name.startswith(name)]

    def one(self, name: str) -> ReadableSpan:
        (span,) = self.spans(name)
        return span

    @contextmanager
    def request(self, name: str) -> Iterator[str]:
        """A request of the application; gives its trace id."""
        with self.tracer.start_as_current_span(name) as span:
            yield trace_of(span)

    def by_event(self, name: str) -> dict[str, ReadableSpan]:
        return {str(attributes(span)["messaging.message.id"]): span for span in self.spans(name)}


@pytest.fixture
def traced(harness: Harness) -> Traced:
    return Traced(harness)


def trace_of(span: Any) -> str:
    return f"{span.get_span_context().trace_id:032x}"


def id_of(span: ReadableSpan) -> int:
    return span.get_span_context().span_id


def attributes(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})


def links_of(span: ReadableSpan) -> set[str]:
    return {f"{link.context.trace_id:032x}" for link in span.links}


@pytest.mark.promise("O05")
@pytest.mark.scenario(23)
@pytest.mark.parametrize("way", ["drain and slice", "turn"])
def test_a_batch_of_two_requests_events_runs_each_in_the_trace_of_its_own_request(
    way: str, harness: Harness, traced: Traced
) -> None:
    store, runtime = harness.acme, traced.runtime({"bot": lambda _run: None})
    add_subscription(store, subscription("s"))
    with traced.request("A") as trace_a:
        append_events(store, runtime, [new_event("a1"), new_event("a2")])
    with traced.request("B") as trace_b:
        append_events(store, runtime, [new_event("b1")])
    append_events(store, runtime, [new_event("nobody")])
    if way == "turn":
        assert run_turn(store, runtime) is not None
    else:
        drain_whole(store, runtime)
        run_whole(store, runtime)
    runs = traced.by_event("outbox run bot")
    assert {event_id: trace_of(span) for event_id, span in runs.items()} == {
        "a1": trace_a,
        "a2": trace_a,
        "b1": trace_b,
        "nobody": trace_of(traced.spans("outbox append")[2]),
    }
    # Whole: the run hangs on the matching of its own event, that on the append, that on the request.
    matches = traced.by_event("outbox match")
    appends = {trace_of(span): span for span in traced.spans("outbox append")}
    for event_id, run in runs.items():
        append = appends[trace_of(run)]
        assert run.parent is not None
        assert run.parent.span_id == id_of(matches[event_id])
        assert matches[event_id].parent is not None
        assert matches[event_id].parent.span_id == id_of(append)
    batch = traced.one("outbox drain")
    assert links_of(batch) == set(appends)
    assert trace_of(batch) not in appends
    assert all(links_of(match) == {trace_of(batch)} for match in matches.values())
    assert [appends[trace_id].kind for trace_id in (trace_a, trace_b)] == [SpanKind.PRODUCER] * 2
    assert attributes(runs["b1"]) == {
        "messaging.system": "effect_outbox",
        "messaging.operation.type": "process",
        "messaging.operation.name": "run",
        "messaging.message.id": "b1",
        "outbox.tenant": ACME,
        "outbox.effect_id": f"{ACME}|b1|s",
        "outbox.bot": "bot",
        "outbox.attempt": 1,
        "outbox.outcome": "succeeded",
    }


@pytest.mark.promise("O05")
@pytest.mark.parametrize("transactional", [False, True])
def test_each_attempt_is_a_span_in_the_events_trace_and_agrees_with_its_effect(
    transactional: bool,  # noqa: FBT001 - a parameter
    harness: Harness,
    traced: Traced,
) -> None:
    def bot(run: Run) -> None:
        if run.attempt < 3:
            raise ValueError("no entry at https://user:hunter2@shop.test/")

    store = harness.acme
    runtime = traced.runtime({"bot": Bot(bot_id="bot", function=bot, transactional=transactional)})
    add_subscription(store, subscription("s"))
    with traced.request("A") as trace_a:
        append_events(store, runtime, [new_event("e")])
    drain_whole(store, runtime)
    until_all_settled(harness, store, runtime)
    tries = traced.spans("outbox run bot")
    assert [trace_of(span) for span in tries] == [trace_a] * 3
    assert [attributes(span)["outbox.attempt"] for span in tries] == [1, 2, 3]
    assert [span.status.status_code for span in tries] == [StatusCode.ERROR, StatusCode.ERROR, StatusCode.UNSET]
    (said,) = tries[0].events
    assert dict(said.attributes or {}) == {
        "exception.type": "ValueError",
        "exception.message": "no entry at https://***@shop.test/",
    }
    assert "hunter2" not in "".join(span.to_json() for span in traced.spans())


@pytest.mark.promise("O05")
def test_retry_later_does_not_mark_the_span_as_failed(harness: Harness, traced: Traced) -> None:
    def bot(_run: Run) -> None:
        raise RetryLater(timedelta(seconds=1))

    store, runtime = harness.acme, traced.runtime({"bot": bot})
    add_subscription(store, subscription("s"))
    append_events(store, runtime, [new_event("e")])
    run_turn(store, runtime)
    span = traced.one("outbox run bot")
    assert (span.status.status_code, span.events) == (StatusCode.UNSET, ())


@pytest.mark.promise("O05")
def test_what_a_bot_traces_and_appends_belongs_to_the_event_that_it_runs_for(harness: Harness, traced: Traced) -> None:
    def first(_run: Run) -> None:
        with traced.tracer.start_as_current_span("inside"):
            append_events(store, runtime, [new_event("second", type="follow-up")])

    store = harness.acme
    runtime = traced.runtime({"first": first, "then": lambda _run: None})
    add_subscription(store, subscription("one", bot_id="first", types=("thing",)))
    add_subscription(store, subscription("two", bot_id="then", types=("follow-up",)))
    with traced.request("A") as trace_a:
        append_events(store, runtime, [new_event("e")])
    drain_whole(store, runtime)
    run_whole(store, runtime)
    drain_whole(store, runtime)
    run_whole(store, runtime)
    inside, second = traced.one("inside"), traced.one("outbox run then")
    assert inside.parent is not None
    assert inside.parent.span_id == id_of(traced.one("outbox run first"))
    assert trace_of(inside) == trace_of(second) == trace_a


@pytest.mark.promise("O05")
def test_every_way_to_append_takes_the_context_of_its_caller_along(harness: Harness, traced: Traced) -> None:
    store, runtime = harness.acme, traced.runtime()
    boards = Boards(store, runtime)
    boards.create_board("board", ["todo", "done"])
    with traced.request("transaction") as in_transaction:
        run_in_transaction(store, runtime, lambda transaction: transaction.append(type="t", event_id="in-transaction"))
    with traced.request("card") as of_card:
        boards.create_card("board", "A card", event_id="card-opened")
    found = {event.event_id: event for event in store.part(MongoEventLog).read_after(0, 10)}
    traces = {event_id: event.trace["traceparent"].split("-")[1] for event_id, event in found.items()}
    assert traces == {"in-transaction": in_transaction, "card-opened": of_card}


@pytest.mark.promise("O05")
def test_an_append_in_a_session_of_the_callers_own_takes_its_context_along(mongo_harness: MongoHarness) -> None:
    traced, store = Traced(mongo_harness), mongo_harness.acme
    with (
        traced.request("session") as trace_id,
        mongo_harness.database.client.start_session() as session,
        session.start_transaction(write_concern=WriteConcern("majority")),
    ):
        append_in_session(store, traced.runtime(), [new_event("e")], session)
    (event,) = store.part(MongoEventLog).read_after(0, 1)
    assert event.trace["traceparent"].split("-")[1] == trace_id


@pytest.mark.promise("O05")
def test_an_effect_without_a_context_begins_a_trace_of_its_own_wherever_it_is_run(
    harness: Harness, traced: Traced
) -> None:
    """A Celery task may have a span of its own, in which rows of many traces run."""
    store, runtime = harness.acme, traced.runtime({"bot": lambda _run: None})
    add_subscription(store, subscription("s"))
    append_events(store, harness.runtime(), [new_event("e1"), new_event("e2")])
    drain_whole(store, harness.runtime())
    with traced.request("a task") as of_task:
        run_whole(store, runtime)
    runs = traced.spans("outbox run bot")
    assert len({trace_of(span) for span in runs} | {of_task}) == 3
    assert [links_of(span) for span in runs] == [{of_task}] * 2


@pytest.mark.promise("O05")
def test_a_context_that_comes_with_an_event_is_kept_and_linked(harness: Harness, traced: Traced) -> None:
    theirs = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    event = read_json(
        {
            "specversion": "1.0",
            "id": "1",
            "source": "/shop",
            "type": "order",
            "traceparent": theirs,
            "tracestate": "vendor=x",
        },
        harness.limits,
    )
    store, runtime = harness.acme, traced.runtime({"bot": lambda _run: None})
    add_subscription(store, subscription("s", sources=(CLOUDEVENTS,)))
    with traced.request("delivery") as delivery:
        append_events(store, runtime, [event])
    drain_whole(store, runtime)
    run_whole(store, runtime)
    assert links_of(traced.one("outbox append")) == {theirs.split("-")[1]}
    assert trace_of(traced.one("outbox append")) == delivery
    run = traced.one("outbox run bot")
    assert trace_of(run) == theirs.split("-")[1]
    assert run.get_span_context().trace_state.get("vendor") == "x"


@pytest.mark.promise("O05")
def test_a_replayed_drain_and_a_replayed_effect_stay_in_the_events_trace(harness: Harness, traced: Traced) -> None:
    """A second worker takes over a row whose first one died, and a second drain what the first one had matched."""
    store, runtime = harness.acme, traced.runtime({"bot": lambda _run: None})
    add_subscription(store, subscription("s"))
    with traced.request("A") as trace_a:
        append_events(store, runtime, [new_event("e")])
    drain_whole(store, runtime)
    (kept,) = (row["trace"] for row in rows_of(harness, ACME).values())
    (cursor,) = harness.raw("trigger_cursors", _id=ACME)
    harness.put_raw("trigger_cursors", {**cursor, "seq": 0, "rev": cursor["rev"] + 1})
    harness.change("event_sequences", ACME, undrained=True)
    drain_whole(store, runtime)
    assert [row["trace"] for row in rows_of(harness, ACME).values()] == [kept]
    store.effects.claim_due(1, worker="dead", lease=timedelta(seconds=60))
    harness.advance(timedelta(minutes=2))
    run_whole(store, runtime)
    run = traced.one("outbox run bot")
    assert trace_of(run) == trace_a
    assert attributes(run)["outbox.attempt"] == 2
    assert {trace_of(match) for match in traced.spans("outbox match")} == {trace_a}


@pytest.mark.promise("O05")
def test_replayed_effects_and_dead_events_run_in_the_trace_of_their_event(harness: Harness, traced: Traced) -> None:
    broken = [True]

    def bot(_run: Run) -> None:
        if broken[0]:
            raise DefinitiveError("no")

    store, runtime = harness.acme, traced.runtime({"bot": bot})
    add_subscription(store, subscription("s"))
    with traced.request("A") as trace_a:
        append_events(store, runtime, [new_event("failed")])
    with traced.request("B") as trace_b:
        append_events(store, runtime, [new_event("dead")])
    harness.change("board_events", join_key(ACME, "dead"), type=None)
    drain_whole(store, runtime)
    run_whole(store, runtime)
    assert {row["state"] for row in rows_of(harness, ACME).values()} == {"failed"}
    broken.clear()
    broken.append(False)
    harness.change("board_events", join_key(ACME, "dead"), type="thing")
    harness.advance(timedelta(seconds=1))
    said, all_of_them = OperatorRequest(by="ann", why="mended", operation="op"), DeadFilter(until=harness.now())
    report = settle_dead_letters(
        as_observed(store), runtime, Settling.REPLAY, said, all_of_them, limiter=RateLimiter(runtime, 1_000)
    )
    assert report.settled == 2
    run_whole(store, runtime)
    runs = [span for span in traced.spans("outbox run bot") if span.status.status_code is not StatusCode.ERROR]
    assert {attributes(span)["messaging.message.id"]: trace_of(span) for span in runs} == {
        "failed": trace_a,
        "dead": trace_b,
    }


HOSTILE: list[dict[str, Any]] = [
    {"traceparent": "not a context"},
    {"traceparent": "00-" + "0" * 32 + "-" + "0" * 16 + "-01"},
    {"traceparent": "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"},
    {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "tracestate": "=,;=" * 50},
    {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-" + "x" * 5_000},
    {"tracestate": "vendor=x"},
    {"baggage": "user=1", "x": "\x00\x01", "traceparent": "\u2028"},
]


@pytest.mark.promise("O05")
@pytest.mark.parametrize("carrier", HOSTILE)
def test_an_invalid_trace_carrier_is_harmless(carrier: dict[str, str], harness: Harness, traced: Traced) -> None:
    store, runtime = harness.acme, traced.runtime({"bot": lambda _run: None})
    add_subscription(store, subscription("s"))
    append_events(store, runtime, [replace(new_event("e"), trace=carrier), new_event("next")])
    drain_whole(store, runtime)
    run_whole(store, runtime)
    assert {row["state"] for row in rows_of(harness, ACME).values()} == {"done"}
    assert set(traced.by_event("outbox run bot")) == {"e", "next"}
    # It is handed on, and its trace mixes with no other.
    assert len({trace_of(span) for span in traced.spans("outbox run bot")}) == 2


@pytest.mark.promise("O05")
@pytest.mark.parametrize(
    "stored", [{"traceparent": 5}, {"traceparent": ["00"]}, {"traceparent": None}, "text", 7, None]
)
def test_an_effect_whose_stored_context_was_forged_runs_all_the_same(
    stored: object, harness: Harness, traced: Traced
) -> None:
    store, runtime = harness.acme, traced.runtime({"bot": lambda _run: None})
    add_subscription(store, subscription("s"))
    append_events(store, runtime, [new_event("e"), new_event("next")])
    drain_whole(store, runtime)
    harness.change("trigger_effects", f"{ACME}|e|s", trace=stored)
    run_whole(store, runtime)
    states = {name: row["state"] for name, row in rows_of(harness, ACME).items()}
    # One that is no carrier at all is parked with its row, as any that does not decode; it holds up no other.
    assert states["next|s"] == "done"
    assert states["e|s"] in {"done", "failed"}


def test_a_batch_is_linked_to_no_more_contexts_than_a_span_keeps(harness: Harness, traced: Traced) -> None:
    store, runtime = harness.acme, traced.runtime()
    carriers = [{"traceparent": f"00-{number:032x}-b7ad6b7169203331-01"} for number in range(1, MAX_LINKS + 30)]
    append_events(store, runtime, [replace(new_event(f"e{number}"), trace=one) for number, one in enumerate(carriers)])
    drain_whole(store, runtime)
    drained = traced.one("outbox drain")
    assert len(drained.links) == MAX_LINKS
    assert drained.dropped_links == 0
    assert attributes(drained)["messaging.batch.message_count"] == len(carriers)


def test_a_tracestate_that_is_too_long_is_left_out_and_the_append_goes_on(harness: Harness, traced: Traced) -> None:
    store, runtime = harness.acme, traced.runtime()
    entries = [(f"vendor{number}", "x" * 200) for number in range(MAX_CARRIER_CHARS // 200 + 1)]
    context = trace.SpanContext(
        int("0af7651916cd43dd8448eb211c80319c", 16),
        int("b7ad6b7169203331", 16),
        is_remote=True,
        trace_flags=trace.TraceFlags(1),
        trace_state=trace.TraceState(entries),
    )
    with trace.use_span(trace.NonRecordingSpan(context)):
        append_events(store, runtime, [new_event("e")])
    (event,) = store.part(MongoEventLog).read_after(0, 1)
    assert set(event.trace) == {"traceparent"}


class _Raises:
    """A provider, a tracer and a span of which every call raises."""

    def __getattr__(self, name: str) -> Any:
        raise RuntimeError(f"tracing is broken: {name}")


class _RaisesLate:
    """A tracer whose spans can be made, and raise at whatever is done with them then."""

    def get_tracer(self, *_given: object) -> _RaisesLate:
        return self

    def start_span(self, *_given: object, **_named: object) -> _Raises:
        return _Raises()


@pytest.mark.promise("O05")
@pytest.mark.parametrize("broken", [_Raises, _RaisesLate])
@pytest.mark.parametrize("fails", [False, True])
def test_tracing_that_raises_harms_nothing(broken: type, fails: bool, harness: Harness) -> None:  # noqa: FBT001
    def bot(_run: Run) -> None:
        ran.append(1)
        if fails:
            raise ValueError("no")

    ran: list[int] = []
    store = harness.acme
    runtime = replace(harness.runtime({"bot": bot}), spans=OtelSpans(broken))
    add_subscription(store, subscription("s"))
    context = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
    append_events(store, runtime, [replace(new_event("e"), trace=context)])
    drain_whole(store, runtime)
    run_whole(store, runtime)
    assert ran == [1]
    (row,) = rows_of(harness, ACME).values()
    assert (row["state"], row.get("last_error")) == (("pending", "ValueError: no") if fails else ("done", None))
    assert row["trace"] == context


@pytest.mark.promise("O05")
def test_without_a_provider_the_appenders_context_is_propagated(harness: Harness) -> None:
    """An application that has the API alone, behind a proxy that traces."""
    store = harness.acme
    runtime = replace(harness.runtime(), spans=OtelSpans(trace.NoOpTracerProvider))
    theirs = trace.SpanContext(17, 23, is_remote=True, trace_flags=trace.TraceFlags(1))
    with trace.use_span(trace.NonRecordingSpan(theirs)):
        append_events(store, runtime, [new_event("with")])
    append_events(store, runtime, [new_event("without")])
    with_, without = store.part(MongoEventLog).read_after(0, 2)
    assert with_.trace == {"traceparent": f"00-{17:032x}-{23:016x}-01"}
    assert without.trace == {}


def test_the_previous_trace_context_is_restored_after_a_block(harness: Harness, traced: Traced) -> None:
    def bot(_run: Run) -> None:
        raise ValueError("no")

    store, runtime = harness.acme, traced.runtime({"bot": bot})
    add_subscription(store, subscription("s"))
    with traced.request("A"):
        before = trace.get_current_span()
        append_events(store, runtime, [new_event("e")])
        run_turn(store, runtime)
        assert trace.get_current_span() is before
    # The caller's span is no cause of the run, and linked from it.
    run = traced.one("outbox run bot")
    assert links_of(run) == {trace_of(before)}
