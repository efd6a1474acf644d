"""No output remains after an erasure or the end of retention."""

from datetime import timedelta

import pytest

from outbox_core import EffectNotFoundError
from outbox_core.operations.erasing.store.mongo import MongoTenantData
from outbox_core.operations.upkeep.ticks import repair_undrained
from outbox_core.tasks.output.store.pages import CHECK_GAP
from tests.tasks.output.reading import OPERATOR, pages, values
from tests.tasks.output.writing import claimed, write

pytestmark = pytest.mark.promise("T35")


@pytest.fixture
def agent(app, say):
    @app.task(name="shop.agent", bind=True)
    def agent(self):
        self.output.write("before")
        self.step.call("tool", say.si("private"))
        self.output.write("after")

    return agent


def erase(app, task_id):
    assert app.outbox.find_tasks(task_id).change("erase", **OPERATOR).settled


def sweep(app):
    """Run the workers' sweep, as if all pages were due."""
    past = app.outbox.store.maintenance.now() - CHECK_GAP
    pages(app).update_many({"check_at": {"$exists": True}}, {"$set": {"check_at": past}})
    app.outbox.store.database["ticks"].delete_many({})
    repair_undrained(app.outbox.store, app.outbox.runtime)


def test_erasing_a_call_deletes_its_stream_and_no_other(app, flows, agent, say):
    result, other = agent.apply_async(task_id="one"), say.apply_async(["kept"], task_id="one1")
    flows.work()
    child_id = list(app.outbox.output(result.id))[1].task_id
    erase(app, result.id)
    assert pages(app).count_documents({}) == 1
    assert values(app, result) == values(app, app.AsyncResult(child_id)) == []
    assert values(app, other) == ["kept"]


def test_erasing_a_called_task_removes_its_items_from_the_stream(app, flows, agent):
    result = agent.delay()
    flows.work()
    erase(app, list(app.outbox.output(result.id))[1].task_id)
    assert "private" not in repr(list(pages(app).find({})))
    assert [(item.offset, item.value) for item in app.outbox.output(result.id)] == [(1, "before"), (3, "after")]
    assert values(app, result, after=1) == values(app, result, after=2) == ["after"]


def test_erasing_a_tenant_deletes_its_output(app, flows, say):
    for tenant in ("acme", "acme2"):
        say.apply_async([tenant], tenant=tenant)
        flows.work(tenant)
    list(app.outbox.tenant("acme").part(MongoTenantData).delete_records())
    assert pages(app).distinct("tenant_id", {}) == ["acme2"]


def test_the_sweep_deletes_what_a_late_writer_adds_after_an_erasure(app, flows, say):
    result = say.delay()
    late = claimed(app, result)
    write(app, late, 1)
    app.outbox.store.database["trigger_effects"].update_many({}, {"$set": {"state": "pending"}})
    flows.work()
    erase(app, result.id)
    write(app, late, 2)
    assert (pages(app).count_documents({}), values(app, result)) == (1, [])
    sweep(app)
    assert pages(app).count_documents({}) == 0


def test_the_sweep_keeps_a_stream_until_its_call_expires(app, flows, agent):
    result = agent.delay()
    flows.work()
    sweep(app)
    assert values(app, result) == ["before", "private", "after"]
    assert pages(app).count_documents({"check_at": {"$exists": True}}) == 1

    past = app.outbox.store.maintenance.now() - timedelta(seconds=1)
    app.outbox.store.database["trigger_effects"].update_one({"event_id": result.id}, {"$set": {"expires_at": past}})
    with pytest.raises(EffectNotFoundError):
        app.outbox.output_page(result.id)
    sweep(app)
    assert pages(app).count_documents({}) == 0


def test_a_reused_id_begins_a_new_stream(app, kit, say):
    say.apply_async(["old"], task_id="one")
    kit.drain_and_run_all()
    kit.advance("8d")
    result = say.apply_async(["new"], task_id="one")
    kit.drain_and_run_all()
    assert values(app, result) == ["new"]
    assert pages(app).count_documents({}) == 1
