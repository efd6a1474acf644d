"""An app with a no-op durable task. As a program, it calls the task in psycopg's transactions when ordered to."""

from __future__ import annotations

import os

import psycopg
from celery import Celery

from benchmarks.ledger import count
from benchmarks.peers.inside import serve, url
from benchmarks.peers.sql_sender import BARE_INSERT, BROKER, Sender
from outbox_core import DurableTask, install

app = Celery("sql", broker=os.environ[BROKER], set_as_current=False)
app.conf.task_ignore_result = True
outbox = install(app)
job = app.task(name="job", shared=False, base=DurableTask)(count)


def main() -> None:
    def call_many(numbers: range) -> None:
        with outbox.batch(connection):
            for number in numbers:
                job.delay(number)

    with psycopg.connect(url()) as connection:
        sender = Sender(
            transaction=connection.transaction,
            call=lambda number: job.apply_async((number,), session=connection),
            call_many=call_many,
            insert=lambda payload: connection.execute(BARE_INSERT, [payload]),
            call_directly=job.delay,
        )
        serve(sender.carry_out)


if __name__ == "__main__":
    main()
