"""A pool's job works for its submitter."""

import ast
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from threading import Event

import billiard
import pytest

import outbox_core
from outbox_core.engine.model.causes import CAUSE, current_cause
from outbox_core.engine.run.running import current_tenant
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.sending.outgoing import recorded_tenant
from outbox_core.tasks.threads import inherited_tags
from outbox_core.testing import OutboxTest
from tests.tasks.kit_apps import installed_app
from tests.tasks.thread_ways import Ways, in_thread

with Ways() as _ways:
    JOBS = list(_ways.jobs)


@pytest.fixture
def app():
    with installed_app() as app:
        yield app


@pytest.fixture
def kit(app):
    with OutboxTest(app=app) as kit:
        yield kit


@pytest.fixture
def ways():
    with Ways() as ways:
        yield ways


def calls_of(app, name):
    return sorted((one.tenant_id, dict(one.tags).get("user")) for one in app.outbox.find_tasks(name=name))


@pytest.mark.parametrize("way", JOBS)
def test_a_workflows_job_makes_its_call_once_with_its_tenant_and_tags(app, kit, ways, way):
    @app.task(name="shop.mail")
    def mail(): ...

    @app.task(name="shop.remind", bind=True)
    def remind(self):
        ways.jobs[way](mail.delay)
        self.step.sleep("pause", 1)

    remind.apply_async(tenant="acme", tags={"user": "ann"})
    remind.apply_async(tenant="globex")
    kit.run_to_the_end()
    ways.jobs[way](mail.delay)
    assert calls_of(app, "shop.mail") == [("acme", "ann"), ("default", None), ("globex", None)]


def test_a_job_keeps_its_tenant_after_its_run_and_beside_that_of_another(app, kit):
    is_next, jobs = Event(), []

    @app.task(name="shop.mail")
    def mail(): ...

    def late(task):
        is_next.wait(30)
        mail.delay()
        return task.tenant

    @app.task(name="shop.export", bind=True)
    def export(self):
        if not jobs:
            return jobs.append(pool.submit(late, self))
        is_next.set()
        return jobs[0].result()

    with ThreadPoolExecutor(1) as pool:
        for tenant in ("acme", "globex"):
            result = export.apply_async(tenant=tenant, tags={"user": tenant})
            kit.drain_and_run_all()
    assert (result.get(), calls_of(app, "shop.mail")) == ("acme", [("acme", "acme")])


def test_a_job_of_a_subscriber_has_its_event_as_the_cause(app, kit, ways):
    causes = []

    @app.task(name="shop.notify", on=outbox_core.Match(types=["order.placed"]))
    def notify(_event):
        causes.append(ways.jobs["own executor"](lambda: current_cause.get()[CAUSE]))

    event_id = app.outbox.publish("order.placed")
    kit.drain_and_run_all()
    assert [event_id in cause for cause in causes] == [True]


def test_the_record_of_a_jobs_call_does_not_depend_on_its_tenant(app, kit, ways):
    """Otherwise a suspended workflow would not find the records that are stored, and would repeat their calls."""

    @app.task(name="shop.export")
    def export():
        return [recorded_tenant(), ways.jobs["own executor"](recorded_tenant)]

    result = export.apply_async(tenant="acme")
    kit.drain_and_run_all()
    assert result.get() == ["acme", "default"]


def own_context():
    return [current_tenant.get(), dict(inherited_tags()), current_attempt.get() is not None]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("kind", ["executor", "multiprocessing", "billiard"])
def test_a_process_that_one_tenants_task_has_forked_works_for_the_next(app, kit, kind):
    pools = []

    @app.task(name="shop.export")
    def export():
        if kind == "executor":
            pools[:] = pools or [ProcessPoolExecutor(1, multiprocessing.get_context("fork"))]
            return pools[0].submit(own_context).result()
        pools[:] = pools or [(billiard if kind == "billiard" else multiprocessing).get_context("fork").Pool(1)]
        return pools[0].apply(own_context)

    results = [export.apply_async(tenant=tenant, tags={"user": tenant}) for tenant in ("acme", "globex")]
    kit.drain_and_run_all()
    if kind == "executor":
        pools[0].shutdown()
    else:
        pools[0].close()
        pools[0].join()
    assert [one.get() for one in results] == [[tenant, {"user": tenant}, False] for tenant in ("acme", "globex")]


@pytest.mark.skipif(not getattr(sys.flags, "thread_inherit_context", False), reason="threads inherit no context")
def test_a_thread_inherits_nothing_of_the_outbox(app, kit):
    @app.task(name="shop.export")
    def export():
        return in_thread(own_context)

    result = export.apply_async(tenant="acme")
    kit.drain_and_run_all()
    assert result.get() == ["default", {}, False]


def test_every_context_variable_has_the_prefix_by_which_threads_are_rid_of_it():
    sources = (path.read_text("utf-8") for path in Path(outbox_core.__file__).parent.rglob("*.py"))
    nodes = (node for source in sources if "= ContextVar" in source for node in ast.walk(ast.parse(source)))
    names = [one.args[0].value for one in nodes if isinstance(one, ast.Call) and "ContextVar" in ast.unparse(one.func)]
    assert len(names) > 40
    assert [name for name in names if not name.startswith("outbox_")] == []
