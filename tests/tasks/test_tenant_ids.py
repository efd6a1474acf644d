"""An id that is given without `tenant=` does not lead a named tenant's task to another named tenant's call."""

import asyncio
from types import SimpleNamespace
from uuid import uuid4

import pytest
from celery import Celery, chain, group
from celery.app.control import Control
from celery.result import ResultSet

from outbox_core import EffectNotFoundError
from outbox_core.tasks.revoking import control as revoking
from outbox_core.tasks.sending.notices import STORED_IDS
from outbox_core.testing import OutboxTest
from outbox_core.worker.celery import control
from tests.harness.apps import installed

ID = "export-17"


@pytest.fixture
def shop(app_settings):
    app = Celery("shop", broker="memory://", backend="outbox", set_as_current=False)
    actions, outcomes = [], []

    with installed(app, app_settings, durable=["shop.*"]):

        @app.task(name="shop.export", bind=True, shared=False)
        def export(self):
            self.step.run("write", self.output.write, self.tenant)
            self.step.set_progress(self.tenant)
            return self.step.wait_for("go")

        @app.task(name="shop.name", bind=True, shared=False)
        def name(self):
            return self.tenant

        @app.task(name="shop.act", shared=False)
        def act():
            try:
                outcomes.append(actions.pop()())
            except EffectNotFoundError:
                outcomes.append("not found")

        with OutboxTest(app=app, bots={}) as kit:

            def start(*tenants, task=export, task_id=ID):
                results = [task.apply_async(task_id=task_id, tenant=tenant) for tenant in tenants]
                kit.drain_and_run_all()
                return results

            def as_task(tenant, action):
                actions.append(action)
                act.apply_async(tenant=tenant)
                kit.drain_and_run_all()
                return outcomes.pop()

            def ended(task_id=ID):
                kit.drain_and_run_all()
                tasks = app.outbox.find_tasks(name="shop.export")
                return {task.tenant_id for task in tasks if task.task_id == task_id and task.state != "suspended"}

            yield SimpleNamespace(
                app=app, outbox=app.outbox, kit=kit, export=export, name=name, start=start, as_task=as_task, ended=ended
            )


@pytest.fixture
def sent(monkeypatch):
    """The arguments of each `revoke` command that workers would receive."""
    commands = []
    monkeypatch.setattr(revoking, "broker_of", lambda _app: None)
    monkeypatch.setattr(Control, "broadcast", lambda _self, _name, arguments, **_: commands.append(arguments))
    monkeypatch.setattr(revoking, "announce_revoked", lambda _app, ids, _to, **_: commands.append({"task_id": ids}))
    return commands


CHANGES = {
    "revoke": lambda shop, task_id: shop.outbox.revoke(task_id),
    "arevoke": lambda shop, task_id: asyncio.run(shop.outbox.arevoke(task_id)),
    "control.revoke": lambda shop, task_id: shop.app.control.revoke(task_id),
    "AsyncResult.revoke": lambda shop, task_id: shop.app.AsyncResult(task_id).revoke(),
    "signal": lambda shop, task_id: shop.outbox.signal(task_id, "go"),
    "asignal": lambda shop, task_id: asyncio.run(shop.outbox.asignal(task_id, "go")),
}
READS = {
    "task": lambda outbox: outbox.task(ID).task.tenant_id,
    "find_tasks": lambda outbox: next(iter(outbox.find_tasks(ID))).tenant_id,
    "progress": lambda outbox: outbox.progress(ID).value,
    "aprogress": lambda outbox: asyncio.run(outbox.aprogress(ID)).value,
    "output": lambda outbox: next(outbox.output(ID)).value,
    "output_page": lambda outbox: outbox.output_page(ID).items[0].value,
}
OWNERS = pytest.mark.parametrize(
    ("owners", "meant"),
    [(["globex"], None), (["globex", "default"], "default"), (["globex", "default", "acme"], "acme")],
)


@OWNERS
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.usefixtures("sent")
def test_a_tenants_task_changes_its_own_call_or_else_that_of_the_default_tenant(shop, change, owners, meant):
    shop.start(*owners)
    shop.as_task("acme", lambda: CHANGES[change](shop, ID))
    assert shop.ended() == {meant} - {None}


@OWNERS
@pytest.mark.parametrize("read", READS)
def test_a_tenants_task_reads_its_own_call_or_else_that_of_the_default_tenant(shop, read, owners, meant):
    shop.start(*owners)
    assert shop.as_task("acme", lambda: READS[read](shop.outbox)) == (meant or "not found")


@OWNERS
def test_a_tenants_task_reads_and_forgets_only_such_a_result(shop, owners, meant):
    results = shop.start(*owners, task=shop.name)
    assert shop.as_task("acme", lambda: shop.app.AsyncResult(ID).result) == meant
    shop.as_task("acme", lambda: shop.app.AsyncResult(ID).forget())
    assert results[0].result == "globex"


