"""A schedule for real workers and beats."""

ENTRIES = """
import os, time
from celery.schedules import crontab
from outbox_core import DurableTask, install
install(app, periodic=os.environ.get("PERIODIC") != "no")

@app.task(name="mark", base=DurableTask)
def mark(what, seconds=0):
    time.sleep(seconds)

new = os.environ.get("VERSION") == "2"
app.conf.beat_schedule = {
    "steady": {"task": "mark", "schedule": 1, "args": ["steady"]},
    "minute": {"task": "mark", "schedule": crontab(), "args": ["minute"]},
    "changed": {"task": "mark", "schedule": 3 if new else 2, "args": ["new" if new else "old"]},
    "slow": {"task": "mark", "schedule": 2, "args": ["slow", 3], "options": {"unique_until": "finished"}},
    **({} if new else {"removed": {"task": "mark", "schedule": 2, "args": ["removed"]}}),
}
"""


def prepared(shop):
    shop.use_default_limits()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(ENTRIES)
    return shop
