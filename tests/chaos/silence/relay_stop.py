"""Stop the relay from PostgreSQL inside its MongoDB transaction, after the writes and before the commit."""

import time
from contextlib import contextmanager

from outbox_core.tasks.sql import relay
from tests.waiting import wait_until

_REQUEST = "stop-relay"
_STOPPED = "relay-stopped-in-"
_STOPS_WITHIN_S = 30


def install_relay_stop(folder, worker):
    """Call this in each worker. The first one that renames the request stops until that file is removed."""
    write = relay._write
    stopped = folder / f"{_STOPPED}{worker}"

    def write_and_stop(*args):
        added = write(*args)
        try:
            (folder / _REQUEST).rename(stopped)
        except FileNotFoundError:
            return added
        while stopped.exists():
            time.sleep(0.01)
        return added

    relay._write = write_and_stop


@contextmanager
def relay_stopped(folder):
    """Yield the name of the worker whose relay has stopped."""
    (folder / _REQUEST).touch()
    try:
        wait_until(lambda: any(folder.glob(f"{_STOPPED}*")), _STOPS_WITHIN_S, "a relay begins a transaction")
        yield next(folder.glob(f"{_STOPPED}*")).name.removeprefix(_STOPPED)
    finally:
        for path in (folder / _REQUEST, *folder.glob(f"{_STOPPED}*")):
            path.unlink(missing_ok=True)
