"""Applying the schema beside open transactions, other processes and members that are down."""

import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure, PyMongoError

from outbox_core import Outbox
from outbox_core.common.limits import Limits
from outbox_core.engine.mongo.client import connect
from outbox_core.schema import changes as schema_changes
from outbox_core.schema.index_builds import read_indexes
from outbox_core.schema.lease import SchemaLease
from outbox_core.schema.steps import STEPS, apply_steps, background_steps, complete_schema, pending_steps
from tests.harness.upgrading import (
    EFFECTS,
    LATEST,
    await_build,
    forget_steps,
    held_builds,
    in_background,
    open_transaction,
    timed_writes,
    without_steps,
    write,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("O18")

MOMENT_S = 3
"""About a second, with room for a busy machine. An open transaction would hold up writes for far longer."""


@pytest.fixture
def database(named_database):
    """A database of release 0.3.0 with a task, since MongoDB indexes an empty collection without a build."""
    write(named_database)
    with without_steps(named_database):
        yield named_database


@pytest.fixture
def said(caplog, monkeypatch):
    """Wait until the log has a text."""
    monkeypatch.setattr(schema_changes, "REPORT_INTERVAL_S", 0.3)
    monkeypatch.setattr(schema_changes, "FIRST_PAUSE_S", 0.1)
    caplog.set_level(logging.INFO, "outbox.schema")
    return lambda text: wait_until(lambda: text in caplog.text, 20, f"the message {text!r}")


def test_workers_wait_for_every_unique_index():
    for step in STEPS:
        is_unique = any(model.document.get("unique") for one in step.collections for model in one.indexes)
        assert step.needed or not is_unique, step.name
    assert background_steps() == {
        "activity",
        "causes",
        "entities",
        "retention",
        "bots",
        "matches",
        "events",
        "following",
        "deliveries",
        "named",
        "history",
        "deadlines",
        "keys",
        "tags",
        "names",
        "progress",
        "key_turns",
        "output",
    }


@pytest.mark.quick
def test_a_build_waits_for_an_open_transaction_and_writes_do_not(database, said, monkeypatch):
    monkeypatch.setattr(schema_changes, "LOCK_WAIT_S", 0.3)
    with open_transaction(database) as session, in_background(apply_steps, database) as applied:
        try:
            with timed_writes(database) as durations:
                said(f"waiting for an open transaction on {EFFECTS}")
        finally:
            session.commit_transaction()
    assert applied.result() == LATEST
    assert max(durations) < MOMENT_S


@pytest.mark.long
@pytest.mark.parametrize("change", ["validator", "replaced index"])
def test_other_changes_wait_for_an_open_transaction_and_writes_do_not(named_database, said, change):
    database = named_database
    if change == "validator":
        database.command("collMod", "drain_journal", validator={})
    else:
        database["drain_journal"].create_index("last_seq", name="by_range")
        database["schema_versions"].delete_one({"name": "operators"})
    with open_transaction(database, "drain_journal") as session, in_background(complete_schema, database) as applied:
        try:
            with timed_writes(database, "drain_journal") as durations:
                said("waiting for an open transaction on drain_journal")
        finally:
            session.commit_transaction()
    assert len(applied.result()) == 1
    assert max(durations) < MOMENT_S
    assert database["drain_journal"].options()["validator"]
    assert "by_range" not in database["drain_journal"].index_information()


@contextmanager
def transactions_opened_during_a_build(database, client, apply, *collections):
    with ExitStack() as stack, held_builds(client):
        applied = stack.enter_context(in_background(apply))
        await_build(database)
        sessions = [stack.enter_context(open_transaction(database, name)) for name in collections]
        cleanup = stack.pop_all()
    with cleanup:
        yield applied, sessions


@pytest.mark.long
def test_only_the_transaction_that_holds_up_the_end_of_a_build_is_aborted(database, said):
    building = transactions_opened_during_a_build(
        database, database.client, lambda: apply_steps(database), EFFECTS, "runs"
    )
    with timed_writes(database) as durations, building as (applied, (blocking, other)):
        assert applied.result(20) == LATEST
        other.commit_transaction()
        with pytest.raises(OperationFailure) as aborted:
            blocking.commit_transaction()
    assert aborted.value.has_error_label("TransientTransactionError")
    assert max(durations) < MOMENT_S
    said("aborted a transaction of 127.0.0.1")


@pytest.mark.long
def test_a_long_transaction_that_ends_before_the_build_does_is_not_aborted(database, said):
    with ExitStack() as stack, held_builds(database.client):
        applied = stack.enter_context(in_background(apply_steps, database))
        await_build(database)
        with open_transaction(database) as session:
            said("has run for 2 s")
            session.commit_transaction()
        cleanup = stack.pop_all()
    with cleanup:
        assert applied.result(20) == LATEST


@pytest.mark.long
def test_it_finishes_under_overlapping_short_transactions_and_aborts_none(database, caplog):
    stop = threading.Event()

    def transact():
        commits = 0
        while not stop.is_set():
            # MongoDB itself refuses a transaction that starts while a request for the lock waits.
            with suppress(PyMongoError), open_transaction(database) as session:
                time.sleep(0.1)
                session.commit_transaction()
                commits += 1
        return commits

    with ExitStack() as stack:
        loads = [stack.enter_context(in_background(transact)) for _ in range(6)]
        stack.callback(stop.set)
        wait_until(lambda: database[EFFECTS].count_documents({}) > 10)
        started = time.monotonic()
        assert apply_steps(database) == LATEST
        assert time.monotonic() - started < 30
    assert all(load.result() for load in loads)
    assert "aborted" not in caplog.text


@contextmanager
def steady_transactions(database, length_s):
    """Keep three overlapping transactions open. An error that `with_transaction` does not retry fails the block."""
    stop = threading.Event()

    def transact(session):
        write(database, session=session)
        stop.wait(length_s)

    def serve(number):
        stop.wait(number * length_s / 3)
        while not stop.is_set():
            with database.client.start_session() as session:
                session.with_transaction(transact)

    with ExitStack() as stack:
        loads = [stack.enter_context(in_background(serve, number)) for number in range(3)]
        stack.callback(stop.set)
        time.sleep(length_s / 3)
        yield
    for load in loads:
        load.result()


@pytest.mark.long
def test_it_finishes_under_overlapping_long_transactions(database, said, monkeypatch):
    monkeypatch.setattr(schema_changes, "PATIENCE_S", 1)
    with ExitStack() as stack, steady_transactions(database, 6), timed_writes(database) as durations:
        assert stack.enter_context(in_background(apply_steps, database)).result(60) == LATEST
    assert max(durations) < MOMENT_S
    said("aborted a transaction")


@pytest.mark.long
def test_a_user_who_may_not_abort_them_finishes_under_overlapping_transactions(admin, said, monkeypatch):  # noqa: ARG001
    monkeypatch.setattr(schema_changes, "PATIENCE_S", 1)
    with closing(Outbox.from_settings()) as outbox:
        outbox.ensure_schema()
        write(admin.outbox)
        forget_steps(admin.outbox)
        with ExitStack() as stack, steady_transactions(admin.outbox, 3):
            assert stack.enter_context(in_background(outbox.ensure_schema)).result(60) == LATEST


@pytest.mark.long
def test_a_transaction_is_aborted_only_between_its_commands(database):
    building = transactions_opened_during_a_build(database, database.client, lambda: apply_steps(database), EFFECTS)
    with building as (applied, (blocking,)):
        assert database[EFFECTS].find_one({"$where": "sleep(4000) || true"}, session=blocking)
        assert applied.result(20) == LATEST
        with pytest.raises(OperationFailure) as aborted:
            blocking.commit_transaction()
    assert aborted.value.has_error_label("TransientTransactionError")


@pytest.mark.long
def test_one_process_asks_for_locks_and_another_takes_over_when_it_dies(database, said):
    dead = SchemaLease(database)
    assert dead.take()
    with in_background(apply_steps, database) as applied:
        said(f"waiting for another process, {dead.holder}, to apply step retention")
        assert pending_steps(database) == LATEST
        assert applied.result(20) == LATEST
    assert database["schema_versions"].count_documents({}) == len(STEPS)


@pytest.mark.long
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_the_command_can_be_ended_during_a_build_and_run_again(database, tmp_path, ending):
    log = tmp_path / "stderr"

    def start():
        command = [sys.executable, "-c", "from outbox_core.cli import main; main()", "schema", "--json"]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr, env=os.environ)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with log.open("w") as stderr, ExitStack() as stack:
        with held_builds(database.client):
            first = start()
            await_build(database)
            first.send_signal(ending)
            assert first.wait(10) != 0
            second = start()
            wait_until(lambda: "another process's build of keep_ttl, review" in log.read_text(), 30)
            stack.enter_context(open_transaction(database))
        assert json.loads(second.communicate(timeout=30)[0]) == {"applied": LATEST, "pending": []}
    assert f"building keep_ttl, review on {EFFECTS}, which has about 1 documents" in log.read_text()
    assert "aborted a transaction" in log.read_text()
    assert "Traceback" not in log.read_text()


