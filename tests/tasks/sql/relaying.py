"""Helpers for tests of the relay."""

from contextlib import contextmanager

import pytest

from outbox_core.common.limits import RELAY_LEASE
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.tasks.sql import relay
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


def send(flows, connection, count):
    with committed(flows, connection):
        for number in range(count):
            flows.value.apply_async((number,), ordering_key="k")


@contextmanager
def left_open(flows, lock_id=None):
    """Write the waiting rows in a relay's transaction, and release the lock, as a kill before the commit does."""
    outbox = flows.app.outbox
    tenant = outbox.tenant("default")
    with outbox.postgres.calls.taken(0) as none:
        lock_id = lock_id or none.lock_id
    with outbox.postgres.database.connection() as own:
        rows = [relay.SqlRow(row["id"], row["payload"], RELAY_LEASE) for row in own.rows("TABLE outbox.calls")]
    with tenant.transactions.relay_session().begin(lock_id) as transaction:
        opened = OutboxTransaction(tenant, outbox.runtime, transaction)
        relay._write(outbox.store, outbox.runtime, list(relay._contents(outbox.store, rows)), opened)
        yield opened
