"""Celery's `revoke` methods remember an unknown id, and no way to revoke reaches a tenant that was not meant."""

import asyncio
import time
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock
from uuid import uuid4

import pytest
from celery import Celery, chain, chord, group
from celery.app.control import Control
from celery.result import GroupResult

from outbox_core import InvalidInputError, TransientError
from outbox_core.engine.store.revocations import Revocations
from outbox_core.tasks.revoking import control as revoking
from outbox_core.tasks.revoking.stopping import end_lately_revoked
from outbox_core.testing import OutboxTest
from outbox_core.worker.celery import control
from tests.harness.apps import installed
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T05")

ID = "ship-17"


@pytest.fixture
def app(app_settings):
    app = Celery("shop", broker="memory://", backend="outbox", set_as_current=False)
    with installed(app, app_settings, durable=["shop.*"]):
        yield app


@pytest.fixture
def shop(app, monkeypatch):
    """`sent` has the ids in each `revoke` command, and `shipped` the tenant of each run."""
    sent, shipped, actions = [], [], []
    monkeypatch.setattr(revoking, "broker_of", lambda _app: None)
    monkeypatch.setattr(Control, "broadcast", lambda _self, _name, arguments, **_: sent.append(arguments["task_id"]))
    monkeypatch.setattr(revoking, "announce_revoked", lambda _app, ids, _to, **_: sent.append(ids))
    monkeypatch.setattr(control, "in_background", lambda _name, call: call())

    @app.task(name="shop.ship", bind=True, shared=False)
    def ship(self):
        shipped.append(self.tenant)

    @app.task(name="shop.pack", shared=False)
    def pack(): ...

    @app.task(name="shop.act", bind=True, shared=False)
    def act(self):
        actions[0](self)

    with OutboxTest(app=app, real_clock=False) as kit:

        def as_task(action, tenant="default"):
            actions[:] = [action]
            act.apply_async(tenant=tenant)
            kit.run_for("1s")

        def receive(task_id):
            """Handle the command of a process without an outbox. Returns the reply, and what Celery has revoked."""
            handled = []
            service = SimpleNamespace(dispatcher=True, outbox=app.outbox)
            state = SimpleNamespace(consumer=SimpleNamespace(outbox_service=service))
            reply = control._revoke(lambda _state, task_id: handled.append(task_id), state, task_id=task_id)
            return reply, handled

        yield SimpleNamespace(
            app=app, kit=kit, ship=ship, pack=pack, sent=sent, shipped=shipped, as_task=as_task, receive=receive
        )


CELERYS_WAYS = {
    "control.revoke": lambda app, ids: app.control.revoke(ids),
    "control.terminate": lambda app, ids: app.control.terminate(ids),
    "AsyncResult": lambda app, ids: app.AsyncResult(ids[-1]).revoke(),
    "GroupResult": lambda app, ids: GroupResult("group", [app.AsyncResult(one) for one in ids], app=app).revoke(),
}
WAYS = {
    **CELERYS_WAYS,
    "revoke": lambda app, ids: app.outbox.revoke(*ids),
    "arevoke": lambda app, ids: asyncio.run(app.outbox.arevoke(*ids)),
}


@pytest.mark.parametrize("way", WAYS)
def test_an_id_that_several_tenants_have_is_refused_before_anything_is_revoked(shop, way):
    for tenant, task_id in [("acme", ID), ("globex", ID), ("initech", "other")]:
        shop.ship.apply_async(task_id=task_id, tenant=tenant, countdown=60)
    with pytest.raises(InvalidInputError, match=f"several tenants have a task {ID}; name the tenant"):
        WAYS[way](shop.app, ["other", ID])
    shop.kit.run_for("2m")
    assert (sorted(shop.shipped), shop.sent) == (["acme", "globex", "initech"], [])


@pytest.mark.parametrize("action", ["cancel", "terminate"])
def test_an_operator_must_name_the_tenant_too(shop, cli, action):
    for tenant in ("acme", "globex"):
        shop.ship.apply_async(task_id=ID, tenant=tenant, countdown=60)
    assert "name the tenant" in cli("tasks", action, ID, "--why", "unwanted", code=2)
    shop.kit.run_for("2m")
    assert sorted(shop.shipped) == ["acme", "globex"]


