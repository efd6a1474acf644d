"""`datetime.now()` and `time.time()` follow the kit's clock, and `run_for` does not stop for a held call."""

import asyncio
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from importlib import metadata
from types import SimpleNamespace
from unittest import mock

import pytest
import time_machine
from celery.exceptions import TimeoutError as CeleryTimeoutError

from outbox_core import ConfigurationError
from outbox_core.testing import OutboxTest, clock
from tests.tasks.kit_apps import installed_app

PAST = datetime(2001, 2, 3, tzinfo=UTC)


@pytest.fixture
def app():
    with installed_app() as app:
        yield app


def is_real():
    return not time_machine.escape_hatch.is_travelling()


@pytest.mark.parametrize(
    ("options", "follows"), [({}, True), ({"real_clock": True}, True), ({"real_clock": False}, False)]
)
def test_the_process_follows_the_kits_clock_unless_the_test_declines(app, options, follows):
    with OutboxTest(app=app, **options) as kit:
        assert (datetime.now(UTC) == kit.now) is follows
    assert is_real()


def test_every_thread_sees_the_exact_time_in_the_same_zone(app):
    zone = os.environ.get("TZ")
    with OutboxTest(app=app, start=PAST) as kit, ThreadPoolExecutor(1) as pool:
        for _ in range(50):
            kit.advance(timedelta(days=400, milliseconds=1))
            assert pool.submit(datetime.now, UTC).result() == kit.now
            assert time.time() == pytest.approx(kit.now.timestamp(), abs=1e-5)
        assert os.environ.get("TZ") == zone


def test_a_deadline_from_the_real_clock_moves_when_the_task_resumes(app):
    @app.task(name="shop.remind", bind=True)
    def remind(self):
        deadline = datetime.now(UTC) + timedelta(hours=1)
        self.step.sleep("rest", "2h")
        return datetime.now(UTC) > deadline

    with OutboxTest(app=app) as kit:
        result = remind.delay()
        kit.run_to_the_end()
        assert result.get() is False


def test_eta_countdown_and_expires_agree_with_the_kit(app):
    @app.task(name="shop.when")
    def when():
        return datetime.now(UTC).hour

    with OutboxTest(app=app) as kit:
        now = datetime.now(UTC)
        hour = timedelta(hours=1)
        results = [
            when.apply_async(eta=now + hour),
            when.apply_async(countdown=7200, expires=now + 3 * hour),
            when.apply_async(countdown=7200, expires=now + hour),
        ]
        kit.run_for("2h")
        assert [results[0].get(), results[1].get(), results[2].state] == [1, 2, "REVOKED"]


def test_calls_run_in_order_although_the_time_stands_still(app):
    done = []

    @app.task(name="shop.note")
    def note(number):
        done.append(number)

    with OutboxTest(app=app) as kit:
        for number in range(30):
            note.delay(number)
        kit.drain_and_run_all()
    assert done == list(range(30))


def test_sleeps_and_timeouts_of_asyncio_still_end(app):
    @app.task(name="shop.poll")
    async def poll():
        await asyncio.sleep(0.001)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.Event().wait(), 0.001)

    with OutboxTest(app=app) as kit:
        poll.delay()
        kit.drain_and_run_all()
        kit.assert_delivered(poll)


def test_a_nested_kit_gives_the_clock_back(app):
    with OutboxTest(app=app) as outer:
        with OutboxTest(app=app, start=PAST):
            outer.advance("1h")
            assert datetime.now(UTC) == PAST
        assert datetime.now(UTC) == outer.now
    outer.advance("1h")
    assert is_real()


def test_the_clock_is_restored_after_errors(app):
    with pytest.raises(KeyError), OutboxTest(app=app):
        raise KeyError
    assert is_real()
    with installed_app() as broken:
        broken.conf.imports = ["a_missing_module"]
        with pytest.raises(ImportError), OutboxTest(app=broken):
            pass
    assert is_real()


def test_a_test_that_controls_the_time_keeps_it_unless_it_asks(app):
    with time_machine.travel(PAST, tick=False):
        with OutboxTest(app=app):
            assert datetime.now(UTC) == PAST
        with OutboxTest(app=app, real_clock=True) as kit:
            assert datetime.now(UTC) == kit.now
        assert datetime.now(UTC) == PAST


@pytest.mark.parametrize("version", [metadata.PackageNotFoundError, lambda _: "2.19.0"], ids=["missing", "old"])
def test_without_the_library_the_kit_starts_only_if_its_clock_is_not_followed(app, monkeypatch, version):
    monkeypatch.setattr(metadata, "version", mock.Mock(side_effect=version))
    monkeypatch.setattr(clock, "_has_time_machine", clock._has_time_machine.__wrapped__)
    advice = r"install effect-outbox\[testing\], or pass real_clock=False"
    with pytest.raises(ConfigurationError, match=advice), OutboxTest(app=app):
        pass
    with OutboxTest(app=app, real_clock=False) as kit:
        kit.run_for("1h")
        assert is_real()
    monkeypatch.setitem(sys.modules, "freezegun.api", SimpleNamespace(freeze_factories=["active"]))
    with OutboxTest(app=app):
        assert is_real()


def test_run_for_does_not_replay_a_held_call_every_minute(app):
    release = {"waits": True}

    @app.task(name="shop.review", bind=True)
    def review(self):
        if release["waits"]:
            self.step.wait_for("approved")
        self.step.run("pay", int)

    with OutboxTest(app=app) as kit:
        result = review.delay()
        kit.drain_and_run_all()
        release["waits"] = False
        app.outbox.signal(result.id, "approved", "yes")
        kit.run_for("1d")
        assert (result.ready(), kit.effect().claims) == (False, 3)
        release["waits"] = True
        kit.run_for("1m")
        assert result.successful()


def test_a_result_type_may_use_the_class_of_freezegun(app, monkeypatch):
    fake = type("FakeDatetime", (datetime,), {})
    monkeypatch.setitem(sys.modules, "freezegun.api", SimpleNamespace(FakeDatetime=fake))

    @app.task(name="shop.stamp", bind=True)
    def stamp(self):
        return self.step.using(result_type=fake).run("now", lambda: PAST).year

    with OutboxTest(app=app, start=fake(2024, 1, 1, tzinfo=UTC)) as kit:
        result = stamp.apply_async(countdown=5)
        kit.run_to_the_end()
        assert result.get() == PAST.year


def test_sleeps_and_timeouts_end_although_a_library_stops_monotonic_time(app):
    @app.task(name="shop.nap")
    async def nap():
        await asyncio.sleep(0.01)

    with OutboxTest(app=app) as kit, mock.patch("time.monotonic", return_value=1e9):
        result = nap.delay()
        with pytest.raises(CeleryTimeoutError):
            result.get(timeout=0.01)
        kit.drain_and_run_all()
        assert result.get(timeout=5) is None
