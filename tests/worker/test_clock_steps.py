"""Work continues after MongoDB's clock has gone back, and doctor says what does not."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from outbox_core import DurableTask, Match, install
from outbox_core.engine.limits.controls import Controls, KnownControls
from outbox_core.engine.limits.limiters import RESERVED_FOR, Offer, Permit, PermitRequest
from outbox_core.engine.limits.quotas import Quota
from outbox_core.engine.model.server_clock import Timed
from outbox_core.errors import TransientError
from outbox_core.local.memory.clock import MemoryClock
from outbox_core.operations.health.checks import clock_difference, future_times
from outbox_core.operations.health.doctor import Doctor
from outbox_core.operations.health.store.future_times import MongoFutureTimes
from outbox_core.schema.lease import SchemaLease
from outbox_core.subscriptions.bots import Bot
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.testing import OutboxTest
from outbox_core.worker.upkeep import clock_steps
from outbox_core.worker.upkeep.clock_steps import ClockSteps
from tests.harness.lifecycle import register
from tests.harness.on_mongo import MongoHarness
from tests.harness.workers import report
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("E31")

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


def start_worker(outbox):
    """Make the correction of a worker that starts."""
    steps = ClockSteps(outbox.store, outbox.runtime)
    while steps.is_due:
        steps.correct()


def go_back(kit, delta):
    kit._clock.advance(-delta)
    start_worker(kit.outbox)


@pytest.fixture
def runs():
    return []


@pytest.fixture
def note(app, runs):
    return app.task(name="note", bind=True)(lambda self: runs.append(self.request.scheduled_for))


@pytest.fixture(params=["memory", "mongo"])
def clock(request, app):
    """The server's clock of either store."""
    if request.param == "memory":
        kit = request.getfixturevalue("kit")
        return SimpleNamespace(advance=kit.advance, step_server_clock_back=lambda delta: kit._clock.advance(-delta))
    return MongoHarness(app.outbox.store.database)


# Schedules


@pytest.mark.long
@pytest.mark.parametrize("timing", [{"every": "10m"}, {"cron": "*/10 * * * *"}], ids=str)
def test_a_frequent_schedule_runs_in_each_pass_through_an_hour(app, kit, note, runs, timing):
    app.outbox.schedule_task("note", note.s(), **timing)
    for _ in range(3):
        kit.run_for("1h")
        go_back(kit, HOUR)
    kit.run_for("2h")
    assert [at.minute for at in runs] == [10, 20, 30, 40, 50, 0] * 5


def test_an_entry_of_beat_schedule_continues(app, note, runs):
    install(app, periodic=True)
    app.conf.beat_schedule = {"note": {"task": note.name, "schedule": 600}}
    with OutboxTest(app=app, bots={}) as kit:
        kit.run_for("1h")
        go_back(kit, HOUR)
        kit.run_for("1h")
    assert len(runs) == 12


@pytest.mark.long
@pytest.mark.parametrize(
    ("cron", "step"), [("* * * * *", 3 * MINUTE), ("0 * * * *", 30 * MINUTE), ("0,10,20 1 * * *", 2 * HOUR)]
)
def test_no_time_is_called_twice_after_a_short_step_or_by_a_rare_schedule(app, kit, note, runs, cron, step):
    app.outbox.schedule_task("note", note.s(), cron=cron)
    kit.run_for("2h")
    before = len(runs)
    go_back(kit, step)
    kit.run_for(step + (MINUTE if cron == "* * * * *" else DAY))
    assert len(runs) > before
    assert runs == sorted(set(runs))
    recorded = [one.at for one in app.outbox.task_schedule("note").occurrences]
    assert len(recorded) == len(set(recorded))


def test_a_daily_schedule_calls_the_days_that_the_wrong_clock_skipped_and_none_twice(app, kit, note, runs):
    app.outbox.schedule_task("note", note.s(), cron="0 7 * * *")
    kit.advance(3 * DAY)
    kit.drain_and_run_all()
    go_back(kit, 3 * DAY)
    kit.run_for("5d")
    assert [at.day for at in runs] == [3, 1, 2, 4, 5]


