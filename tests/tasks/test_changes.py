"""Moving calls, restarting workflows, tests without servers, and the demand of a queue."""

import pytest
from celery import Celery, chain, chord

from outbox_core import Batch, Limit, install
from outbox_core.settings import Settings
from tests.tasks.deployment import published

pytestmark = [pytest.mark.promise("T26"), pytest.mark.usefixtures("own_limits")]

WHO = {"by": "ada", "why": "test"}


def test_moved_calls_keep_their_limits_and_times(app, kit, cli):
    task = app.task(name="report", concurrency=2)(lambda: None)
    result = task.apply_async(countdown=60, queue="misc")
    for old, new, stored in (("misc", "reports", "reports#limit:report"), ("reports", "celery", "celery#limit:report")):
        said = cli("tasks", "move", "--queue", old, "--to", new, "--why", "test", "--yes")
        assert ("1 task moved" in said, f"no worker consumes the queue {new}" in said) == (True, True)
        assert [row["queue"] for row in kit.outbox.twin.storage.documents("trigger_effects").values()] == [stored]
    assert "not a queue's name" in cli("tasks", "move", "--all", "--to", "a#limit:b", "--why", "test", code=2)
    kit.run_to_the_end()
    assert (result.state, kit.now.minute) == ("SUCCESS", 1)


def test_only_a_time_limit_that_the_caller_chose_is_stored(app, kit):
    @app.task(name="export", bind=True, time_limit=10)
    def export(self):
        if not self.request.retries:
            raise self.retry(countdown=60)
        return self.request.timelimit

    results = [export.delay(), export.apply_async(time_limit=10)]
    kit.drain_and_run_all()
    export.time_limit = 600
    kit.run_to_the_end()
    assert [one.get() for one in results] == [[600, None], [10, None]]


@pytest.mark.parametrize("restart", [{"from_step": "quote"}, {"from_start": True}])
def test_a_restart_cancels_the_children_that_it_abandons(app, kit, restart):
    paid, bank = [], []
    pay = app.task(name="pay")(lambda: paid.append(bank[0]))
    order = app.task(name="order", bind=True)(lambda self: self.step.call("pay", pay.s()))
    settle = app.task(name="settle", bind=True)(
        lambda self: (self.step.run("quote", int), self.step.call("order", order.s()))
    )
    result = settle.delay()
    kit.run_to_the_end()
    bank.append("up")
    app.outbox.find_tasks(result.id).change("retry", **WHO, **restart)
    assert app.outbox.find_tasks(state="failed").change("retry", **WHO).settled == 0
    kit.run_to_the_end()
    assert (paid, app.outbox.task(result.id).task.state) == (["up"], "succeeded")


@pytest.mark.filterwarnings("ignore::celery.exceptions.AlwaysEagerIgnored")
def test_eager_tasks_with_a_memory_broker_need_no_mongodb(monkeypatch):
    app = Celery(broker="memory://", task_always_eager=True, set_as_current=False)
    monkeypatch.setattr(type(install(app, Settings(), durable=["shop.*"])), "store", None)
    published(app)
    app.send_task("shop.remind").revoke()
    assert app.control.purge() == 1


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        (dict, 50),
        (lambda: {"batch": Batch(size=10, wait="1h")}, 4),
        (lambda: {"batch": Batch(size=10, wait=0)}, 6),
        (lambda: {"concurrency": 500}, 50),
        (lambda: {"limit": Limit("api", concurrency=3)}, 3),
        (lambda: {"concurrency": 3, "per_tenant": True}, 6),
        (lambda: {"rate_limit": "1/m"}, 1),
    ],
)
def test_a_queue_wants_the_processes_that_it_could_use(app, kit, options, wanted):
    task = app.task(name="work", **options())(lambda *_: None)
    for tenant in ("a", "b", "paused") * 25:
        task.apply_async(tenant=tenant, queue="mail")
    task.apply_async(countdown=60)
    app.outbox.pause_tenant("paused", **WHO)
    assert kit.outbox.overview().wanted == {"mail": wanted}


def test_running_work_is_wanted_and_held_work_is_not(app, kit):
    task = app.task(name="work", bind=True, concurrency=1)(
        lambda self: self.hold_limit("1h") or kit.outbox.overview().wanted
    )
    first, _ = task.delay(), task.delay()
    kit.drain_and_run_all()
    assert (first.get(), kit.outbox.overview().wanted) == ({"": 1}, {"": 0})


def test_each_running_batch_wants_a_process(app, kit):
    seen = []

    @app.task(name="work", batch=Batch(size=100, wait=0))
    def work(calls):
        if len(calls) == 3:
            work.delay()
            kit.drain_and_run_all()
        seen.append(kit.outbox.overview().wanted)

    for _ in range(3):
        work.delay()
    kit.drain_and_run_all()
    assert seen == [{"": 2}, {"": 1}]


@pytest.mark.parametrize("canvas", [chain, lambda first, second: chord([first], second)])
def test_a_new_keyword_of_a_later_task_does_not_fail_the_earlier_one(app, kit, canvas):
    charge = app.task(name="charge")(lambda: "paid")
    mail = app.task(name="mail", ordering_key=lambda _result: "ada")(lambda _result: None)
    canvas(charge.s(), mail.s(language="de")).delay()
    kit.run_to_the_end()
    (failed,) = app.outbox.find_tasks(state="failed")
    assert (failed.name, 'language="de"' in failed.arguments) == ("mail", True)