def test_a_worker_refuses_only_the_shared_id_of_a_command(shop):
    for tenant, task_id in [("acme", ID), ("globex", ID), ("initech", "other")]:
        shop.ship.apply_async(task_id=task_id, tenant=tenant, countdown=60)
    reply, handled = shop.receive([ID, "other"])
    shop.kit.run_for("2m")
    assert "name the tenant" in reply["error"]
    assert (sorted(shop.shipped), handled) == (["acme", "globex"], [["other"]])


@pytest.mark.parametrize("is_running", [False, True])
def test_a_worker_answers_at_once_if_mongodb_fails(shop, monkeypatch, is_running):
    monkeypatch.setattr(control, "_REPLY_WAIT_S", 5)
    monkeypatch.setattr(control, "find_owners", mock.Mock(side_effect=TransientError("no primary")))
    if is_running:
        monkeypatch.setitem(control.worker_state.requests, ID, mock.Mock(spec=control.EffectRequest))
    began = time.monotonic()
    reply, handled = shop.receive([ID, "ordinary-1"])
    assert time.monotonic() - began < 5
    assert handled == [["ordinary-1"] if is_running else [ID, "ordinary-1"]]
    assert not is_running or f"task {ID} is not ended" in reply["error"]


@pytest.mark.parametrize("rival", ["finished", "unreached", "uncommitted", "unwritten"])
def test_a_call_counts_wherever_it_is(shop, rival):
    outbox = shop.app.outbox
    call = shop.ship.si().set(task_id=ID, tenant="acme")
    shop.ship.apply_async(task_id=ID, tenant="globex", countdown=60)

    def revoke(_transaction=None):
        (shop.pack.si().set(countdown=30, tenant="acme") | call if rival == "unreached" else call).delay()
        if rival == "finished":
            shop.kit.run_for("1s")
        with pytest.raises(InvalidInputError, match="name the tenant"):
            outbox.revoke(ID)

    with outbox.batch() if rival == "unwritten" else nullcontext():
        outbox.run_in_transaction("default", revoke) if rival == "uncommitted" else revoke()
    shop.kit.run_for("2m")
    assert sorted(shop.shipped) == ["acme", "globex"]


@pytest.mark.parametrize("task_id", [ID, str(uuid4())], ids=["chosen", "uuid"])
def test_the_result_of_a_call_knows_its_tenant(shop, task_id):
    acme, _ = (shop.ship.apply_async(task_id=task_id, tenant=one, countdown=60) for one in ("acme", "globex"))
    acme.revoke()
    shop.kit.run_for("2m")
    assert (shop.shipped, shop.sent) == (["globex"], [])


@pytest.mark.parametrize("length", [1, 15])
def test_the_only_tenant_whose_chain_has_an_id_is_meant(shop, length):
    def start(tenant):
        steps = [shop.pack.si().set(countdown=1) for _ in range(length)]
        chain(*steps, shop.ship.si().set(task_id=ID)).apply_async(tenant=tenant)

    start("acme")
    shop.app.outbox.revoke(ID)
    start("globex")
    shop.kit.run_for("1m")
    assert shop.shipped == ["globex"]


CALLS = {
    "direct": lambda _shop, call: call.delay(),
    "delayed": lambda _shop, call: call.apply_async(countdown=86_400, ordering_key="key"),
    "by name": lambda shop, call: shop.app.send_task("shop.ship", task_id=call.id),
    "transaction": lambda shop, call: shop.app.outbox.run_in_transaction("default", lambda _: call.delay()),
    "group": lambda shop, call: group(shop.pack.si(), call).delay(),
    "chord": lambda shop, call: chord([call], shop.ship.si()).delay(),
    "first of a chain": lambda shop, call: (call | shop.ship.si()).delay(),
    "last of a chain": lambda shop, call: (shop.pack.si() | call).delay(),
    "step.call": lambda shop, call: shop.as_task(lambda self: self.step.call("ship", call, propagate=False)),
}


@pytest.mark.parametrize("task_id", [ID, str(uuid4())], ids=["chosen", "uuid"])
@pytest.mark.parametrize("call", CALLS)
def test_a_call_whose_id_was_revoked_earlier_is_stored_as_cancelled(shop, call, task_id):
    shop.app.control.revoke(task_id)
    shop.kit.run_for("1m")
    CALLS[call](shop, shop.ship.si().set(task_id=task_id))
    shop.kit.run_for("1s")
    assert (shop.shipped, shop.app.outbox.task(task_id).task.state) == ([], "cancelled")
    shop.kit.assert_quiet()