def test_a_schedule_that_was_set_or_run_by_hand_while_the_clock_was_ahead_continues(app, kit, note, runs, cli):
    kit.advance(DAY)
    app.outbox.schedule_task("note", note.s(), cron="0 7 * * *")
    cli("schedules", "run", "note", "--why", "test")
    go_back(kit, DAY)
    kit.run_for("8h")
    assert [(at.day, at.hour) for at in runs] == [(1, 0), (1, 7)]


@pytest.mark.parametrize(("cron", "events"), [("*/10 * * * *", 18), ("30 0 * * *", 1)])
def test_a_schedule_of_events_follows_the_same_rules(app, kit, cron, events):
    app.outbox.schedule("acme", "tick", cron)
    kit.run_for("1h")
    go_back(kit, HOUR)
    kit.run_for("2h")
    assert len(list(app.outbox.find_events(tenant="acme"))) == events


def test_a_worker_that_starts_completes_an_interrupted_correction(app, kit, note, runs, monkeypatch):
    monkeypatch.setattr(clock_steps, "_PAGE", 4)
    monkeypatch.setattr("outbox_core.operations.health.store.future_times._SAMPLE", 2)
    kit.advance(HOUR)
    for number in range(10):
        app.outbox.schedule_task(f"note-{number}", note.s(), every="1m")
    schedules = app.outbox.store.part(MongoTaskSchedules)
    page = schedules.page

    def killed_after_first_page(prefix, after, limit):
        if after:
            raise KeyboardInterrupt
        return page(prefix, after, limit)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(schedules, "page", killed_after_first_page)
        go_back(kit, HOUR)
    start_worker(app.outbox)
    kit.run_for("1m")
    assert len(runs) == 10


@pytest.mark.usefixtures("clock")
def test_nothing_changes_while_the_clock_is_right(app, note, caplog):
    app.outbox.schedule_task("often", note.s(), every="1m")
    app.outbox.schedule_task("rarely", note.s(), cron="0 0 29 2 *")
    app.outbox.schedule("acme", "tick", "@daily")
    note.apply_async(countdown=3_600)
    app.outbox.store.workers.record(report())
    start_worker(app.outbox)
    assert "gone back" not in caplog.text
    assert future_times(app.outbox.store) is None


# Limits


def grant(store, quota, name, count=10):
    now = store.maintenance.now()
    offers = [Permit(f"{name}-{number}", name, now + RESERVED_FOR) for number in range(count)]
    request = PermitRequest(quota=quota, tenant_id="acme", queue="q", count=count, offers=list(map(Offer, offers)))
    limiter = store.limiters.grant({quota.key: request})[quota.key]
    return sum(permit.claim_id == name for permit in limiter.permits)


def test_a_rate_continues_and_is_not_exceeded(harness):
    store = harness.store
    quota = Quota("mail", rate_limit="1/m")
    assert grant(store, quota, "before") == 1
    harness.step_server_clock_back(HOUR)
    assert store.part(MongoFutureTimes).correct(Timed.LIMITS, harness.now()) == 1
    assert grant(store, quota, "at once") == 0
    harness.advance(MINUTE + timedelta(seconds=1))
    assert grant(store, quota, "later") == 1


def test_a_permit_whose_claim_is_over_ends_as_usual(harness):
    grant(harness.store, Quota("mail", concurrency=1), "before")
    harness.step_server_clock_back(HOUR)
    harness.store.part(MongoFutureTimes).correct(Timed.LIMITS, harness.now())
    (permit,) = harness.store.limiters.read("mail").permits
    row = {"state": "pending", "claim_id": None}
    assert (permit.effect_id, permit.claim_id) == ("before-0", "before")
    assert permit.has_ended(row, harness.now() + 2 * RESERVED_FOR)


