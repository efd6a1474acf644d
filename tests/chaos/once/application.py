"""The Celery app of a chaos run for `run_once`. Each run records its progress in one journal file."""

import os
import time
import uuid
from functools import partial
from pathlib import Path

import psycopg
from celery import Celery

from outbox_core import DurableTask, install
from tests.chaos.journal import append_line
from tests.chaos.once.history import JOURNAL, Entry, Phase
from tests.chaos.world import now

_PHASE_LASTS_S = 0.05
"""Long enough for a fault to find a run in each phase."""

app = Celery("once", broker=os.environ["CHAOS_BROKER_URL"], backend="outbox", task_cls=DurableTask)
app.conf.worker_proc_alive_timeout = 30
outbox = install(app)


def _record(tenant, order, run_id, phase, token=None):
    entry = Entry(f"{tenant}/{order}", run_id, phase, token, os.getpid(), now())
    append_line(Path(os.environ["OUTBOX_TEST_FOLDER"]) / JOURNAL, entry)
    time.sleep(_PHASE_LASTS_S)


@app.task(name="thank", bind=True)
def thank(self, order, token):
    """One call may run several times, so the journal identifies it by its task id."""
    _record(self.tenant, order, self.request.id, Phase.CALLED, token)


@app.task(name="pay", bind=True)
def pay(self, order):
    record = partial(_record, self.tenant, order, uuid.uuid4().hex)

    def book(connection):
        token = uuid.uuid4().hex
        connection.execute("INSERT INTO bookings VALUES (%s, %s)", [f"{self.tenant}/{order}", token])
        thank.apply_async((order, token), session=connection)
        record(Phase.IN_FUNCTION)
        return token

    record(Phase.STARTED)
    with psycopg.connect(os.environ["OUTBOX_POSTGRES_URL"]) as connection, connection.transaction():
        token = outbox.run_once("book", book, connection, session=connection)
        record(Phase.UNCOMMITTED)
    record(Phase.COMMITTED, token)
    record(Phase.RETURNING, token)
    return token
