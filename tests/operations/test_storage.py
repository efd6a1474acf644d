"""The doctor's projection of storage, and the cost of reviewing run records."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import bson
import pytest

from outbox_core.operations.health.checks import describe_storage, projected_events, projected_work
from outbox_core.operations.health.store import storage
from outbox_core.operations.health.store.storage import read_storage
from outbox_core.operations.retention.store.pruning import MongoRunRecords

HOUR = timedelta(hours=1)
DISK_RATIO = 0.6


@pytest.fixture
def database(mongo_harness):
    return mongo_harness.store.database


def finish(database, count, keep=None, **fields):
    """Store effects that have finished within a second or two, and return their bytes on disk."""
    began = datetime.now(UTC) - timedelta(minutes=15)
    documents = []
    for number in range(count):
        done_at = began + timedelta(milliseconds=number)
        common = {"tenant_id": "acme", "state": "done", "kind": "task", "bot_id": "a", "message": "x" * 500}
        retention = {"review_at": done_at + keep} if keep else {}
        documents.append({"_id": f"acme|{number}|a", "done_at": done_at, **common, **retention, **fields})
    database.trigger_effects.insert_many(documents)
    return DISK_RATIO * sum(len(bson.encode(one)) for one in documents)


@pytest.mark.parametrize(("fields", "hours"), [({}, 168), ({"keep": HOUR}, 1), ({"keep": HOUR, "keeps_id": True}, 130)])
def test_the_projection_follows_the_stored_retention(database, fields, hours):
    size = finish(database, 20, **fields)
    assert projected_work(read_storage(database), {}) == pytest.approx(size * hours, rel=0.1)


@pytest.mark.parametrize(("args", "days"), [({}, 90), ({"url": "https://example.com", "secret": "name"}, 7)])
def test_a_bots_record_counts_for_longer_than_a_webhooks(database, args, days):
    size = finish(database, 1, kind="launch")
    run = {"_id": "acme|0|a", "tenant_id": "acme", "bot_id": "a", "args": args}
    database.runs.insert_one(run)
    expected = 24 * (7 * size + days * DISK_RATIO * len(bson.encode(run)))
    assert projected_work(read_storage(database), {}) == pytest.approx(expected)


@pytest.mark.parametrize("count", [50, 1_000])
def test_a_burst_is_counted_from_a_part_of_it(database, monkeypatch, count):
    monkeypatch.setattr(storage, "_SAMPLED", 10)
    monkeypatch.setattr(storage, "_COUNTED", 100)
    finish(database, count)
    finished = read_storage(database).finished
    assert (len(finished), sum(one.weight for one in finished)) == (20, pytest.approx(count, rel=0.01))


def test_events_count_for_their_retention_or_else_by_the_day(database):
    recorded_at = datetime.now(UTC) - HOUR / 2
    database.board_events.insert_one({"tenant_id": "acme", "recorded_at": recorded_at, "data": "x" * 100_000})
    found = read_storage(database)
    assert projected_events(found, HOUR) == pytest.approx(100_000 * DISK_RATIO, rel=0.01)
    assert "history is 0.0 MB; events add 1.4 MB a day" in describe_storage(found, {}, None)
    assert describe_storage(found, {}, timedelta(days=10)).endswith("history is 14.4 MB")


def test_a_review_reads_only_the_records_that_are_due(database):
    now = datetime.now(UTC)
    others = [{"bot_id": "bot"}, {"review_at": now + HOUR}, {"finished_at": now}, {"bot_id": "weekly"}] * 100
    common = {"tenant_id": "acme", "bot_id": "brief", "finished_at": now - 2 * HOUR}
    every = [{}, {"review_at": now - HOUR}, *others]
    database.runs.insert_many({"_id": f"acme|{number}|a", **common, **own} for number, own in enumerate(every))
    database.command("profile", 2)
    try:
        due = MongoRunRecords(SimpleNamespace(database=database)).to_review(
            {"brief": HOUR, "weekly": 168 * HOUR}, now, 10
        )
    finally:
        database.command("profile", 0)
    profiled = database.system.profile.find_one({"command.find": "runs"})
    database.system.profile.drop()
    assert {run.event_id for run in due} == {"0", "1"}
    assert profiled["keysExamined"] < 10