def test_a_tenants_task_does_not_see_another_tenants_workflow(shop):
    chain(shop.export.si().set(task_id=ID), shop.name.si()).apply_async(tenant="globex")
    assert shop.as_task("acme", lambda: shop.outbox.workflow(ID)) is None
    assert shop.as_task("globex", lambda: shop.outbox.workflow(ID)) is not None


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(("caller", "task_id"), [("default", ID), ("acme", str(uuid4()))], ids=["default", "uuid"])
@pytest.mark.usefixtures("sent")
def test_the_default_tenant_and_a_random_id_reach_every_tenant(shop, change, caller, task_id):
    shop.start("globex", task_id=task_id)
    shop.as_task(caller, lambda: CHANGES[change](shop, task_id))
    assert shop.ended(task_id) == {"globex"}


def test_a_tenants_task_reaches_the_tenant_that_it_names(shop):
    shop.start("globex", "acme")
    shop.as_task("acme", lambda: shop.outbox.revoke(ID, tenant="globex"))
    assert shop.ended() == {"globex"}


def test_a_finished_call_of_the_own_tenant_hides_that_of_the_default_tenant(shop):
    shop.start("acme", task=shop.name)
    shop.start("default")
    assert shop.as_task("acme", lambda: shop.outbox.revoke(ID)) == []
    assert shop.ended() == set()


def test_a_later_step_of_a_chain_is_revoked_only_in_the_own_tenant(shop):
    for tenant in ("acme", "globex"):
        chain(shop.name.si().set(countdown=60), shop.name.si().set(task_id=ID)).apply_async(tenant=tenant)
    shop.kit.advance(1)
    shop.as_task("acme", lambda: shop.outbox.revoke(ID))
    shop.kit.run_for("2m")
    assert [shop.outbox.task(ID, tenant).task.state for tenant in ("acme", "globex")] == ["cancelled", "succeeded"]


def test_a_signal_in_a_transaction_does_not_reach_another_tenant(shop):
    shop.start("globex")
    with pytest.raises(EffectNotFoundError):
        shop.outbox.run_in_transaction("acme", lambda _: shop.outbox.signal(ID, "go"))
    assert shop.ended() == set()


def test_a_result_revokes_only_its_own_call_and_tells_no_worker_of_a_shared_id(shop, sent):
    acme, globex, *_ = shop.start("acme", "globex", "initech", "default")
    acme.revoke()
    assert shop.ended() == {"acme"}
    shop.as_task("initech", ResultSet([globex], app=shop.app).revoke)
    assert shop.ended() == {"acme", "globex"}
    shop.app.AsyncResult(ID, backend=shop.app.backend.for_tenant("initech")).revoke()
    assert shop.ended() == {"acme", "globex", "initech"}
    assert sent == []


@pytest.mark.usefixtures("sent")
@pytest.mark.parametrize("canvas", [chain, group])
def test_the_result_of_a_canvas_revokes_only_its_own_call(shop, canvas):
    shop.start("globex")
    canvas(shop.name.si(), shop.export.si().set(task_id=ID)).apply_async(tenant="acme").revoke()
    assert shop.ended() == {"acme"}


@pytest.mark.usefixtures("sent")
def test_a_chain_of_generated_groups_may_have_a_chosen_id(shop):
    first, second = (group(shop.name.si() for _ in range(2)) for _ in range(2))
    result = (first | shop.name.si().set(task_id=ID) | second).apply_async(tenant="acme")
    shop.start()
    assert result.get() == ["acme", "acme"]


@pytest.mark.usefixtures("sent")
def test_a_result_that_a_step_has_returned_keeps_its_tenant(shop):
    @shop.app.task(name="shop.supervise", bind=True, shared=False)
    def supervise(self):
        def start():
            return {tenant: shop.export.apply_async(task_id=ID, tenant=tenant) for tenant in ("globex", "acme")}

        results = self.step.run("start", start)
        self.step.sleep("wait", "1m")
        results["acme"].revoke()

    supervise.delay()
    shop.kit.run_for("2m")
    assert shop.ended() == {"acme"}


def test_an_id_that_only_another_tenant_has_is_not_broadcast(shop, sent):
    shop.start("globex")
    shop.as_task("acme", lambda: shop.app.control.revoke(ID, terminate=True))
    assert sent == []
    shop.as_task("acme", lambda: shop.app.control.revoke([ID, "ordinary-1"]))
    assert [(one["task_id"], "ordinary-1" in one[STORED_IDS]) for one in sent] == [(["ordinary-1"], True)]


def test_a_worker_does_not_store_a_tenants_broadcast_for_every_tenant(shop, monkeypatch):
    shop.start("globex")
    shop.start("globex", task_id="export-18")
    monkeypatch.setattr(control, "in_background", lambda _name, call: call())
    service = SimpleNamespace(dispatcher=True, outbox=shop.outbox)
    state = SimpleNamespace(consumer=SimpleNamespace(outbox_service=service))
    control._revoke(lambda *_, **__: None, state, task_id=[ID, "export-18"], **{STORED_IDS: [ID]})
    assert (shop.ended(), shop.ended("export-18")) == (set(), {"globex"})
