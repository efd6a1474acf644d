"""The steps of different calls share a write, and one member's trouble changes no other member's outcome."""

import math
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from outbox_core.engine.model.effect import Claim
from outbox_core.engine.mongo import shared_writes as module
from outbox_core.engine.mongo.locks import LOCK_WAIT_S
from outbox_core.engine.run.running import assigned
from outbox_core.engine.store.effects_codec import decode_effect
from outbox_core.engine.workflows.steps import RevokedError, StepKind, StoredStep
from outbox_core.errors import ClaimLostError
from outbox_core.worker.celery import step_writes
from outbox_core.worker.celery.step_writes import MainProcessWriter
from tests.tasks.flows import Flows
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T12")

NAMES = ("ann", "bob", "eve")


class Company:
    """Three claimed calls of three tenants, whose steps arrive while an earlier write is in progress."""

    def __init__(self, flows):
        self.outbox = flows.app.outbox
        self.effects = self.outbox.store.database["trigger_effects"]
        self.groups = []
        for name in NAMES:
            flows.value.apply_async(task_id=name, tenant=name)
        self.effects.update_many({}, {"$set": {"state": "claimed", "claim_id": "mine", "claims": 1}})
        self.rows = {row["tenant_id"]: row for row in self.effects.find({})}

    def change(self, name, session=None, **fields):
        self.effects.update_one({"tenant_id": name}, {"$set": fields}, session=session)

    def record(self, name, value="1"):
        now = self.rows[name]["created_at"]
        effects = (decode_effect(self.rows[name]),)
        claim = Claim(claim_id="mine", worker="w", effects=effects, claimed_at=now, lease_ends=math.inf, more=False)
        step = StoredStep(name="charge", kind=StepKind.RUN, at=now, value=value)
        self.outbox.tenant(name).effects.record_step(claim, 0, step)

    def record_together(self, pool):
        """Return the future of each call's write. The first member is Ann."""
        release = threading.Event()
        shared = module.shared_writes.get()
        pool.submit(shared.write, self.effects, ({}, {}), release.wait)
        wait_until(lambda: shared._last and not shared._last.is_open and not shared._last.has_ended)
        futures = []
        try:
            for name in NAMES:
                futures.append(pool.submit(self.record, name))
                wait_until(lambda: shared._last.is_open and len(shared._last.updates) == len(futures))
        finally:
            release.set()
        return futures

    @property
    def stored(self):
        return sorted(row["tenant_id"] for row in self.effects.find({}) if row.get("steps"))


@pytest.fixture
def company(flows, monkeypatch):
    company = Company(flows)
    write_all = module.write_all
    monkeypatch.setattr(module, "PATIENCE_S", 30)
    monkeypatch.setattr(module, "write_all", lambda *args: company.groups.append(len(args[1])) or write_all(*args))
    return company


@pytest.fixture
def pool():
    with ThreadPoolExecutor(5) as threads:
        yield threads


def outcomes(futures):
    return [type(future.exception(30)) for future in futures]


FINE = type(None)


def test_the_steps_of_several_tenants_share_one_write(company, pool, monkeypatch):
    monkeypatch.setattr(type(company.outbox.tenant("ann").effects), "_write_in_run", pytest.fail)
    assert outcomes(company.record_together(pool)) == [FINE] * 3
    assert (company.groups, company.stored) == ([3], list(NAMES))


def test_a_step_that_is_alone_is_written_at_once(company):
    for name in NAMES:
        company.record(name)
    assert (company.groups, company.stored) == ([], list(NAMES))


def test_each_member_is_fenced_by_its_own_claim(company, pool):
    company.change("ann", claim_id="another")
    assert outcomes(company.record_together(pool)) == [ClaimLostError, FINE, FINE]
    assert company.stored == ["bob", "eve"]


def test_only_a_revoked_member_learns_of_a_revocation(company, pool):
    company.change("bob", revoked=True)
    assert outcomes(company.record_together(pool)) == [FINE, RevokedError, FINE]
    assert company.stored == list(NAMES)


def test_the_others_write_alone_if_the_first_member_is_interrupted(company, pool, monkeypatch):
    def interrupted(*_args):
        raise SystemExit

    monkeypatch.setattr(module, "write_all", interrupted)
    assert outcomes(company.record_together(pool)) == [SystemExit, FINE, FINE]
    assert company.stored == ["bob", "eve"]


