"""A database in the middle of an upgrade, and the transactions and builds around it."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from pymongo.errors import PyMongoError

from outbox_core.schema.index_builds import read_indexes
from outbox_core.schema.steps import STEPS, apply_steps
from tests.cluster.failpoints import fail_point
from tests.waiting import wait_until

EFFECTS = "trigger_effects"
LATEST = ["retention", "bots"]
"""The steps that release 0.4.0 has added."""


def forget_steps(database, names=LATEST):
    for step in STEPS:
        if step.name in names:
            database["schema_versions"].delete_one({"_id": step.number})
            for collection in step.collections:
                for model in collection.indexes:
                    database[collection.name].drop_index(model.document["name"])


@contextmanager
def without_steps(database, names=LATEST):
    """Apply the steps again afterwards, because tests share the database."""
    forget_steps(database, names)
    try:
        yield
    finally:
        apply_steps(database)


def write(database, collection=EFFECTS, session=None):
    database[collection].insert_one({"tenant_id": "acme"}, session=session)


@contextmanager
def open_transaction(database, collection=EFFECTS):
    with database.client.start_session() as session:
        session.start_transaction()
        write(database, collection, session)
        yield session


@contextmanager
def in_background(function, *args):
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(function, *args)


def held_builds(client):
    """Hold index builds after their start, at which they have released the lock."""
    return fail_point(client, "hangAfterStartingIndexBuildUnlocked")


def await_build(database):
    wait_until(lambda: read_indexes(database, EFFECTS).building, 30, "the start of the build")


@contextmanager
def timed_writes(database, collection=EFFECTS):
    """Write continually during the block, and yield the list of the writes' durations in seconds."""
    durations = []
    stop = threading.Event()

    def keep_writing():
        while not stop.wait(0.02):
            started = time.monotonic()
            with suppress(PyMongoError):  # A write that times out counts with its duration.
                write(database, collection)
            durations.append(time.monotonic() - started)

    with in_background(keep_writing):
        try:
            yield durations
        finally:
            stop.set()
