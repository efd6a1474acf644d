"""A step's time limit that arrives while `atomic()` begins or ends."""

import pytest

PROGRAM = """
import sys
from celery.exceptions import SoftTimeLimitExceeded
from config.celery import app
from django.db import connection, transaction
from outbox_core import DurableTask
from outbox_core.testing import OutboxTest

PLACES = "DatabaseWrapper._set_autocommit return", "BaseDatabaseWrapper.set_autocommit return", "Atomic.__exit__ call"

def book(name):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("INSERT INTO bookings VALUES (%s)", [name])

def interrupted(where, is_caught):
    def interrupt(frame, event, _result):
        if f"{frame.f_code.co_qualname} {event}" == where:
            raise SoftTimeLimitExceeded

    connection.ensure_connection()
    sys.setprofile(interrupt)
    try:
        book("interrupted")
    except SoftTimeLimitExceeded:
        if not is_caught:
            raise
        app.outbox.runtime.clock.sleep(0.6)

@app.task(base=DurableTask, bind=True, name="flow")
def flow(self, where, is_caught):
    try:
        self.step.using(soft_time_limit=0.5).run("import", interrupted, where, is_caught)
    except SoftTimeLimitExceeded:
        pass
    self.step.run("refund", book, "refund")

with OutboxTest(app=app) as kit:
    for where in PLACES:
        for is_caught in (False, True):
            result = flow.delay(where, is_caught)
            kit.drain_and_run_all()
            result.get()
"""


@pytest.mark.promise("T31")
def test_the_next_steps_write_is_committed(shop):
    shop.sql("CREATE TABLE bookings (name text)")
    shop.python("-c", f"import django; django.setup()\n{PROGRAM}")
    assert shop.sql("SELECT name FROM bookings") == ["refund"] * 6
