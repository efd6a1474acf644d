"""OUTBOX_DEAD_LETTER_RETENTION discards old dead letters, except those of called tasks."""

from datetime import UTC, datetime, timedelta

import pytest

from outbox_core import ConfigurationError, DefinitiveError, Match
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.operations.retention.ending import discard_old_letters
from outbox_core.settings import parse_settings
from outbox_core.testing import OutboxTest
from tests.acceptance.conftest import stack  # noqa: F401 - a fixture
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("E66")


def fail(*_):
    raise DefinitiveError("down")


def test_old_failures_of_bots_and_matches_are_discarded_and_those_of_tasks_are_kept(app):
    app.task(name="called", on=Match(types=["placed"]))(fail)
    app.task(name="uncalled", on=Match(types=["placed"]), ordering_key=fail)(lambda _event: None)
    with OutboxTest(app=app, bots={"crm": fail}) as kit:
        kit.subscribe("sync", "crm", types=["placed"])
        for event_id in ("old", "new"):
            kit.publish("placed", event_id=event_id)
            kit.run_for("40m")
        discard_old_letters(kit.outbox, timedelta(hours=1))
        failed = sorted((one.event_id, one.name) for one in kit.outbox.find_tasks(kind="all", state="failed"))
    assert failed == [("new", "called"), ("new", "crm"), ("new", "uncalled"), ("old", "called")]


@pytest.mark.parametrize("value", ["30", "5m"])
def test_a_short_retention_or_one_without_a_unit_is_refused(value):
    with pytest.raises(ConfigurationError, match="OUTBOX_DEAD_LETTER_RETENTION"):
        parse_settings({"OUTBOX_DEAD_LETTER_RETENTION": value})


@pytest.mark.long
def test_a_worker_discards_an_old_dead_event(stack):  # noqa: F811
    stack.app = "tests.flower.events_shop"
    outbox = stack.outbox
    outbox.ensure_schema()
    outbox.publish("placed", tenant="acme")
    outbox.store.database["board_events"].update_many({}, {"$set": {"type": 17}})
    outbox.drain_tenant("acme")
    outbox.store.database["trigger_effects"].update_many({}, {"$set": {"updated_at": datetime(2020, 1, 1, tzinfo=UTC)}})
    assert [letter.kind for letter in outbox.dead_letters()] == ["event"]
    stack.celery("worker", "-c1", name="one", CELERY_BROKER_URL=stack.broker_url, OUTBOX_DEAD_LETTER_RETENTION="30d")
    wait_until(lambda: not outbox.dead_letters().count(), 60)
    assert [record.why for record in outbox.tenant("acme").part(MongoAuditLog).rows()] == [
        "older than OUTBOX_DEAD_LETTER_RETENTION"
    ]
