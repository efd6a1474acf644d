"""Helpers for tests of the relay."""

from contextlib import contextmanager

import pytest

from outbox_core.tasks.sql.relay import Relay


class CrashError(Exception):
    pass


@contextmanager
def committed(flows, connection):
    with connection.transaction(), flows.app.outbox.using(connection):
        yield


def crash_after_storing(flows):
    """Store the waiting rows in MongoDB, and leave them in PostgreSQL."""
    outbox = flows.app.outbox

    class Crashing:
        @contextmanager
        def taken(self, limit, without):
            with outbox.postgres.calls.taken(limit, without) as rows:
                assert rows
                yield rows
                raise CrashError

    with pytest.raises(CrashError):
        Relay(Crashing(), outbox.store, outbox.runtime).move()


def run_once(flows):
    """Run what is due, without relaying."""
    flows.app.outbox.tenant("default").effects.unblock()
    return flows.app.outbox.run_slice("default").claimed


def failed(flows):
    return list(flows.app.outbox.find_tasks(state="failed").page().tasks)


def listener(flows, count, **options):
    def listen(task):
        return [task.step.wait_for("note") for _ in range(count)]

    return flows.flow(listen, **options)
