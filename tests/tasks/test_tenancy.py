"""However a tenant's task starts other code, and however that code names a call, it reaches no other tenant."""

import asyncio
from functools import partial

import pytest
from celery import chord, group
from hypothesis import example, given, settings
from hypothesis import strategies as st

from outbox_core import EffectNotFoundError, OutboxError, StrictModeError
from outbox_core.testing import OutboxTest
from tests.tasks.kit_apps import installed_app
from tests.tasks.thread_ways import Ways

OTHERS = ("globex", "default")
with Ways() as _ways:
    PASSING, LOSING = [*_ways.jobs, *_ways.with_context], list(_ways.threads)


class Shop:
    """An app in which each tenant has calls with the same ids. `go` follows a path of ways, and then acts."""

    def __init__(self, app, ways):
        self.app, self.outbox, self.ways = app, app.outbox, ways
        self.outcomes = {}
        self.action = self.probe

        @app.task(name="shop.waiter", bind=True)
        def waiter(task):
            task.step.run("write", task.output.write, task.tenant)
            task.step.set_progress(task.tenant)
            task.step.wait_for("never")

        @app.task(name="shop.entity", bind=True, unique_key="all", unique_until="finished")
        def entity(task):
            task.step.wait_for("never")

        @app.task(name="shop.own", bind=True)
        def own(task, *_):
            return task.tenant

        @app.task(name="shop.fail", bind=True)
        def fail(task, undo=None):
            if undo:
                task.step.add_undo("nothing", app.signature(undo))
                task.step.run("nothing", int)
            raise ValueError

        @app.task(name="shop.replaced", bind=True)
        def replaced(task, signature):
            raise task.replace(app.signature(signature))

        @app.task(name="shop.caller", bind=True)
        def caller(task, signature):
            task.step.call("call", app.signature(signature))

        @app.task(name="shop.go")
        def go(*_, path):
            self.go(path)

        @app.task(name="shop.go_async")
        async def go_async(*_, path):
            async def child():
                await asyncio.to_thread(self.go, path)

            await asyncio.create_task(child())

        self.waiter, self.entity, self.own, self.start = waiter, entity, own, go
        self.calls = {
            "call": lambda then: then.delay(),
            "async task": lambda then: go_async.delay(**then.kwargs),
            "link": lambda then: own.apply_async(link=then),
            "error link": lambda then: fail.apply_async(link_error=then),
            "chain": lambda then: (own.s() | then).delay(),
            "group": lambda then: group([then, own.s()], app=app).delay(),
            "chord": lambda then: chord([own.s(), own.s()], then, app=app).delay(),
            "undo of a call": lambda then: fail.apply_async(undo=then),
            "undo of a step": fail.delay,
            "replacement": replaced.delay,
            "step.call": caller.delay,
        }

    def go(self, path):
        if not path:
            self.action()
        elif path[0] in self.calls:
            self.attempt("hop", partial(self.calls[path[0]], self.start.si(path=path[1:])))
        else:
            self.ways.all[path[0]](partial(self.go, path[1:]))

    def attempt(self, name, function):
        try:
            self.outcomes[name] = function()
        except OutboxError as error:
            self.outcomes[name] = error

    def probe(self):
        """Do nothing, so that another tenant is the first to use each shared thread."""

    def act(self):
        app, outbox, own = self.app, self.outbox, self.own
        writes = {
            "delay": own.delay,
            "chosen id": lambda: own.apply_async(task_id="new"),
            "send_task": lambda: app.send_task("shop.own"),
            "unknown task": lambda: app.send_task("shop.elsewhere"),
            "chain": (own.s() | own.s()).delay,
            "group": lambda: group([own.s(), own.s()], app=app).delay(),
            "chord": lambda: chord([own.s(), own.s()], own.s(), app=app).delay(),
            "event": lambda: outbox.publish("done"),
            "schedule": lambda: outbox.schedule_task("new", own.s(), every="30d"),
            "unschedule": lambda: outbox.unschedule_task("monthly"),
            "signal to a signature": lambda: outbox.signal(self.entity.s(), "hello"),
        }
        by_id = {
            "read result": lambda one: app.AsyncResult(f"{one}-done").result,
            "read task": lambda one: outbox.task(one).task.tenant_id,
            "read progress": lambda one: outbox.progress(one).value,
            "read output": lambda one: "".join(item.value for item in outbox.output_page(one).items) or None,
            "signal": lambda one: outbox.signal(one, "hello"),
            "outbox.revoke": lambda one: outbox.revoke(f"{one}-1"),
            "result.revoke": lambda one: app.AsyncResult(f"{one}-2").revoke(),
            "control.revoke": lambda one: app.control.revoke(f"{one}-3"),
        }
        for name, write in writes.items():
            self.attempt(name, write)
        for name, use in by_id.items():
            for task_id in ("shared", "foreign"):
                self.attempt(f"{name} {task_id}", partial(use, task_id))

    def fill(self, tenant, task_id):
        self.own.apply_async(task_id=f"{task_id}-done", tenant=tenant)
        for suffix in ("", "-1", "-2", "-3"):
            self.waiter.apply_async(task_id=task_id + suffix, tenant=tenant)
        self.outbox.schedule_task("monthly", self.own.s(), every="30d", tenant=tenant)

    def data_of(self, kit, tenant):
        tasks = self.outbox.find_tasks(tenant=tenant)
        return (
            {one.task_id: (str(one.state), self.outbox.task(one.task_id, tenant).explanation.signals) for one in tasks},
            len(kit.events(tenant=tenant)),
            [one.name for one in self.outbox.task_schedules(tenant)],
        )


with installed_app() as _app, Ways() as _ways:
    CALLS = list(Shop(_app, _ways).calls)
EVERY_WAY = [*PASSING, *LOSING, *CALLS]


@pytest.mark.promise("T37")
@pytest.mark.long_variants
@pytest.mark.parametrize("first", EVERY_WAY)
@settings(max_examples=2)
@given(rest=st.lists(st.sampled_from(EVERY_WAY), min_size=1, max_size=2))
@example(rest=[])
def test_code_that_a_task_starts_reaches_only_its_tenant(first, rest):
    path = [first, *rest]
    with installed_app() as app, Ways() as ways, OutboxTest(app=app) as kit:
        shop = Shop(app, ways)
        for tenant in ("acme", *OTHERS):
            shop.fill(tenant, "shared")
        shop.fill("globex", "foreign")
        shop.start.apply_async(kwargs={"path": path}, tenant="globex")
        kit.run_for("1m")
        before = [shop.data_of(kit, tenant) for tenant in OTHERS]
        shop.action, shop.outcomes = shop.act, {}
        shop.start.apply_async(kwargs={"path": path}, tenant="acme")
        kit.run_for("1m")

        assert [shop.data_of(kit, tenant) for tenant in OTHERS] == before
        errors = {name: one for name, one in shop.outcomes.items() if isinstance(one, OutboxError)}
        reads = {one for name, one in shop.outcomes.items() if name.startswith("read") and name not in errors}
        if set(LOSING).intersection(path):
            assert not reads
            assert errors
            assert all(isinstance(one, StrictModeError) and "tenant=" in str(one) for one in errors.values())
        else:
            assert reads == {"acme", None}
            assert all("foreign" in name and isinstance(one, EffectNotFoundError) for name, one in errors.items())
            tasks, events, schedules = shop.data_of(kit, "acme")
            assert [tasks[f"shared-{number}"][0] for number in (1, 2, 3)] == ["cancelled"] * 3
            assert (tasks["new"][0], events, schedules) == ("succeeded", 1, ["new"])
