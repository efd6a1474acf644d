"""When a process says that its clock is off."""

from __future__ import annotations

import logging
import threading
from datetime import UTC, datetime, timedelta
from queue import Queue
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
from celery import signals

from outbox_core.domain.errors import TransientError
from outbox_core.domain.throttle import LogThrottle
from tasks import clock, worker

if TYPE_CHECKING:
    from outbox_core.ports.maintenance import Maintenance

pytestmark = pytest.mark.promise("C06")


@pytest.fixture(autouse=True)
def fresh(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(clock, "_alarms", LogThrottle())
    monkeypatch.setattr(clock, "_looks", {"discarded": LogThrottle(), "worker": LogThrottle()})
    monkeypatch.setattr(clock, "_discarded", 0)
    caplog.set_level(logging.INFO, logger="outbox.clock")


def server(ahead: timedelta = timedelta(), error: Exception | None = None) -> Maintenance:
    class Server:
        def now(self) -> datetime:
            if error is not None:
                raise error
            return datetime.now(UTC) + ahead

    return Server()


@pytest.mark.parametrize(
    ("ahead", "said"),
    [
        (timedelta(seconds=-61), "61 s ahead of the database's: this process discards"),
        (timedelta(seconds=61), "s behind the database's: other workers discard"),
        (timedelta(seconds=59), ""),
        (timedelta(seconds=-59), ""),
        (timedelta(0), ""),
    ],
)
def test_a_clock_that_is_off_by_a_tenth_of_the_ticks_expiry_is_told_of(
    ahead: timedelta, said: str, caplog: pytest.LogCaptureFixture
) -> None:
    clock.compare(server(ahead))
    assert said in caplog.text
    assert len(caplog.records) == bool(said)
    assert all(record.levelname == "ERROR" for record in caplog.records)


def test_it_is_told_once_an_hour_in_each_direction(caplog: pytest.LogCaptureFixture) -> None:
    for minutes in (5, 6, -5, -6):
        clock.compare(server(timedelta(minutes=minutes)))
    assert ["behind" in record.getMessage() for record in caplog.records] == [True, False]


def test_a_database_that_is_away_raises_no_alarm_and_no_error(caplog: pytest.LogCaptureFixture) -> None:
    clock.compare(server(error=TransientError("away")))
    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [
        ("INFO", "the clock was not compared with the database's: away")
    ]


def test_expired_messages_make_it_look_aside_and_rarely_and_revoked_ones_do_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looked_in: list[str] = []
    looked = threading.Event()

    def look() -> None:
        looked_in.append(threading.current_thread().name)
        looked.set()

    monkeypatch.setattr(clock, "_look", look)
    signals.task_revoked.send(sender=None, expired=False)
    assert clock._discarded == 0
    for _ in range(100):
        signals.task_revoked.send(sender=None, expired=True)
    assert looked.wait(10)
    assert clock._discarded == 100
    assert looked_in == ["outbox-clock"]


def test_a_worker_looks_at_its_start_and_with_the_first_task_of_each_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: Queue[float] = Queue()
    now = 0.0
    monkeypatch.setattr(clock, "_look", lambda: looks.put(now))
    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=lambda: now))
    worker._compare_clocks()
    assert looks.get(timeout=10) == 0
    for now in (1.0, 3_599.0, 3_600.0, 3_601.0, 7_300.0):
        signals.task_received.send(sender=None, request=None)
        if now in {3_600.0, 7_300.0}:
            assert looks.get(timeout=10) == now
    assert looks.empty()


def test_a_process_that_may_have_no_more_threads_goes_without_a_look(monkeypatch: pytest.MonkeyPatch) -> None:
    """A beat that raised here would send no tick."""

    def refused(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refused)
    clock.check_in_background("worker")