def test_only_a_hold_that_was_over_is_removed(harness):
    store = harness.store
    effects = harness.acme.effects
    effects.hold_limiter("over", MINUTE, "task")
    effects.hold_limiter("in-force", 10 * MINUTE, "task")
    harness.advance(2 * MINUTE)
    for key in ("over", "in-force", "new"):
        grant(store, Quota(key, rate_limit="1/s"), "before")
    harness.step_server_clock_back(HOUR)
    effects.hold_limiter("new", MINUTE, "task")
    store.part(MongoFutureTimes).correct(Timed.LIMITS, harness.now())
    assert store.limiters.controls().holds.keys() == {"in-force", "new"}
    assert "outbox limits release" in future_times(store).fix


def test_a_worker_forgets_the_waits_that_it_has_noted():
    now = datetime(2030, 1, 1, tzinfo=UTC)
    quota = Quota("mail", rate_limit="1/m")
    known = KnownControls()
    known.update(Controls(), now)
    known.note_wait("mail", now, 30)
    known.note_filling("queue", "acme", now, 30)
    known.note_unknown("queue", now)
    known.update(Controls(), now - HOUR)
    assert not known.is_closed(quota)
    assert not known.is_filling("queue", "acme")
    assert not known.is_unknown("queue")


# Calls and other records


def test_calls_that_were_due_run_in_their_order_and_the_others_keep_their_times(app, clock, work):
    ran = []
    job = app.task(name="job")(lambda name: ran.append(name))  # noqa: PLW0108
    for name in "cab":
        job.delay(name)
        job.apply_async([name.upper()], ordering_key="key")
        clock.advance(timedelta(seconds=1))
    job.apply_async(["later"], countdown=600)
    clock.step_server_clock_back(HOUR)
    work()
    assert ran == []
    steps = ClockSteps(app.outbox.store, app.outbox.runtime)
    steps.note_polled(tick_is_ahead=True)
    steps.correct()
    job.delay("new")
    for _ in range(3):
        app.outbox.tenant("default").effects.unblock()
        work()
    assert [name for name in ran if name.islower()] == ["c", "a", "b", "new"]
    assert [name for name in ran if name.isupper()] == ["C", "A", "B"]
    assert future_times(app.outbox.store).text.endswith("have times in its future: calls")


def test_a_lease_lasts_its_usual_length_and_a_released_call_is_due(app, clock, echo):
    effects = app.outbox.tenant("default").effects
    leases = app.outbox.store.maintenance.leases
    echo.delay()
    claim = effects.claim_due(1, worker="lost", lease=10 * MINUTE, default_queue="celery")
    clock.step_server_clock_back(HOUR)
    start_worker(app.outbox)
    assert (len(leases.overdue(9 * MINUTE)), len(leases.overdue(11 * MINUTE))) == (0, 1)
    effects.release(claim, [claim.effects[0].effect_id])
    assert effects.claim_due(1, worker="other", lease=MINUTE, default_queue="celery").effects


def test_a_killed_worker_does_not_stay_alive(app, clock):
    app.outbox.store.workers.record(report())
    clock.step_server_clock_back(HOUR)
    start_worker(app.outbox)
    clock.advance(MINUTE)
    assert not app.outbox.workers()[0].alive


def test_a_subscription_that_was_declared_while_the_clock_was_ahead_gets_events(app, clock, work):
    got = []
    app.task(name="earlier", on=Match(types=["placed"]))(lambda _event: None)  # Unmatched events are caught up anyway.
    app.outbox.declare_subscriptions()
    clock.advance(2 * HOUR)
    app.task(name="confirm", on=Match(types=["placed"]))(lambda event: got.append(event["event_id"]))
    app.outbox.declare_subscriptions()
    clock.step_server_clock_back(HOUR)
    start_worker(app.outbox)
    clock.advance(timedelta(seconds=1))
    app.outbox.append("acme", type="placed", event_id="order-1")
    app.outbox.drain_tenant("acme")
    work("acme")
    assert got == ["order-1"]


