"""An observer for real processes: run this module, or pass it to `celery -A`."""

import os
import signal

import psycopg
from celery import Celery

from outbox_core import LifecycleConsumer, install, observer

app = Celery("application")
outbox = install(app)
INSERT = "INSERT INTO seen (sequence) VALUES (%s)"


@observer("cache", start="beginning", transactional=not os.environ.get("PLAIN"))
def observe(observation):
    sequence = observation.event.sequence
    if observation.transaction:
        observation.transaction.session.execute(INSERT, [sequence])
    else:
        with psycopg.connect(os.environ["OUTBOX_POSTGRES_URL"]) as connection:
            connection.execute(INSERT, [sequence])
    if name := os.environ.pop(f"SIGNAL_AT_{sequence}", None):
        os.kill(os.getpid(), signal.Signals[name])


if __name__ == "__main__":
    LifecycleConsumer(outbox, "acme", "cache").run()
