"""Calls that are not made as they are written."""

import pytest
from celery import chain, chord, group

from outbox_core import OutboxWarning
from outbox_core.tasks import results
from tests.checks.conftest import with_and_without_strict
from tests.tasks.deployment import published

pytestmark = pytest.mark.promise("T29")

EXCLUSIVE = {"unique_key": lambda user_id=None: user_id, "unique_until": "finished"}


def in_transaction(shop, body):
    shop.outbox.run_in_transaction("default", lambda _: body())


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("name", "options", "says"),
    [
        ("shop.work", {"concurrency": 1}, "an option of a task"),
        ("shop.work", {"rate_limit": "1/s"}, "an option of a task"),
        ("shop.work", {"uniqe_key": "a"}, "did you mean unique_key?"),
        ("shop.work", {"coutdown": 5}, "did you mean countdown?"),
        ("shop.work", {"queu": "mail"}, "did you mean queue?"),
        ("shop.work", {"ETA": 5}, "did you mean eta?"),
        ("shop.work", {"tenant_id": "acme"}, "did you mean tenant?"),
        ("shop.work", {"max_retries": 9}, "an option of a task"),
        ("shop.work", {"concurrency_key": "ann"}, "per_key=True"),
        ("shop.work", {"retry_steps": True}, "an option of a task"),
        ("shop.work", {"dealine": "1h"}, "did you mean deadline?"),
        ("plain", {"tenant": "acme"}, "tenant needs a durable task"),
    ],
)
@with_and_without_strict
def test_unknown_call_option_fires(shop, name, options, says):
    with shop.failing(f"unknown-call-option:{name}", says):
        shop.task(name).apply_async((1,), **options)
    assert len(shop.kit.effects()) + len(published(shop.app)) == (not shop.is_strict)


def test_unknown_call_option_passes_for_a_property(shop):
    shop.task().apply_async((1,), MessageGroupId="g", countdown=5, tenant="acme")
    shop.kit.run_to_the_end()
    assert shop.runs == [1]


@pytest.mark.parametrize("call", [lambda task: task.delay(1), lambda task: chain(task.si(1), task.si(2)).delay()])
@with_and_without_strict
def test_ordinary_call_in_transaction_fires(shop, call):
    ping = shop.task("ping")
    with shop.failing("ordinary-call-in-transaction:ping"):
        in_transaction(shop, lambda: call(ping))
    assert len(published(shop.app)) == (not shop.is_strict)


def test_ordinary_call_in_transaction_passes_outside_it_and_for_what_waits_for_the_commit(shop):
    ping = shop.task("ping")

    def pay():
        with shop.outbox.outside_transaction():
            ping.delay("at once")
        chain(ping.si("first"), shop.app.tasks["shop.work"].si()).delay()

    shop.task()
    shop.task("shop.pay", pay, transactional=True).apply_async(link=ping.si("linked"))
    shop.kit.run_to_the_end()
    assert sorted(message.decode()[0][0] for message in published(shop.app)) == ["at once", "first", "linked"]


CHANGES = {
    "append": lambda shop: shop.outbox.append("acme", type="order.placed"),
    "subscribe": lambda shop: shop.outbox.subscribe("acme", "new", "shop.work", types=["order.paid"]),
    "update_subscription": lambda shop: shop.outbox.update_subscription("acme", "old", types=["order.paid"]),
    "schedule": lambda shop: shop.outbox.schedule("acme", "daily", "0 0 * * *"),
    "unschedule": lambda shop: shop.outbox.unschedule("acme", "daily"),
    "boards": lambda shop: shop.outbox.boards("acme").create_board("orders", ["New"]),
}


@pytest.mark.long_variants
@pytest.mark.parametrize("method", CHANGES)
def test_change_outside_transaction_fires(shop, method):
    shop.outbox.subscribe("acme", "old", shop.task(), types=["order.placed"])
    with shop.failing(f"change-outside-transaction:{method}"):
        in_transaction(shop, lambda: CHANGES[method](shop))
    assert [(one.sub_id, one.match.types) for one in shop.outbox.subscriptions("acme")] == [("old", ("order.placed",))]


