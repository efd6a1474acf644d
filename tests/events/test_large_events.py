"""An event that `publish` accepts reaches its task, whatever the limit and the serializer."""

from itertools import product

import pytest
from celery import Celery

from outbox_core import Batch, InvalidInputError, Match, install
from outbox_core.common.limits import EVENT_BYTES_CEILING, MAX_JSON_DEPTH, Limits
from outbox_core.tasks import serialization
from outbox_core.testing import OutboxTest
from tests.events.publishing import largest, nested

pytestmark = pytest.mark.promise("E70")

SAVED = Match(types=["saved"])


def subscribers(serializer):
    app = Celery(set_as_current=False)
    app.conf.update(task_serializer=serializer, accept_content=["json", serializer])
    install(app, durable="*")
    seen = {}

    @app.task(name="retried", on=SAVED, bind=True, shared=False)
    def retried(self, event):
        if not self.request.retries:
            raise self.retry(countdown=1)
        seen["retried"] = event["data"]

    @app.task(name="debounced", on=SAVED, unique_key=lambda event: event["type"], debounce=5, shared=False)
    def debounced(event):
        seen["debounced"] = event["data"]

    @app.task(name="batched", on=SAVED, batch=Batch(size=5, wait="1s"), shared=False)
    def batched(calls):
        seen["batched"] = calls[-1].args[0]["data"]

    @app.task(name="keyword", shared=False)
    def keyword(payload, **_):
        seen["keyword"] = payload["data"]

    return app, seen


@pytest.mark.long
@pytest.mark.parametrize(
    ("serializer", "limit"),
    [
        *product(("json", "pickle"), (1_000, 300_000)),
        ("yaml", 1_000),
        pytest.param("yaml", 300_000, marks=pytest.mark.soak),
    ],
)
def test_the_largest_and_deepest_event_reaches_every_kind_of_subscriber(serializer, limit):
    app, seen = subscribers(serializer)
    data = largest(limit)
    with OutboxTest(app=app, limits=Limits(max_event_bytes=limit)) as kit:
        kit.subscribe("own", "keyword", args_var="payload", vars={"fixed": "x" * 2_000})
        for refused in (largest(limit + 2), nested(1, MAX_JSON_DEPTH + 1)):
            with pytest.raises(InvalidInputError):
                kit.publish("saved", refused)
        kit.publish("saved", {"small": True})
        kit.run_for(2)
        kit.publish("saved", data, subject="λ" * 500)
        kit.run_to_the_end()
        assert kit.dead_letters == []
    assert seen == dict.fromkeys(("retried", "debounced", "batched", "keyword"), data)


def test_only_the_event_is_exempt_from_the_limit_of_a_call(monkeypatch):
    monkeypatch.setattr(serialization, "MAX_CALL_BYTES", 1_000)
    event = {**dict.fromkeys(("event_id", "seq", "source", "type", "action", "subject")), "data": largest(200_000)}
    oversized = {**event, "data": "x" * 2 * EVENT_BYTES_CEILING}
    assert serialization.encode_call({"args": [event], "kwargs": {}}, "json", Limits(), "acme").chunks
    for args in ([event, event], [oversized]):
        with pytest.raises(InvalidInputError, match="above the limit"):
            serialization.encode_call({"args": args, "kwargs": {}}, "json", Limits(), "acme")


def test_raising_the_limit_of_events_does_not_lower_that_of_calls():
    app, seen = subscribers("json")
    with OutboxTest(app=app, limits=Limits(max_event_bytes=300_000)) as kit:
        app.tasks["keyword"].delay({"data": "x" * 400_000})
        kit.drain_and_run_all()
    assert len(seen["keyword"]) == 400_000
