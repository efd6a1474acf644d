"""The entries of `beat_schedule` under `periodic=True`, on the test kit's clock."""

from dataclasses import replace
from datetime import timedelta
from itertools import count

import pytest
from celery import Task
from celery.beat import BeatLazyFunc, Scheduler
from celery.schedules import crontab, schedule

from outbox_core import install
from outbox_core.engine.model.workers import WorkerReport
from outbox_core.operations.health.doctor import Doctor
from outbox_core.tasks.periodic.firing import Firing
from outbox_core.tasks.periodic.syncing import EntrySync
from outbox_core.testing import OutboxTest
from outbox_core.worker.celery.beat_entries import PeriodicBeat
from tests.tasks.deployment import published

pytestmark = pytest.mark.promise("T21")


@pytest.fixture(autouse=True)
def runs(app):
    runs = []
    app.task(name="note", bind=True)(lambda self, what: runs.append((what, f"{self.request.scheduled_for:%H:%M:%S}")))
    return runs


def entry(what="v1", every=10, **others):
    return {"task": "note", "schedule": every, "args": [what], **others}


class Fleet:
    """Workers that report, sync and fire every ten seconds."""

    def __init__(self, app, kit):
        self.app, self.kit, self.workers = app, kit, {}
        self.store, self.runtime = kit.outbox.store, kit.outbox.runtime

    def start(self, name, beat_schedule, *, periodic=True, other_app=False):
        self.app.conf.beat_schedule = beat_schedule
        self.app.main = "other" if other_app else "test"
        self.app.outbox_installation.is_periodic = periodic
        entries, _ = self.app.outbox_installation.read_entries()
        own = {"queues": ["celery"], "default_queue": "celery", "tasks": ["note"], "pool": "solo", "concurrency": 1}
        report = WorkerReport(worker_id=name, name=name, running=0, app=entries.app, periodic=periodic, **own)
        sync = EntrySync(self.store, self.runtime, entries)
        self.workers[name] = (
            replace(report, schedules=entries.tokens),
            sync,
            Firing(self.store, self.runtime, entries),
        )
        self.run(0)

    def run(self, seconds, also=lambda: None):
        for step in [0] + [10] * (seconds // 10):
            self.kit.advance(step)
            for report, sync, firing in self.workers.values():
                self.store.workers.record(report)
                if report.periodic:
                    sync.sync()
                firing.fire(timedelta(minutes=1))
            also()
            self.kit.drain_and_run_all()


@pytest.fixture
def fleet(app, kit):
    return Fleet(app, kit)


def test_the_kit_fires_the_entries_with_their_options_and_computed_arguments(app, runs):
    numbers = count()
    install(app, periodic=True)
    app.conf.timezone = "Asia/Kolkata"
    app.conf.beat_schedule = {
        "nightly": entry("nightly", crontab(0, 7), options={"queue": "slow", "tenant": "acme"}),
        "lazy": entry(BeatLazyFunc(next, numbers), timedelta(hours=1)),
    }
    app.add_periodic_task(7_000, app.tasks["note"].s("added"))
    with OutboxTest(app=app, bots={}) as kit:
        kit.run_for("2h")
        nightly = app.outbox.task(app.outbox.task_schedule("nightly").occurrences[0].task_id).task
    assert runs == [(0, "06:30:00"), ("nightly", "07:00:00"), ("added", "07:26:40"), (1, "07:30:00")]
    assert (nightly.queue, nightly.tenant_id) == ("slow", "acme")


def test_unnamed_entries_show_no_secret_and_do_not_merge_with_each_other(app, cli):
    synced = []
    sync = app.task(name="sync", unique_until="finished")(lambda password: synced.append(password))  # noqa: PLW0108
    install(app, periodic=True)
    for password in ("of-ann-1", "of-bob-2"):
        app.add_periodic_task(crontab(0), sync.s(password))
    with OutboxTest(app=app, bots={}) as kit:
        kit.run_for("1h")
        assert "of-" not in str(cli("schedules", "--json"))
    assert sorted(synced) == ["of-ann-1", "of-bob-2"]


def test_a_changed_entry_with_computed_arguments_applies_at_once(fleet, runs):
    fleet.start("old", {"a": entry(BeatLazyFunc(str, "v1"))})
    fleet.start("new", {"a": entry(BeatLazyFunc(str, "v2"))})
    fleet.run(20)
    assert [what for what, _ in runs] == ["v2"] * 2


def test_without_periodic_nothing_is_stored(app):
    app.conf.beat_schedule = {"a": entry()}
    with OutboxTest(app=app, bots={}) as kit:
        assert (kit.run_for("1h"), app.outbox.task_schedules()) == ([], [])


def test_celerys_starting_deadline_applies_after_an_outage(app):
    install(app, periodic=True)
    app.conf.update(beat_schedule={"a": entry("a", crontab(0, 7))}, beat_cron_starting_deadline=60)
    with OutboxTest(app=app, bots={}) as kit:
        kit.advance("8h")
        assert (kit.drain_and_run_all(), app.outbox.task_schedule("a").missed) == ([], 1)


@pytest.mark.long
def test_a_new_version_applies_at_once_and_an_old_one_only_after_a_rollback(fleet, runs):
    fleet.start("old", {"a": entry("v1")})
    fleet.run(20)
    fleet.start("new", {"a": entry("v2")})
    fleet.run(100)
    fleet.start("restarted", {"a": entry("v1")})
    fleet.run(100)
    assert [what for what, _ in runs] == ["v1"] * 2 + ["v2"] * 20
    del fleet.workers["new"]
    fleet.run(100)
    assert [what for what, _ in runs[22:]] == ["v2"] * 6 + ["v1"] * 4
    assert len({at for _, at in runs}) == 32


@pytest.mark.long
def test_versions_that_differ_in_every_process_do_not_alternate(fleet, runs):
    for number in range(60):
        fleet.start(f"w{number}", {"a": entry(number)})
    fleet.run(30)
    assert [what for what, _ in runs] == [59] * 3


def test_an_entry_ends_with_its_last_worker_but_not_in_an_outage_or_for_another_app(app, fleet, runs):
    fleet.start("old", {"a": entry("a", 60), "b": entry("b", 60)})
    fleet.workers.clear()
    fleet.start("stranger", {}, other_app=True)
    fleet.run(600)
    assert [one.state for one in app.outbox.task_schedules()] == ["overdue"] * 2
    fleet.start("new", {"b": entry("b", 60)})
    fleet.run(120)
    assert [one.state for one in app.outbox.task_schedules()] == ["ended", "active"]
    assert {what for what, _ in runs} == {"b"}
    assert app.outbox.overview().schedules.overdue == timedelta(0)


def test_a_pause_outlasts_a_deployment(app, fleet, runs):
    fleet.start("old", {"a": entry("v1")})
    app.outbox.pause_schedule("a", by="ann", why="test")
    fleet.start("new", {"a": entry("v2", 20)})
    fleet.run(60)
    assert (runs, app.outbox.task_schedule("a").state) == ([], "paused")


def test_beat_fires_in_place_of_workers_while_periodic_is_switched_on_and_off(app, fleet, runs, kit):
    code = {"a": entry(every=30)}
    fleet.start("w", code, periodic=False)
    kit.advance(10)
    scheduler = Scheduler(app)
    scheduler.schedule["a"].last_run_at = kit.now - timedelta(seconds=10)
    beat = PeriodicBeat(app, kit.outbox, scheduler)
    for periodic in (False, True, False):
        fleet.start("w", code, periodic=periodic)
        fleet.run(60, also=beat._step)
    assert [at for _, at in runs] == ["00:00:30", "00:01:00", "00:01:30", "00:02:00", "00:02:30", "00:03:00"]


def test_beat_sends_only_the_entries_that_depend_on_it_and_doctor_lists_them(app, monkeypatch):
    class Own(schedule): ...

    monkeypatch.setattr("outbox_core.worker.celery.beat_entries.Loop.start", lambda _: None)
    install(app, periodic=True)
    app.task(name="plain", base=Task)(lambda: None)
    app.conf.beat_schedule = {
        "durable": entry(),
        "ordinary": {"task": "plain", "schedule": 10},
        "own class": entry("own", Own(10)),
    }
    scheduler = Scheduler(app)
    scheduler.add(name="from the admin", task="note", schedule=10, args=["admin"])
    beat = PeriodicBeat(app, app.outbox, scheduler)
    beat.start()
    for one in list(scheduler.schedule.values()):
        scheduler.apply_entry(one)
    scheduler.apply_async(scheduler.schedule["durable"])
    assert scheduler.schedule["durable"].total_run_count == 1
    assert sorted(task.arguments for task in app.outbox.find_tasks()) == ['what="admin"', 'what="own"']
    assert [message.headers["task"] for message in published(app)] == ["plain"]
    scheduler.tick()
    beat._step()
    doctor = Doctor(app.outbox, "worker", lambda _: [], periodic=app.outbox_installation.read_entries())
    assert dict(doctor.results())["schedules"].text == (
        "these entries still depend on beat: 'from the admin' (beat's scheduler has it, and beat_schedule does not); "
        "'ordinary' (its task is not durable); 'own class' (its schedule has a class of its own, Own)"
    )
