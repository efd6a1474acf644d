"""An event records the event whose subscriber has published it."""

import pytest
from opentelemetry.sdk.trace import TracerProvider

from outbox_core import Batch, Cause, Match
from outbox_core.engine.model.causes import read_cause
from outbox_core.telemetry.otel import OtelSpans
from outbox_core.testing import OutboxTest
from tests.tasks.sql.erasing_events import site  # noqa: F401 - pytest uses it

# ruff: noqa: F811 - a fixture

pytestmark = pytest.mark.promise("E62")


def test_the_chain_passes_through_every_way_of_publishing(site, connection):
    outbox = site.outbox

    def publish(number, **options):
        outbox.publish(f"t{number}", event_id=f"e{number}", **options)

    def in_mongo(_event):
        with outbox.store.database.client.start_session() as session:
            session.with_transaction(lambda _: publish(2, session=session))

    def in_sql(_event):
        publish(3, session=connection)
        connection.commit()

    async def awaiting(_event):
        await outbox.apublish("t5", event_id="e5")

    child = site.task("child", lambda: publish(6))
    subscribers = [
        (lambda _event: publish(1), {}),
        (in_mongo, {}),
        (in_sql, {}),
        (lambda _event: publish(4), {"transactional": True}),
        (awaiting, {}),
        (lambda _event: child.delay().id, {}),
        (lambda _calls: publish(7, tenant="other"), {"batch": Batch(wait=0)}),
    ]
    for number, (function, options) in enumerate(subscribers):
        site.task(f"s{number}", function, on=Match(types=[f"t{number}"]), **options)
    publish(0)
    site.work()
    site.work()
    outbox.publish("unrelated", event_id="unrelated")
    detail = outbox.event("e7")
    expected = [Cause("default", f"e{number}", f"s{number}", number + 1) for number in reversed(range(7))]
    assert [event.cause for event in (detail.event, *detail.causes)] == [*expected, None]
    assert outbox.event("unrelated").event.cause is None
    assert site.cli("events", "show", "e7").partition("Caused by")[2].count("(succeeded)") == 7
    outbox.store.database["board_events"].delete_one({"event_id": "e2"})
    assert "3 earlier events" in site.cli("events", "show", "e7")


def _chain(length):
    def again(run):
        if run.event.seq < length:
            kit.publish("ping", event_id=run.event.seq + 1)

    kit = OutboxTest(bots={"again": again})
    kit.subscribe("loop", "again")
    kit.publish("ping", event_id=1, trace={"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"})
    kit.drain_and_run_all()
    return kit


@pytest.mark.long
@pytest.mark.parametrize(("length", "alarms"), [(100, []), (101, ["long_event_chain"]), (105, ["long_event_chain"])])
def test_a_chain_over_100_deep_raises_an_alarm_and_continues(length, alarms):
    outbox = _chain(length).outbox
    assert [condition.alarm for condition in outbox.overview().conditions] == alarms
    assert [condition.target.kind for condition in outbox.overview().conditions] == ["event"] * len(alarms)
    assert len(outbox.event(length).causes) == min(length - 1, 100)


def test_a_traced_drain_keeps_the_cause():
    first, second = _chain(2).events()
    second.trace.update(first.trace)
    with OtelSpans(TracerProvider).drained(second.tenant_id, second) as carrier:
        assert carrier["traceparent"] != first.trace["traceparent"]
        assert read_cause(carrier) == Cause("test", "1", "loop", 1)