@pytest.mark.parametrize("way", [*WAYS, "command"])
def test_only_celerys_methods_remember_an_unknown_id(shop, way):
    shop.receive(ID) if way == "command" else WAYS[way](shop.app, [ID])
    result = shop.ship.apply_async(task_id=ID)
    assert result.state == ("REVOKED" if way in [*CELERYS_WAYS, "command"] else "PENDING")


def test_an_id_is_remembered_for_three_hours(shop):
    shop.app.control.revoke(["early", "late"])
    shop.kit.advance(10_790)
    early = shop.ship.apply_async(task_id="early")
    shop.kit.advance(20)
    late = shop.ship.apply_async(task_id="late")
    assert (early.state, late.state) == ("REVOKED", "PENDING")


@pytest.mark.parametrize("in_chain", [False, True])
@pytest.mark.parametrize(("caller", "meant"), [("view", "default"), ("task", "acme"), ("backend", "acme")])
def test_a_remembered_id_cancels_the_call_of_one_tenant(shop, caller, meant, in_chain):
    backend = shop.app.backend.for_tenant("acme") if caller == "backend" else None
    revoke = shop.app.AsyncResult(ID, backend=backend).revoke
    shop.as_task(lambda _: revoke(), "acme") if caller == "task" else revoke()
    shop.kit.advance(1)
    tenants = {"default", "acme", "globex"}
    for tenant in tenants:
        call = shop.ship.si().set(task_id=ID)
        (shop.pack.si() | call if in_chain else call).apply_async(tenant=tenant)
    shop.kit.run_for("1s")
    assert set(shop.shipped) == tenants - {meant}


def test_the_sweep_ends_a_call_that_has_raced_with_its_revocation(shop):
    outbox = shop.app.outbox
    shop.app.control.revoke(ID)
    with mock.patch.object(Revocations, "revoked_early", return_value=()):
        result = shop.ship.apply_async(task_id=ID, countdown=60)
    end_lately_revoked(outbox.store, outbox.runtime)
    assert result.state == "REVOKED"


def test_the_revocation_of_an_own_uncommitted_call_is_not_broadcast(shop):
    shop.app.outbox.run_in_transaction("default", lambda _: shop.ship.delay().revoke())
    shop.kit.run_for("1s")
    assert (shop.shipped, shop.sent) == ([], [])


def test_calls_with_new_ids_read_no_early_revocations(shop):
    ship = shop.ship
    with mock.patch.object(Revocations, "revoked_early") as read:
        ship.delay()
        ship.s().delay()
        shop.app.send_task("shop.ship")
        chain(ship.si(), group(ship.si(), ship.si()), ship.si()).delay()
        chord((ship.si() for _ in range(2)), ship.si()).delay()
        shop.as_task(lambda self: [self.step.call("ship", ship.si()), self.step.run("send", ship.delay)])
    assert (len(shop.shipped), read.called) == (12, False)


@pytest.mark.long
def test_a_worker_handles_the_commands_of_a_process_without_an_outbox(deploy):
    shop = deploy()
    shop.worker()
    runs = [shop.sleep.apply_async((3,), task_id=ID, tenant=tenant) for tenant in ("acme", "globex")]
    wait_until(lambda: shop.notes(runs[0]))
    with Celery(broker=shop.redis.url, set_as_current=False) as plain:
        (reply,) = plain.control.terminate(ID, reply=True, timeout=20, limit=1)
        plain.control.revoke("early", reply=True, timeout=20, limit=1)
    assert "name the tenant" in str(reply)
    wait_until(lambda: shop.database["revocations"].find_one({"until": {"$exists": True}}))
    shop.add.apply_async((1, 2), task_id="early")
    effects = shop.database["trigger_effects"]
    wait_until(lambda: effects.count_documents({"event_id": {"$in": [ID, "early"]}, "state": "done"}) == 3, 30)
    outcomes = [one["outcome"] for one in effects.find({"event_id": {"$in": [ID, "early"]}})]
    assert sorted(outcomes) == ["delivered", "delivered", "revoked"]