def test_an_interrupted_member_does_not_overtake_its_own_update(company, pool, monkeypatch):
    class Interrupting(module._Group):
        is_first = True

        def wait(self):
            if not self.has_ended and self.is_first:
                self.is_first = False
                raise SystemExit
            super().wait()

    def record(name, record=company.record):
        try:
            record(name)
        except SystemExit:
            seen.append(company.stored)

    seen = []
    monkeypatch.setattr(module, "_Group", Interrupting)
    monkeypatch.setattr(company, "record", record)
    assert outcomes(company.record_together(pool)) == [FINE] * 3
    assert seen == [list(NAMES)]


def test_a_large_step_and_a_group_do_not_wait_for_a_write_that_hangs(company, pool, monkeypatch):
    release = threading.Event()
    shared = module.shared_writes.get()
    pool.submit(shared.write, company.effects, ({}, {}), release.wait)
    wait_until(lambda: shared._last and not shared._last.is_open and not shared._last.has_ended)
    try:
        pool.submit(company.record, "ann", "1" * (module.MAX_MEMBER_BYTES + 1)).result(10)
        monkeypatch.setattr(module, "PATIENCE_S", 0.01)
        pool.submit(company.record, "bob").result(10)
    finally:
        release.set()
    assert company.stored == ["ann", "bob"]


@pytest.fixture
def through_main(company):
    """Let this thread write as a process of a busy prefork pool does."""
    with closing(MainProcessWriter(lambda: company.effects)) as writes, assigned(module.send_to_main, writes.send):
        writes.serve()
        yield writes
        writes._idle.get().clear()  # As if the process had exited.


@pytest.mark.usefixtures("through_main")
def test_a_pool_process_learns_its_own_outcome_from_the_main_process(company, monkeypatch):
    company.change("ann", claim_id="another")
    with pytest.raises(ClaimLostError):
        company.record("ann")
    monkeypatch.setattr(type(company.outbox.tenant("bob").effects), "_write_in_run", pytest.fail)
    company.record("bob")
    assert company.stored == ["bob"]


@pytest.mark.parametrize("shortage", ["near", "reached"])
def test_a_pool_process_writes_for_itself_while_the_main_process_lacks_descriptors(company, monkeypatch, shortage):
    receive = socket.recv_fds

    def dropping(*args):
        message, descriptors, *rest = receive(*args)
        list(map(os.close, descriptors))
        return message, [], *rest

    if shortage == "near":
        monkeypatch.setattr(step_writes, "_DESCRIPTOR_SHARE", 0)
    else:
        monkeypatch.setattr(socket, "recv_fds", dropping)
    with closing(MainProcessWriter(lambda: company.effects)) as writes:
        writes.serve()
        assert [writes.send(({}, {})) for _ in range(2)] == [False, False]


def test_the_concurrent_steps_of_a_pool_process_take_only_one_connection(company, through_main, monkeypatch):
    answer = through_main._answer
    further = []
    monkeypatch.setattr(
        through_main, "_answer", lambda main: further.append(through_main.send(({}, {}))) or answer(main)
    )
    company.record("ann")
    assert (further, company.stored) == ([False], ["ann"])


def test_an_interrupted_pool_process_leaves_no_write_or_answer_behind(company, through_main, monkeypatch):
    def interrupted(_main):
        raise SystemExit

    with monkeypatch.context() as patched:
        patched.setattr(through_main, "_answer", interrupted)
        with pytest.raises(SystemExit):
            company.record("ann")
    assert company.stored == ["ann"]
    company.change("bob", claim_id="another")
    with pytest.raises(ClaimLostError):
        company.record("bob")


@pytest.mark.long
def test_a_locked_member_delays_the_others_only_briefly(app, pool, monkeypatch):
    company = Company(Flows(app))
    monkeypatch.setattr(module, "PATIENCE_S", 30)
    with ExitStack() as stack:
        session = stack.enter_context(company.effects.database.client.start_session())
        stack.enter_context(session.start_transaction())
        company.change("ann", session, probed=True)
        futures = company.record_together(pool)
        assert [future.result(5 * LOCK_WAIT_S) for future in futures[1:]] == [None, None]
        assert company.stored == ["bob", "eve"]
    assert outcomes(futures) == [FINE] * 3
    assert company.stored == list(NAMES)
