"""Cron schedules."""

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from click.testing import CliRunner

from outbox_core import InvalidInputError
from outbox_core.cli import outbox as command
from outbox_core.events.scheduling import fire_schedules
from outbox_core.settings import parse_settings
from outbox_core.testing import OutboxTest
from tests.harness.faults import Fault, FaultyStore, When

pytestmark = pytest.mark.promise("F05")
HOUR = timedelta(hours=1)


def times(test):
    return [f"{event.occurred_at:%d %H:%M}" for event in test.events()]


@pytest.mark.parametrize(
    ("start", "cron", "hours", "expected"),
    [
        ("03-30T00:00", "30 2 * * *", 72, ["30 01:30", "31 01:00", "01 00:30"]),
        ("03-31T00:00", "0,30 2,3 * * *", 9, ["31 01:00", "31 01:30"]),
        ("10-26T00:00", "30 2 * * *", 72, ["26 00:30", "27 00:30", "28 01:30"]),
        ("10-27T01:10", "30 2 * * *", 30, ["28 01:30"]),
        ("10-26T23:30", "@hourly", 3, ["27 00:00", "27 01:00", "27 02:00"]),
    ],
)
def test_daylight_saving_changes(start, cron, hours, expected):
    test = OutboxTest(bots={"work": lambda run: run.event.data}, start=datetime.fromisoformat(f"2030-{start}Z"))
    test.subscribe("s", "work", types=["nightly"], sources=["schedule"])
    test.outbox.schedule("test", "nightly", cron, timezone="Europe/Berlin", data={"a": 1})
    assert [one.result for one in test.run_for(hours * HOUR)] == [{"a": 1}] * len(expected)
    assert times(test) == expected


@pytest.mark.parametrize(("catch_up", "count"), [(False, 1), (True, 250)])
def test_missed_occurrences_even_if_the_schedule_is_set_again(caplog, catch_up, count):
    test = OutboxTest(bots={})
    test.outbox.schedule("test", "s", "@hourly", catch_up=catch_up)
    test.advance(250 * HOUR + timedelta(minutes=4))
    test.outbox.schedule("test", "s", "@hourly", catch_up=catch_up)
    test.drain_and_run_all()
    assert times(test) == sorted(set(times(test)))
    assert (len(times(test)), times(test)[-1]) == (count, "11 10:00")
    assert ("skipped its occurrences from 2030-01-01T01:00" in caplog.text) != catch_up


@pytest.mark.parametrize(
    ("cron", "outage", "expected", "has_skipped"),
    [
        ("1 0 * * *", timedelta(minutes=10), ["01 00:01"], False),
        ("1 0 * * *", 60 * HOUR, ["03 00:01"], True),
        ("1 0 * * *", 48 * HOUR + timedelta(minutes=2), ["03 00:01"], True),
        ("* 0-22 * * *", 3_650 * 24 * HOUR - timedelta(minutes=30), ["29 22:59"], True),
    ],
)
def test_the_latest_missed_occurrence_is_published_late_unless_a_newer_is_due(
    caplog, cron, outage, expected, has_skipped
):
    test = OutboxTest(bots={})
    test.outbox.schedule("test", "s", cron)
    test.advance(outage)
    test.drain_and_run_all()
    test.drain_and_run_all()
    assert (times(test), "skipped its occurrences" in caplog.text) == (expected, has_skipped)


def test_a_grace_that_is_set_skips_every_later_occurrence(caplog):
    test = OutboxTest(bots={}, limits=parse_settings({"OUTBOX_SCHEDULE_GRACE": "5m"}).limits)
    test.outbox.schedule("test", "s", "1 0 * * *")
    test.advance("10m")
    test.run_for("1d")
    assert times(test) == ["02 00:01"]
    assert "skipped its occurrences from 2030-01-01T00:01" in caplog.text


@pytest.mark.parametrize(
    "given",
    [
        *(
            {"cron": text}
            for text in ("", "daily", "61 * * * *", "0 0 30 2 *", "* * * * * *", "*/0 * * * *", "² * * * *")
        ),
        *({"timezone": name} for name in ("Berlin", "Europe", "", "../etc", "localtime", "\0", None)),
    ],
)
def test_an_invalid_expression_or_zone_is_refused_with_an_example(given):
    outbox = OutboxTest(bots={}).outbox
    with pytest.raises(InvalidInputError, match=f"{next(iter(given))}: .*for example"):
        outbox.schedule("test", "s", **{"cron": "@daily", **given})
    assert outbox.schedules("test") == []


@pytest.fixture
def overdue(app, mongo_harness):
    """A schedule with three missed occurrences."""
    first = datetime(app.outbox.schedule("acme", "s", "@yearly", catch_up=True).next_at.year - 3, 1, 1, tzinfo=UTC)
    mongo_harness.change("schedules", "acme|s", next_at=first, check_at=first)
    return mongo_harness


def test_concurrent_sweeps_append_each_occurrence_once(overdue):
    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(lambda _: fire_schedules(overdue.store, overdue.runtime()), range(4))) == 1
    assert len(overdue.raw("board_events", source="schedule")) == 3


def test_a_sweep_does_not_undo_a_concurrent_change(app, overdue):
    changed = []
    change = Fault(
        "schedules.update",
        When.BEFORE,
        None,
        then=lambda: changed.append(app.outbox.schedule("acme", "s", "0 0 29 2 *")),
    )
    fire_schedules(FaultyStore(overdue.store, change), overdue.runtime())
    assert app.outbox.schedules("acme") == changed


def test_a_damaged_schedule_stops_no_other(app, overdue, caplog):
    overdue.put_raw("schedules", {"_id": "acme|bad", "tenant_id": "acme", "schedule_id": "bad", "cron": 5})
    fire_schedules(overdue.store, overdue.runtime())
    assert "schedule 'acme|bad' appends no events" in caplog.text
    assert len(overdue.raw("board_events")) == 3
    app.outbox.schedule("acme", "bad", "@daily")
    assert len(app.outbox.schedules("acme")) == 2


def test_commands(mongo_server, mongo_harness, echo):
    def run(*words, code=0, tenant="acme"):
        env = {"OUTBOX_MONGO_URL": mongo_server.url, "OUTBOX_MONGO_DB": mongo_harness.database.name}
        result = CliRunner().invoke(command, [*words, "--tenant", tenant], env=env)
        assert result.exit_code == code, result.output
        return result.output

    assert "type report" in run("schedules", "set", "s", "@daily", "--type=report", "--catch-up", '--data={"$a": 1}')
    assert "not JSON" in run("schedules", "set", "s", "@daily", "--data={", code=2)
    assert "catch up" in run("schedules", "list")
    assert [one["data"] for one in json.loads(run("schedules", "list", "--json"))["schedules"]] == [{"$a": 1}]
    assert "no schedule" in run("schedules", "remove", "s", code=1, tenant="other")
    assert "removed" in run("schedules", "remove", "s")
    run("subscriptions", "add", "s", "--bot=b", "--allow-unknown-bot", "--delay=10m")
    assert "delay: 1h" in run("subscriptions", "update", "s", "--delay=1h")
    echo.apply_async(task_id="t", tenant="acme", ordering_key="k")
    assert "is cancelled" in run("effects", "cancel", "acme|#task|t", "--why=x", "--by=me")
    assert "is done" in run("effects", "cancel", "acme|#task|t", "--why=x", "--by=me", code=1)
