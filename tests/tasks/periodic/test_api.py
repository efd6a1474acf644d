"""`schedule_task`, and what operators see and do."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from celery import Task, chain, group
from pymongo import AsyncMongoClient, MongoClient, WriteConcern

from outbox_core import InvalidInputError, ScheduleNotFoundError
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.events.store.schedules import MongoSchedules
from outbox_core.operations.metrics.prometheus import families
from outbox_core.tasks.periodic.firing import Entries, Firing
from outbox_core.tasks.periodic.store import MongoTaskSchedules

pytestmark = pytest.mark.promise("T21")

WHO = {"by": "ann", "why": "test"}
WHY = ("--why", "test")
HOUR = timedelta(hours=1)
MAJORITY = WriteConcern("majority")


@pytest.fixture
def runs():
    return []


@pytest.fixture
def report(app, runs):
    @app.task(name="report", bind=True, max_retries=1)
    def report(self, customer, *, fails=False, password=""):
        runs.append((customer, self.tenant, self.request.scheduled_for))
        if fails == "once" and not self.request.retries:
            raise self.retry(countdown=1)
        if fails is True:
            raise OSError(f"no printer for {password}")

    return report


@pytest.fixture
def stored(mongo_harness):
    return mongo_harness.database["schedules"]


def hours(runs):
    return [at.hour for _customer, _tenant, at in runs]


def make_due(stored, late=timedelta(seconds=1)):
    at = datetime.now(UTC) - late
    stored.update_many({}, {"$set": {"next_at": at, "fire_at": at}})


def firing(app):
    return Firing(app.outbox.store, app.outbox.runtime, Entries())


def test_each_occurrence_calls_the_task_with_its_time_and_tenant(app, kit, report, runs):
    first = app.outbox.schedule_task("r", report.s(42), cron="0 7 * * mon", timezone="Europe/Berlin", tenant="acme")
    assert first == datetime(2030, 1, 7, 6, tzinfo=UTC)
    kit.run_for("15d")
    assert [(one[:2], one[2].isoformat()) for one in runs] == [
        ((42, "acme"), "2030-01-07T07:00:00+01:00"),
        ((42, "acme"), "2030-01-14T07:00:00+01:00"),
    ]


@pytest.mark.parametrize("canvas", [chain, group])
def test_each_task_of_a_replacement_keeps_the_time(app, kit, report, runs, canvas):
    @app.task(name="reports", bind=True)
    def reports(self):
        return self.replace(canvas(report.si(customer) for customer in range(3)))

    app.outbox.schedule_task("r", reports.s(), cron="0 7 * * mon", timezone="Europe/Berlin")
    kit.run_for("7d")
    assert [at.isoformat() for _customer, _tenant, at in runs] == ["2030-01-07T07:00:00+01:00"] * 3


def test_a_retry_keeps_the_time_and_another_call_has_none(app, kit, report, runs):
    app.outbox.schedule_task("r", report.s(1, fails="once").set(countdown=5, expires=30), every="1h")
    report.delay(2)
    kit.run_for("61m")
    assert [at for _, _, at in runs] == [None, *[datetime(2030, 1, 1, 1, tzinfo=UTC)] * 2]


def test_setting_it_again_keeps_its_times_until_they_change_and_removing_ends_it(app, kit, report, runs):
    for customer in (1, 1, 2):
        app.outbox.schedule_task("r", report.s(customer), every="1h")
        kit.run_for("40m")
    app.outbox.schedule_task("r", report.s(3), every="3h")
    kit.run_for("3h")
    assert [(customer, at.hour) for customer, _, at in runs] == [(1, 1), (2, 2), (3, 5)]
    assert [app.outbox.unschedule_task("r") for _ in range(2)] == [True, False]
    assert kit.run_for("1d") == []


@pytest.mark.long_variants
@pytest.mark.parametrize("timing", [{"cron": "@hourly"}, {"every": "1h"}], ids=str)
@pytest.mark.parametrize(("catch_up", "ran"), [(False, [10]), (3, [8, 9, 10]), (True, list(range(1, 11)))])
def test_after_an_outage_the_last_occurrences_run_and_the_others_are_recorded(
    app, kit, report, runs, timing, catch_up, ran
):
    app.outbox.schedule_task("r", report.s(1), catch_up=catch_up, **timing)
    kit.advance("630m")
    kit.drain_and_run_all()
    schedule = app.outbox.task_schedule("r")
    assert (sorted(hours(runs)), schedule.missed, schedule.next_times[0].hour) == (ran, 10 - len(ran), 11)
    assert sum(one.number for one in schedule.occurrences) == 10


def test_a_new_timing_or_a_pause_keeps_what_was_due_and_adds_nothing(app, kit, report, runs):
    for name in "ab":
        app.outbox.schedule_task(name, report.s(name), cron="0 3 * * *", catch_up=True)
    kit.advance("6h")
    app.outbox.schedule_task("a", report.s("a"), cron="*/10 * * * *", catch_up=True)
    app.outbox.pause_schedule("b", **WHO)
    kit.run_for("10m")
    assert sorted((name, f"{at:%H:%M}") for name, _, at in runs) == [("a", "03:00"), ("a", "06:10"), ("b", "03:00")]


def test_a_pause_after_a_long_outage_keeps_the_newest_occurrence(app, kit, report, runs):
    app.outbox.schedule_task("r", report.s(1), cron="@hourly", catch_up=True)
    kit.advance("120h")
    app.outbox.pause_schedule("r", **WHO)
    kit.drain_and_run_all()
    assert max(at for *_, at in runs) == kit.now


def test_an_outage_that_ends_on_an_occurrence_runs_only_that_one(app, kit, report, runs):
    app.outbox.schedule_task("r", report.s(1), cron="@hourly")
    kit.advance("5h")
    kit.drain_and_run_all()
    assert hours(runs) == [5]


def test_a_schedule_behind_a_failed_task_of_its_ordering_key_is_failing(app, kit, report):
    app.outbox.schedule_task("r", report.s(1, fails=True).set(ordering_key="k"), every="1h")
    for duration in ("2h", "30h"):
        kit.run_for(duration)
        assert (app.outbox.task_schedule("r").state, app.outbox.overview().schedules.failing) == ("failing", 1)


def test_nothing_is_missed_while_a_worker_is_up(app, kit, report):
    app.outbox.schedule_task("r", report.s(1), every="1s")
    kit.advance("250500ms")
    fire = firing(app).fire
    while not fire(HOUR).wait_s:
        pass
    assert (len(kit.effects()), app.outbox.task_schedule("r").missed) == (250, 0)


def test_unique_until_finished_prevents_overlap_within_one_schedule(app, kit):
    @app.task(name="slow", bind=True)
    def slow(self):
        self.step.sleep("work", "150m")

    for name in "ab":
        app.outbox.schedule_task(name, slow.s().set(unique_until="finished"), every="1h")
    kit.run_for("4h")
    schedule = app.outbox.task_schedule("a")
    assert [one.outcome for one in schedule.occurrences] == ["stored", "merged", "merged", "stored"]
    assert (schedule.merged, len(kit.effects(bot_id="slow"))) == (2, 4)


def test_links_follow_each_occurrence(app, kit, report, runs):
    app.outbox.schedule_task("r", report.s(1).set(link=report.si(2)), every="1h")
    kit.run_for("2h")
    assert [customer for customer, _, _ in runs] == [1, 2, 1, 2]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"cron": "61 * * * *"}, "cron: '61 * * * *' is invalid"),
        ({"cron": "0 0 30 2 *"}, "is invalid"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"cron": 5}, "must be a text"),
        ({"cron": "@daily", "timezone": "Mars/Olympus"}, "not an IANA time zone"),
        ({"every": "10ms"}, "at least one second"),
        ({"every": "soon"}, "not a duration"),
        ({}, "either cron or every"),
        ({"cron": "@daily", "every": 5}, "either cron or every"),
        ({"every": 5, "catch_up": -1}, "catch_up"),
        ({"every": 5, "tenant": "a|b"}, "tenant"),
    ],
)
@pytest.mark.usefixtures("kit")
def test_bad_timing_gets_one_error_and_leaves_the_schedule(app, report, options, said):
    first = app.outbox.schedule_task("r", report.s(1), every="1h")
    with pytest.raises(InvalidInputError) as raised:
        app.outbox.schedule_task("r", report.s(1), **options)
    assert said in str(raised.value)
    assert app.outbox.task_schedule("r").next_times[0] == first


def test_calls_that_cannot_be_repeated_are_refused(app, kit, report):
    ordinary = app.task(name="ordinary", base=Task)(lambda: None)
    refused = {
        "cannot be stored as JSON": report.s(object()),
        "missing 1 required": report.s(),
        "is not durable": ordinary.s(),
        "schedule a task that starts it": chain(report.si(1), report.si(2)),
        "task_id cannot apply": report.s(1).set(task_id="one"),
        "a fixed time": report.s(1).set(expires=kit.now),
        "never merged": report.s(1).set(unique_until="finished", link=report.si(2)),
        "pass an id": report.s("x" * 2_000_000),
        "such as task.s": report,
    }
    for said, signature in refused.items():
        with pytest.raises(InvalidInputError, match=said):
            app.outbox.schedule_task("r", signature, every="1h")
    assert app.outbox.task_schedules() == []


def test_a_change_commits_with_the_callers_transaction(app, report, mongo_server):
    with MongoClient(mongo_server.url) as client, client.start_session() as session:
        for change, commits, names in [("set", False, []), ("set", True, ["r"]), ("", False, ["r"]), ("", True, [])]:
            session.start_transaction(write_concern=MAJORITY)
            if change:
                app.outbox.schedule_task("r", report.s(1), every="1h", session=session)
            else:
                app.outbox.unschedule_task("r", session=session)
            (session.commit_transaction if commits else session.abort_transaction)()
            assert [one.name for one in app.outbox.task_schedules()] == names


def test_async_code_can_change_schedules_in_its_transaction(app, report, mongo_server):
    async def change():
        await app.outbox.aschedule_task("old", report.s(1), every="1h")
        async with AsyncMongoClient(mongo_server.url) as client, client.start_session() as session:
            await session.start_transaction(write_concern=MAJORITY)
            await app.outbox.aschedule_task("new", report.s(1), every="1h", session=session)
            assert await app.outbox.aunschedule_task("old", session=session)
            assert [one.name for one in app.outbox.task_schedules()] == ["old"]
            await session.commit_transaction()

    asyncio.run(change())
    assert [one.name for one in app.outbox.task_schedules()] == ["new"]


def test_of_two_workers_that_read_one_revision_only_one_stores_a_call(app, report, stored, monkeypatch):
    app.outbox.schedule_task("r", report.s(1), every="1h")
    make_due(stored)
    read = list(app.outbox.store.part(MongoTaskSchedules).due("", (), datetime.now(UTC), 1, ()))
    app.outbox.schedule_task("r", report.s(2), every="1h")
    assert firing(app).fire(HOUR).schedules == 1
    monkeypatch.setattr(MongoTaskSchedules, "due", lambda *_: read)
    monkeypatch.setattr(MongoTaskSchedules, "due_among", lambda *_: read)
    assert firing(app).fire(HOUR).is_contended
    assert [task.arguments for task in app.outbox.find_tasks()] == ["customer=2"]
    assert len(app.outbox.task_schedule("r").occurrences) == 1


def test_a_schedule_that_does_not_advance_has_stored_no_call(app, report, stored, monkeypatch):
    app.outbox.schedule_task("r", report.s(1), every="1h")
    make_due(stored)
    with monkeypatch.context() as patch:
        patch.setattr(MongoTaskSchedules, "update", lambda *_: False)
        assert firing(app).fire_all() == 0
    assert list(app.outbox.find_tasks()) == []
    assert firing(app).fire_all() == 1


@pytest.mark.parametrize(
    "damage",
    [{"call": "{"}, {"call": 5}, {"timing": {"zone": "UTC", "cron": "x"}}, {"timing": {}}, {"recent": [1]}],
    ids=str,
)
def test_a_broken_schedule_delays_no_other_and_setting_it_repairs_it(app, report, stored, cli, damage):
    for name in "abc":
        app.outbox.schedule_task(name, report.s(name), every="1h")
    make_due(stored)
    stored.update_one({"name": "a"}, {"$set": damage})
    firing(app).fire_all()
    assert sorted(task.arguments for task in app.outbox.find_tasks()) == ['customer="b"', 'customer="c"']
    assert app.outbox.overview().schedules.failing == 1
    assert "broken" in cli("schedules", "show", "a")
    app.outbox.schedule_task("a", report.s("a"), every="1h")
    assert [one.state for one in app.outbox.task_schedules()] == ["active"] * 3


def test_a_schedule_in_an_open_transaction_delays_no_other(app, report, stored, mongo_server):
    for number in range(20):
        app.outbox.schedule_task(number, report.s(number), every="1h")
    make_due(stored)
    with MongoClient(mongo_server.url) as client, client.start_session() as session:
        session.start_transaction(write_concern=MAJORITY)
        app.outbox.schedule_task(3, report.s("new"), every="1h", session=session)
        assert firing(app).fire_all() == 19
        session.commit_transaction()
    assert firing(app).fire_all() == 1


def test_many_schedules_in_an_open_transaction_delay_no_later_one(app, report, stored, mongo_server):
    for number in range(30):
        app.outbox.schedule_task(number, report.s(number), every="1h")
    make_due(stored, timedelta(seconds=9))
    fire = firing(app).fire
    with MongoClient(mongo_server.url) as client, client.start_session() as session:
        session.start_transaction(write_concern=MAJORITY)
        client[stored.database.name]["schedules"].update_many({}, {"$set": {"missed": 1}}, session=session)
        assert fire(HOUR).schedules == 0
        app.outbox.schedule_task("later", report.s(1), every="1h")
        app.outbox.run_schedule("later", **WHO)
        assert fire(HOUR).schedules == 1


def test_an_operator_pauses_runs_and_resumes(app, kit, report, runs, cli):
    app.outbox.schedule_task("r", report.s(1, password="of-the-" + "printer"), cron="@hourly", tenant="acme")
    assert [cli("schedules", "pause", "r", *WHY, "--json")["changed"] for _ in range(2)] == [True, False]
    assert (
        app.outbox.schedule_task("r", report.s(2, password="of-the-" + "printer"), cron="@hourly", tenant="acme")
        is None
    )
    kit.run_for("150m")
    task_id = cli("schedules", "run", "r", *WHY, "--json")["task_id"]
    kit.drain_and_run_all()
    assert "is resumed" in cli("schedules", "resume", "r", *WHY)
    kit.run_for("1h")
    assert [f"{at:%H:%M}" for _, _, at in runs] == ["02:30", "03:00"]
    shown = cli("schedules", "show", "r")
    for text in ("at the start of every hour (UTC)", 'password="***"', "run by an operator; succeeded", task_id):
        assert text in shown
    assert "2030-01-01 04:00" in cli("schedules").replace("T", " ")
    codes = {row.code for row in app.outbox.tenant("acme").part(MongoAuditLog).rows(subject="r")}
    assert codes == {"schedule:paused", "schedule:resumed", "schedule:run"}
    cli("schedules", "remove", "r")
    with pytest.raises(ScheduleNotFoundError):
        app.outbox.pause_schedule("r", **WHO)


@pytest.mark.usefixtures("kit")
def test_a_name_in_several_tenants_needs_the_tenant_and_lists_have_pages(app, report, cli):
    for tenant in "abc":
        app.outbox.schedule_task("r", report.s(1), every="1h", tenant=tenant)
    app.outbox.schedule("a", "r", "@daily")
    assert "give the tenant" in cli("schedules", "pause", "r", *WHY, code=2)
    first = cli("schedules", "list", "--limit=2", "--json")
    second = cli("schedules", "list", "--after", first["next_after"], "--json")
    assert [one["tenant_id"] for page in (first, second) for one in page["task_schedules"]] == ["a", "b", "c"]
    own = cli("schedules", "list", "--tenant=a", "--json")
    assert (len(own["schedules"]), len(own["task_schedules"])) == (1, 1)
    assert list(app.outbox.tenants(having="schedules")) == ["a"]


def test_the_metrics_show_a_schedule_that_is_overdue_or_keeps_failing(app, kit, report):
    def health():
        samples = {one.name: one.value for family in families(app.outbox.overview()) for one in family.samples}
        state = app.outbox.task_schedule("r").state
        return state, samples["outbox_schedule_overdue_seconds"], samples["outbox_schedules_failing"]

    app.outbox.schedule_task("r", report.s(1, fails=True), every="1h")
    kit.advance("65m")
    assert health() == ("overdue", 300, 0)
    kit.drain_and_run_all()
    assert health() == ("active", 0, 0)
    kit.run_for("1h")
    assert health() == ("failing", 0, 1)
    app.outbox.schedule_task("r", report.s(1), every="1h")
    kit.run_for("1h")
    assert health() == ("active", 0, 0)


def test_a_restore_holds_the_missed_occurrence_for_review(app, report, stored, cli):
    app.outbox.schedule_task("r", report.s(1), every="1h")
    make_due(stored, 5 * HOUR)
    cli("restored", *WHY)
    assert [task.state for task in app.outbox.find_tasks()] == ["failed"]
    assert firing(app).fire_all() == 0


@pytest.mark.parametrize("count", [2_000, pytest.param(100_000, marks=pytest.mark.soak)])
def test_schedules_that_are_not_due_cost_an_idle_worker_nothing(app, report, stored, mongo_harness, count):
    database = mongo_harness.database

    def examined():
        database.command("profile", 2)
        app.outbox.finder.polling.poll([""], timedelta(seconds=1), timedelta(0), "app")
        firing(app).fire_all()
        app.outbox.store.part(MongoSchedules).due(100)
        app.outbox.store.part(MongoTaskSchedules).page("#entry|app|", "", 10)
        database.command("profile", 0)
        # The client also reads the server's clock from time to time.
        read = {"$in": [f"{database.name}.{name}" for name in ("schedules", "trigger_effects")]}
        commands = list(database["system.profile"].find({"ns": read}))
        database["system.profile"].drop()
        return len(commands), sum(one["keysExamined"] + one["docsExamined"] for one in commands)

    app.outbox.schedule_task("r", report.s(1), every="1h")
    model = stored.find_one()
    examined()
    before = examined()
    stored.insert_many({**model, "_id": f"#task|default|{number}", "name": str(number)} for number in range(count))
    assert examined() == before == (4, 0)


def test_the_state_that_is_shown_does_not_depend_on_how_its_note_begins(app, report, stored, cli):
    app.outbox.schedule_task("a", report.s("a"), every="1h")
    stored.update_one({"name": "a"}, {"$set": {"error": "broken pipe"}})
    assert "broken: broken pipe" in cli("schedules", "show", "a")
    app.outbox.pause_schedule("a", **WHO)
    shown = cli("schedules", "show", "a")
    assert ("paused by ann" in shown, shown.count("paused")) == (True, 1)
