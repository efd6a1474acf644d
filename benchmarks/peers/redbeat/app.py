"""An app for RedBeat. As a program, it makes COUNT entries due at one time, and prints how long sending took."""

import os
import sys
import time
from datetime import UTC, datetime, timedelta

from celery import Celery
from celery.schedules import schedule
from redbeat import RedBeatSchedulerEntry
from redis import Redis

URL = os.environ["BENCH_BROKER_URL"]
HOUR = timedelta(hours=1)

app = Celery("redbeat", broker=URL)
app.conf.update(beat_scheduler="redbeat.RedBeatScheduler", beat_max_loop_interval=1, redbeat_lock_timeout=600)


def main(count: int) -> None:
    broker = Redis.from_url(URL)
    broker.delete("celery")
    due = datetime.now(UTC) + timedelta(seconds=3 + count / 300)
    for number in range(count):
        entry = RedBeatSchedulerEntry(f"own-{number}", "work", schedule(HOUR), args=[number], app=app)
        entry.save()
        entry.reschedule(last_run_at=due - HOUR)
    if datetime.now(UTC) > due:
        raise SystemExit("the entries were not saved in time")
    while broker.llen("celery") < count:
        time.sleep(0.02)
    print(time.time() - due.timestamp())


if __name__ == "__main__":
    main(int(sys.argv[1]))
