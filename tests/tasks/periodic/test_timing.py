"""When schedules occur, compared with Celery's own classes."""

from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.schedules import crontab

from outbox_core.tasks.periodic.stored import Timing, timing_of

START = datetime(2030, 1, 1, 0, 0, 30, tzinfo=UTC)
END = START + timedelta(days=365)
ZONES = ["UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago", "Asia/Kolkata"]
CRONTABS = [
    {"minute": 0, "hour": 0},
    {"minute": 30, "hour": 1},
    {"minute": 30, "hour": 2},
    {"minute": 15, "hour": "*/6", "day_of_week": "mon-fri"},
    {"minute": 0, "hour": 7, "day_of_week": "fri", "day_of_month": 13},
    {"minute": 0, "hour": 9, "day_of_week": "mon", "day_of_month": "1-7"},
    {"minute": 5, "hour": 23, "day_of_month": 31},
    {"minute": 0, "hour": 12, "day_of_month": "2-30/2", "month_of_year": "*/3"},
    pytest.param({"minute": "0,30"}, marks=pytest.mark.long),
]


def ours(fields, zone):
    return list(takewhile(lambda at: at < END, timing_of(crontab(**fields), None, zone).times(START)))


def celerys(fields, zone):
    """Return the times at which beat would send, if it were never late."""
    app = Celery(set_as_current=False)
    app.conf.timezone = zone
    now = START
    schedule = crontab(**fields, app=app, nowfun=lambda: now.astimezone(ZoneInfo(zone)))
    times = []
    while (now := now + max(schedule.remaining_estimate(schedule.now()), timedelta(minutes=1))) < END:
        times.append(now)
    return times


def is_near_a_clock_change(at, zone):
    before, after = ((at + timedelta(hours=hours)).astimezone(ZoneInfo(zone)).utcoffset() for hours in (-2, 2))
    return before != after


@pytest.mark.long_variants
@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize("fields", CRONTABS, ids=str)
def test_a_crontab_occurs_when_celery_would_send_it_except_beside_a_clock_change(fields, zone):
    found = ours(fields, zone)
    assert found
    different = set(found) ^ set(celerys(fields, zone))
    assert [at for at in different if not is_near_a_clock_change(at, zone)] == []


@pytest.mark.long_variants
@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize("hour", [0, 1, 2, 23])
def test_a_daily_task_occurs_once_on_each_day(hour, zone):
    days = [at.astimezone(ZoneInfo(zone)).date() for at in ours({"minute": 15, "hour": hour}, zone)]
    assert days == [days[0] + timedelta(days=number) for number in range(365)]


def test_a_crontab_needs_both_days_and_an_expression_either():
    both = timing_of(crontab(0, 7, day_of_week="fri", day_of_month=13), None, "UTC")
    either = timing_of("0 7 13 * fri", None, "UTC")
    assert (both.after(START).date().isoformat(), either.after(START).date().isoformat()) == (
        "2030-09-13",
        "2030-01-04",
    )
    assert str(both) == "at 07:00 on the 13th day of every month, if that is a Friday (UTC)"


@pytest.mark.parametrize(
    ("every", "local"),
    [(timedelta(days=1), ["30 00:00", "31 00:00", "01 00:00"]), (timedelta(hours=12), ["29 22:00", "30 10:00"])],
)
def test_a_relative_interval_is_rounded_down_to_its_unit(every, local):
    timing = Timing(zone="Europe/Berlin", every_ms=every // timedelta(milliseconds=1), relative=True)
    times = islice(timing.times(datetime(2030, 3, 29, 9, 41, 7, tzinfo=UTC)), len(local))
    assert [f"{at.astimezone(ZoneInfo('Europe/Berlin')):%d %H:%M}" for at in times] == local