@pytest.mark.long
def test_an_index_that_is_being_built_again_is_pending(named_database):
    write(named_database)
    named_database[EFFECTS].drop_index("key_held")
    with ExitStack() as stack, held_builds(named_database.client):
        applied = stack.enter_context(in_background(apply_steps, named_database))
        await_build(named_database)
        during = pending_steps(named_database)
        cleanup = stack.pop_all()
    with cleanup:
        assert during == applied.result(20) == ["flow"]


@pytest.mark.long
def test_a_user_who_may_not_see_transactions_gets_a_message_about_the_wait(admin, said):
    with closing(Outbox.from_settings()) as outbox:
        outbox.ensure_schema()
        database = outbox.store.database
        write(database)
        forget_steps(database)
        with ExitStack() as stack:
            early = stack.enter_context(open_transaction(database))
            with held_builds(admin):
                applied = stack.enter_context(in_background(outbox.ensure_schema))
                said(f"waiting for an open transaction on {EFFECTS}")
                early.commit_transaction()
                said("reading the collection, or waiting for its lock or for a majority")
                late = stack.enter_context(open_transaction(database))
            said("as a user who also has clusterMonitor and hostManager")
            late.commit_transaction()
        assert applied.result() == LATEST


@pytest.mark.long
@pytest.mark.parametrize("names", [["clusterMonitor", "hostManager"], ["aborter"]])
def test_the_named_roles_or_actions_may_abort_another_users_transaction(admin, said, names):
    actions = {"resource": {"cluster": True}, "actions": ["inprog", "serverStatus", "killAnySession"]}
    if "aborter" in names:
        admin.admin.command("createRole", "aborter", privileges=[actions], roles=[])
    roles = [{"role": role, "db": "admin"} for role in names]
    admin.outbox.command("grantRolesToUser", "app", roles=roles)
    with closing(Outbox.from_settings()) as outbox:
        outbox.ensure_schema()
        write(admin.outbox)
        forget_steps(admin.outbox)
        with transactions_opened_during_a_build(admin.outbox, admin, outbox.ensure_schema, EFFECTS) as (applied, _):
            assert applied.result(20) == LATEST
    said("aborted a transaction")