def test_change_outside_transaction_fires_in_a_transactional_task_and_names_it(shop):
    def plan():
        CHANGES["schedule"](shop)

    shop.task("shop.plan", plan, transactional=True).delay()
    shop.kit.run_to_the_end()
    shop.kit.assert_dead("shop.plan", says="task shop.plan: outbox.schedule() is called inside a transaction")


def test_change_outside_transaction_passes_if_that_is_stated(shop):
    shop.outbox.subscribe("acme", "old", shop.task(), types=["order.placed"])

    def change():
        with shop.outbox.outside_transaction():
            for call in CHANGES.values():
                call(shop)

    in_transaction(shop, change)
    assert len(shop.outbox.subscriptions("acme")) == 2


@pytest.mark.long_variants
@pytest.mark.parametrize("options", [{"concurrency": 1}, {"ordering_key": str}])
@pytest.mark.parametrize(
    "canvas",
    [
        lambda task, _first: task.map([1]),
        lambda task, _first: task.chunks([(1,)], 1),
        lambda task, first: chain(first.si(), task.starmap([(1,)])),
    ],
)
def test_map_ignores_options_fires(shop, options, canvas):
    signature = canvas(shop.task(**options), shop.task("shop.first"))
    with shop.failing("map-ignores-options:shop.work", next(iter(options))):
        signature.apply_async()
    assert not shop.kit.effects()


def test_map_ignores_options_passes_for_a_group_and_for_a_rate_limit(shop):
    limited = shop.task(concurrency=1)
    group(limited.s(1), limited.s(2)).delay()
    shop.task("shop.rated", rate_limit="1/s").map([3]).apply_async()
    shop.kit.run_to_the_end()
    assert sorted(shop.runs) == [1, 2, 3]


def test_a_unique_workflow_may_restart_itself_and_later_calls_still_merge_into_it(shop):
    def mailer(self):
        shop.runs.append(self.step.wait_for("mail"))
        return self.replace(self.s())

    task = shop.task(function=mailer, bind=True, unique_key=lambda: "mailer", unique_until="finished")
    ids = set()
    for mail in "abc":
        ids.add(task_id := task.delay().id)
        shop.outbox.signal(task_id, "mail", mail)
        shop.kit.run_for("1m")
    assert (shop.runs, len(ids)) == (["a", "b", "c"], 1)


@with_and_without_strict
def test_result_omits_children_fires(shop, monkeypatch):
    monkeypatch.setattr(results, "_MAX_CHILDREN_BYTES", 10)
    child = shop.task()

    def parent():
        child.delay()

    result = shop.task("shop.parent", parent).delay()
    with pytest.warns(OutboxWarning, match="result-omits-children:shop.parent"):
        shop.kit.run_to_the_end()
    assert (result.state, result.children) == ("SUCCESS", [])


def test_result_omits_children_passes_without_a_trail(shop, monkeypatch):
    monkeypatch.setattr(results, "_MAX_CHILDREN_BYTES", 10)
    child = shop.task()

    def parent():
        child.delay()

    result = shop.task("shop.parent", parent, trail=False).delay()
    shop.kit.run_to_the_end()
    assert result.state == "SUCCESS"


@pytest.mark.long_variants
@pytest.mark.parametrize(
    "canvas", [chain, lambda first, last: chord([first], last), lambda first, last: first.set(link=last)]
)
def test_reused_id_fires_for_a_task_that_follows_another(shop, canvas):
    first = shop.task("shop.first")
    last = shop.task("shop.last")
    first.apply_async((1,), task_id="used")
    shop.kit.run_to_the_end()
    canvas(first.si(2), last.si(3).set(task_id="used")).apply_async()
    shop.kit.run_to_the_end()
    shop.kit.assert_dead("outbox.fail_canvas", says="[reused-id:shop.last]")
    assert shop.runs == [1, 2]
