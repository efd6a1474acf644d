"""An application that places numbered orders, each in a transaction with its task.

`python -m tests.tasks.sql.ordering FIRST LAST` leaves the last order's transaction open, and waits to be killed.
"""

import os
import signal
import sys
import time
from importlib import import_module

import psycopg

from tests.tasks.shop import note

ROLLED_BACK, SAVEPOINT_RELEASED, SAVEPOINT_ROLLED_BACK = 3, 5, 7
"""Last digits of order numbers."""

CONNECTED, WAITING = "connected", "waiting in a transaction"


def ship(self, number):
    time.sleep(0.02)
    note(self, number)


def register(app):
    app.task(ship, name="ship", bind=True, ignore_result=True)


def main(first, last):
    app = import_module("tasks").app
    connection = psycopg.connect(os.environ["OUTBOX_POSTGRES_URL"])

    def place(number):
        result = app.tasks["ship"].delay(number)
        connection.execute("INSERT INTO orders VALUES (%s, %s)", [number, result.id])

    print(CONNECTED, flush=True)  # noqa: T201 - the test reads it
    for number in range(first, last + 1):
        digit = number % 10
        with connection.transaction(force_rollback=digit == ROLLED_BACK), app.outbox.using(connection):
            if digit in {SAVEPOINT_RELEASED, SAVEPOINT_ROLLED_BACK}:
                with connection.transaction(force_rollback=digit == SAVEPOINT_ROLLED_BACK):
                    place(number)
            else:
                place(number)
            if number == last:
                print(WAITING, flush=True)  # noqa: T201 - as above
                signal.pause()
        time.sleep(0.015)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