@pytest.fixture
def replicated(replica_set, database_name):
    database = connect(replica_set.url, database_name, Limits())
    with database.client:
        apply_steps(database)
        write(database)
        forget_steps(database)
        yield database


@pytest.mark.long
def test_a_build_needs_only_a_majority_and_says_when_it_waits_for_one(replica_set, replicated, said):
    down, slow = replica_set.secondaries()
    down.kill()
    with ExitStack() as stack, held_builds(slow.client):
        applied = stack.enter_context(in_background(apply_steps, replicated))
        stack.callback(replica_set.heal)
        said(f"or for a majority of the members to finish; these members do not answer: {down.proxy.address}")
        cleanup = stack.pop_all()
    with cleanup:
        assert applied.result(30) == LATEST


@pytest.mark.long
def test_an_earlier_releases_build_is_finished_without_the_member_that_is_down(replica_set, replicated):
    replica_set.secondaries()[0].kill()
    (retention,) = (step.collections[0].indexes for step in STEPS if step.name == "retention")
    with ExitStack() as stack:
        effects = stack.enter_context(MongoClient(replica_set.url))[replicated.name][EFFECTS]
        stack.enter_context(in_background(effects.create_indexes, list(retention)))
        await_build(replicated)
        applied = stack.enter_context(in_background(apply_steps, replicated))
        stack.callback(replica_set.heal)
        assert applied.result(30) == LATEST
    assert not read_indexes(replicated, EFFECTS).building