@pytest.fixture(params=["declared", "shared"])
def subscriber(request, app, clock, work, monkeypatch):
    """Subscribe for all tenants, after the event `old` was drained, and then set the clock back."""
    got = []
    placed = Match(types=["placed"])

    def publish(event_id):
        clock.advance(timedelta(seconds=1))
        app.outbox.append("acme", type="placed", event_id=event_id)
        clock.advance(timedelta(seconds=1))

    def deliver():
        app.outbox.drain_tenant("acme")
        work("acme")

    app.task(name="earlier", on=placed)(lambda _event: None)  # Unmatched events are caught up anyway.
    app.outbox.declare_subscriptions()
    clock.advance(2 * HOUR)
    publish("old")
    deliver()
    if request.param == "declared":
        app.task(name="confirm", on=placed)(lambda event: got.append(event["event_id"]))
        app.outbox.declare_subscriptions()
    else:
        monkeypatch.setattr(app.outbox.runtime.bots, "_handlers", {})
        app.outbox.runtime.bots.add(Bot(bot_id="confirm", function=lambda run: got.append(run.event.event_id)))
        app.outbox.subscribe("*", "confirm", "confirm", types=["placed"])
    clock.step_server_clock_back(HOUR)
    return SimpleNamespace(got=got, publish=publish, deliver=deliver)


@pytest.mark.long_variants
@pytest.mark.parametrize("is_drained_first", [True, False])
def test_a_subscription_gets_the_events_between_the_step_and_the_correction_once(app, subscriber, is_drained_first):
    subscriber.publish("between")
    if is_drained_first:
        subscriber.deliver()
    start_worker(app.outbox)
    app.outbox.declare_subscriptions()
    subscriber.publish("after")
    subscriber.deliver()
    assert sorted(subscriber.got) == ["after", "between"]
    assert not app.outbox.audit("acme").findings


@pytest.mark.parametrize("subscriber", ["shared"], indirect=True)
def test_a_corrected_subscription_that_is_enabled_again_gets_only_later_events(app, subscriber, cli):
    start_worker(app.outbox)
    cli("subscriptions", "disable", "--tenant", "*", "confirm")
    subscriber.publish("while-disabled")
    cli("subscriptions", "enable", "--tenant", "*", "confirm")
    subscriber.publish("after")
    subscriber.deliver()
    assert subscriber.got == ["after"]


def test_a_consumer_is_polled_again(harness):
    register(harness.acme, "search")
    harness.step_server_clock_back(HOUR)
    assert "consumers" in future_times(harness.store).text
    harness.store.part(MongoFutureTimes).correct(Timed.CONSUMERS, harness.now())
    (cursor,) = harness.raw("lifecycle_consumer_cursors")
    assert cursor["next_poll_at"] <= harness.now()


def test_the_schema_lease_of_a_killed_process_is_taken_over(mongo_harness):
    assert SchemaLease(mongo_harness.database).take()
    mongo_harness.database["schema_versions"].update_one(
        {"_id": "lease"}, {"$set": {"until": mongo_harness.now() + HOUR}}
    )
    other = SchemaLease(mongo_harness.database)
    assert other.take()
    other.release()


# Noticing the step


def test_a_running_worker_notices_the_step_and_corrects_the_calls_of_slow_senders(app, kit, echo, work):
    own_clock = MemoryClock(frozen=True)
    steps = ClockSteps(app.outbox.store, replace(app.outbox.runtime, clock=own_clock))

    def poll(seconds):
        own_clock.sleep(seconds)
        kit.advance(seconds)
        steps.note_polled(tick_is_ahead=False)
        was_due = steps.is_due
        steps.correct()
        return was_due

    assert [poll(1), poll(1)] == [True, False]
    kit._clock.advance(-HOUR)
    assert poll(1)
    kit.advance(HOUR)
    late = echo.delay(1)
    kit._clock.advance(-HOUR)
    assert poll(10)
    work()
    assert app.outbox.task(late.id).task.state == "succeeded"
    assert [poll(100), poll(10)] == [True, False]


def test_a_failure_delays_only_its_own_kind_and_is_retried(app, kit, monkeypatch):
    store = app.outbox.store
    corrected = []

    def correct(kind, *_times):
        corrected.append(kind)
        if len(corrected) == 1:
            raise TransientError("locked")
        return 0

    monkeypatch.setattr(store.part(MongoFutureTimes), "correct", correct)
    steps = ClockSteps(store, app.outbox.runtime)
    for _ in range(3):
        steps.correct()
        kit.advance(10)
    assert corrected == [*Timed, *Timed]


@pytest.mark.long
def test_a_real_worker_goes_on_with_schedules_limits_and_calls(deploy):
    shop = deploy()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(
            "from outbox_core import DurableTask\n"
            "@app.task(name='limited', base=DurableTask, rate_limit='2/s')\ndef limited(): ...\n"
        )

    @shop.app.task(name="limited", base=DurableTask, rate_limit="2/s", shared=False)
    def limited(): ...

    effects = shop.database["trigger_effects"]

    def done(name):
        return effects.count_documents({"bot_id": name, "state": "done"})

    worker = shop.worker()
    shop.app.outbox.schedule_task("add", shop.add.s(1, 1), every="1s")
    limited.delay()
    wait_until(lambda: done("add") and done("limited"), 60, "the first calls")
    for _ in range(5):
        limited.delay()
    MongoHarness(shop.database).step_server_clock_back(HOUR)
    before = done("add")
    wait_until(lambda: done("add") > before + 3 and done("limited") == 6, 60, "the calls after the step")
    assert "MongoDB's clock has gone back" in worker.log.read_text()


# Doctor


@pytest.mark.parametrize(
    ("offset", "status", "text"),
    [(2 * HOUR, "error", "ahead of"), (-2 * HOUR, "error", "behind"), (timedelta(seconds=45), "warning", "ahead of")],
)
def test_doctor_compares_mongodbs_clock_with_this_machines(app, offset, status, text, monkeypatch):
    store = app.outbox.store
    assert clock_difference(store) is None
    monkeypatch.setattr(store.maintenance, "now", lambda: datetime.now(UTC) + offset)
    result = dict(Doctor(app.outbox, "worker", lambda _: []).results())["clock"]
    assert result.status == status
    assert result.text.endswith(f"{text} this machine's")


def test_doctor_reports_times_in_the_future_until_a_worker_has_corrected_them(app, mongo_harness, note):
    def went_back():
        return dict(Doctor(app.outbox, "worker", lambda _: []).results()).get("clock went back")

    app.outbox.schedule_task("note", note.s(), every="1m")
    app.outbox.store.workers.record(report())
    grant(app.outbox.store, Quota("mail", rate_limit="1/s"), "before")
    note.delay()
    mongo_harness.step_server_clock_back(HOUR)
    assert went_back().text.startswith("MongoDB's clock has gone back by at least")
    assert went_back().text.endswith("schedules, limits, calls, workers' reports")
    start_worker(app.outbox)
    assert went_back() is None


def test_doctor_reports_an_operators_hold_from_before_the_step(app, clock):
    app.task(name="mail", rate_limit="1/s")(lambda: None)
    app.outbox.hold_limit("mail", "10m", by="ops", why="test")
    assert future_times(app.outbox.store) is None
    clock.step_server_clock_back(HOUR)
    app.outbox.set_limit("mail", rate_limit="2/s", by="ops", why="test")
    start_worker(app.outbox)
    assert future_times(app.outbox.store).text.endswith("its future: holds")
    app.outbox.hold_limit("mail", "10m", by="ops", why="test")
    assert future_times(app.outbox.store) is None


def test_doctor_reports_a_timed_pause_from_before_the_step(app, clock):
    app.outbox.pause_tasks("mail", duration="10m", by="ops", why="test")
    app.outbox.pause_tasks("untimed", by="ops", why="test")
    assert future_times(app.outbox.store) is None
    clock.step_server_clock_back(HOUR)
    app.outbox.pause_tasks("later", duration="2h", by="ops", why="test")
    result = future_times(app.outbox.store)
    assert result.text.endswith("its future: pauses")
    assert result.fix.endswith("lift them with `outbox tasks resume mail`")
    app.outbox.resume_tasks("mail", by="ops", why="test")
    assert future_times(app.outbox.store) is None
