"""A subscribed task has what a called task has, and what a bot has from its subscription."""

from dataclasses import replace

import pytest
from celery import Task
from pydantic import BaseModel

from outbox_core import Batch, InvalidInputError, Match
from outbox_core.engine.run.slice import run_slice
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

pytestmark = pytest.mark.promise("E55")

OPERATOR = {"by": "ann", "why": "test"}


@pytest.fixture(autouse=True)
def _routes(app):
    app.conf.task_routes = {"render": {"queue": "video"}, "placed": {"queue": "busy"}, "paid": {"queue": "free"}}
    app.amqp.flush_routes()
    app.amqp.router = app.amqp.Router()


@pytest.fixture
def seen():
    return []


@pytest.fixture(params=["declared", "stored"])
def subscribed(request, app, kit, seen):
    """Define a task that the events of its own name start."""

    def define(name, function=None, **options):
        function = function or (lambda event: seen.append(event["seq"]))
        if request.param == "declared":
            options["on"] = Match(types=[name])
        task = app.task(name=name, **options)(function)
        kit.outbox.declare_subscriptions()
        if request.param == "stored":
            kit.subscribe(name, task, types=[name], args_var="event")
        return task

    return define


def by_subject(event):
    return event["subject"]


def test_a_drain_without_the_code_puts_the_launch_in_the_queue_of_the_task(kit, subscribed, seen):
    subscribed("render", ordering_key=by_subject)
    for subject in "aba":
        kit.publish("render", subject=subject)
    drain_tenant(kit.outbox.tenant("test"), replace(kit.outbox.runtime, tasks={}))
    assert kit.outbox.run_slice("test", queue="video").claimed == 4  # One claim launches all three.
    assert (sorted(seen[:2]), seen[2:]) == ([1, 2], [3])


def test_a_launch_that_was_stored_before_its_queue_was_known_moves_there(app, kit, seen):
    kit.subscribe("early", "render")
    kit.publish("upload")
    kit.outbox.drain_tenant("test")
    app.task(name="render")(lambda: seen.append("ran"))
    kit.outbox.declare_subscriptions()
    run_slice(kit.outbox.tenant("test"), replace(kit.outbox.runtime, tasks={}))
    for _ in range(2):
        kit.outbox.run_slice("test", queue="video")
    assert seen == ["ran"]


@pytest.mark.long
def test_tasks_in_two_queues_keep_the_order_of_a_shared_key_and_other_keys_do_not_wait(kit, subscribed, seen):
    subscribed("placed", ordering_key=by_subject)
    subscribed("paid", ordering_key=by_subject)
    for _ in range(55):  # More than one group.
        kit.publish("placed", subject="a")
    kit.publish("paid", subject="a")
    kit.publish("paid", subject="b")
    kit.outbox.drain_tenant("test")
    while kit.outbox.run_slice("test", queue="free").claimed:
        pass
    assert seen == [57]
    kit.run_to_the_end()
    assert seen == [57, *range(1, 57)]


def test_an_event_without_a_key_fails_alone(kit, subscribed, seen):
    subscribed("book", ordering_key=lambda event: event["data"]["account"])
    for data in ({"account": 1}, {}, {"account": 1}):
        kit.publish("book", data)
    kit.run_to_the_end()
    assert seen == [1, 3]
    kit.assert_dead("book", says="KeyError: 'account'")


def test_ordered_launches_keep_their_delay(app, kit, seen):
    task = app.task(name="remind", ordering_key=by_subject)(lambda event: seen.append(event["seq"]))
    kit.subscribe("later", task, args_var="event", delay="1h")
    for _ in range(2):
        kit.publish("order", subject="a")
        kit.run_for("40m")
    assert seen == [1]
    kit.run_for("20m")
    assert seen == [1, 2]


def test_ordered_launches_consume_a_label_once(app, kit, seen):
    task = app.task(name="start", ordering_key=by_subject)(lambda event: seen.append(event["subject"]))
    kit.subscribe("go", task, args_var="event", sources=["board"], labels=["go"], consume_labels=["go"])
    boards = kit.outbox.boards("test")
    boards.create_board("bugs", ["todo", "done"])
    boards.create_card("bugs", "A card", card_id="c1", labels=["go"])
    boards.move_card("c1", "done")
    kit.run_to_the_end()
    assert (seen, boards.card("c1").labels) == (["c1"], ())


def test_the_newest_event_wins_even_over_a_replayed_launch(kit, subscribed, seen):
    broken = {1}
    subscribed("index", unique_key=lambda event: 1 // (event["seq"] not in broken), debounce=60)
    for _ in range(3):
        kit.publish("index")
    kit.drain_and_run_all()
    broken.clear()
    assert kit.outbox.dead_letters("test").replay(**OPERATOR).settled == 1
    kit.run_to_the_end()
    assert seen == [3]


def test_a_pause_holds_the_waiting_tasks_but_not_direct_calls(kit, subscribed, seen):
    task = subscribed("mail", rate_limit="1/m")
    for _ in range(3):
        kit.publish("mail")
    kit.drain_and_run_all()
    kit.outbox.pause_subscription("test", "mail", **OPERATOR)
    task.apply_async(({"seq": 0},), tenant="test")
    kit.run_for("10m")
    kit.outbox.pause_tasks("other", **OPERATOR)
    assert kit.outbox.resume_tasks("other", **OPERATOR).rows == 0
    assert seen[1:] == [0]
    effects = kit.outbox.tenant("test").part(MongoAdministeredEffects)
    first = effects.page("paused", sub_id="mail", limit=1)
    assert len(effects.page("paused", sub_id="mail", after=first.next_after).rows) == 1
    assert kit.outbox.resume_subscription("test", "mail", **OPERATOR).rows == 2
    kit.run_to_the_end()
    assert sorted(seen) == [0, 1, 2, 3]


@pytest.mark.parametrize("verb", ["disable", "remove"])
def test_the_waiting_tasks_of_a_stored_subscription_end_with_it(app, kit, cli, seen, verb):
    kit.subscribe("offers", app.task(name="mail", rate_limit="1/m")(lambda: seen.append("sent")))
    for _ in range(3):
        kit.publish("offer")
    kit.drain_and_run_all()
    cli("subscriptions", verb, "--tenant", "test", "offers")
    kit.run_to_the_end()
    assert seen == ["sent"]


@pytest.mark.long_variants
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_failure_shows_under_its_subscription_and_its_event(app, kit, cli, subscribed, is_replaced):
    @app.task(name="refuse")
    def refuse():
        raise ValueError("no tax number")

    subscribed("invoice", lambda self, event: self.replace(refuse.s()) if is_replaced else refuse(), bind=True)  # noqa: ARG005
    refuse.apply_async(tenant="test")
    event_id = kit.publish("invoice")
    kit.run_to_the_end()
    assert len(list(kit.outbox.dead_letters("test", subscription="invoice"))) == 1
    assert "no tax number" in cli("explain", "--tenant", "test", "event", event_id, "--json")["verdict"]
    assert "no tax number" in cli("explain", "--tenant", "test", "run", f"test|{event_id}|invoice")
    assert "1 failed" in cli("explain", "--tenant", "test", "subscription", "invoice")
    assert kit.outbox.audit("test").proven


class Order(BaseModel):
    total: int


class Placed(BaseModel):
    data: Order


def test_an_event_that_fails_a_model_fails_that_task_alone(kit, subscribed, seen):
    def charge(event: Placed):
        seen.append(event.data.total)

    subscribed("charge", charge, pydantic=True)
    for total in ("much", 5):
        kit.publish("charge", {"total": total})
    kit.run_to_the_end()
    assert seen == [5]
    kit.assert_dead("charge", says="ValidationError")


def test_a_batch_task_and_an_applications_own_reason(kit, subscribed, seen):
    subscribed("device", lambda calls: seen.append(len(calls)), batch=Batch(size=5, wait=1))
    for reason in ("power", "watchdog"):
        kit.publish("device", reason=reason)
    kit.run_to_the_end()
    assert seen == [2]


def test_subscribe_takes_a_long_name_and_refuses_only_a_new_subscription_that_cannot_run(app, kit, seen):
    name = "billing." * 9 + "remind"
    app.task(name=name)(lambda: seen.append("ran"))
    kit.subscribe("long", name, types=["due"])
    kit.subscribe("existing", "ordinary", types=["never"])
    ordinary = app.task(name="ordinary", base=Task)(lambda: None)
    assert kit.subscribe("existing", ordinary, types=["never"]).bot_id == "ordinary"
    with pytest.raises(InvalidInputError, match="not durable"):
        kit.subscribe("new", ordinary)
    with pytest.raises(InvalidInputError, match="neither a name nor a task"):
        kit.subscribe("new", print)
    kit.publish("due")
    kit.run_to_the_end()
    assert seen == ["ran"]


def test_a_router_that_reads_the_arguments_does_not_decide_where_the_launch_waits(app, kit, subscribed, seen):
    app.conf.task_routes = [lambda _name, args, kwargs, _options, **_: {"queue": f"q{len(args) + len(kwargs)}"}]
    app.amqp.flush_routes()
    app.amqp.router = app.amqp.Router()
    subscribed("mail")
    kit.publish("mail")
    kit.outbox.drain_tenant("test")
    for queue in ("", "q1"):
        kit.outbox.run_slice("test", queue=queue)
    assert seen == [1]


def test_events_keep_their_order_before_any_worker_has_had_the_task(kit):
    kit.subscribe("early", "shop.book")
    for _ in range(3):
        kit.publish("booked")
    kit.outbox.drain_tenant("test")
    assert len(kit.outbox.tenant("test").part(MongoAdministeredEffects).page("blocked").rows) == 2


def test_a_paused_subscription_keeps_its_place_in_a_shared_key_and_runs_with_its_new_vars(app, kit, subscribed, seen):
    mail = app.task(name="mail", ordering_key=lambda **_: "a")(lambda template: seen.append(template))  # noqa: PLW0108
    kit.subscribe("mail", mail, types=["mail"], vars={"template": "wrong"})
    subscribed("paid", ordering_key=by_subject)
    kit.outbox.pause_subscription("test", "mail", **OPERATOR)
    for name in ("mail", "paid"):
        kit.publish(name, subject="a")
    kit.run_for("1m")
    kit.outbox.update_subscription("test", "mail", vars={"template": "fixed"})
    kit.outbox.resume_subscription("test", "mail", **OPERATOR)
    kit.run_to_the_end()
    assert seen == ["fixed", 2]


def test_a_pause_does_not_hold_a_direct_call_that_is_merged_into_its_task(kit, subscribed, seen):
    task = subscribed("index", unique_key=lambda event: "all", debounce=10)  # noqa: ARG005
    kit.publish("index")
    kit.run_for("1s")
    kit.outbox.pause_subscription("test", "index", **OPERATOR)
    kit.run_for("1m")
    task.apply_async(({"seq": 0},), tenant="test")
    kit.run_for("1m")
    assert seen == [0]


def test_a_chain_that_replaces_the_task_is_paused_and_reported_with_its_subscription(app, kit, subscribed, seen):
    divide = app.task(name="divide")(lambda number: seen.append(1 // number))
    steps = divide.si(1).set(countdown=10) | divide.si(0) | divide.si(1)
    subscribed("invoice", lambda self, event: self.replace(steps), bind=True)  # noqa: ARG005
    event_id = kit.publish("invoice")
    kit.run_for("1s")
    kit.outbox.pause_subscription("test", "invoice", **OPERATOR)
    kit.run_for("1m")
    assert not seen
    kit.outbox.resume_subscription("test", "invoice", **OPERATOR)
    kit.run_to_the_end()
    assert len(list(kit.outbox.dead_letters("test", subscription="invoice"))) == 1
    assert "ZeroDivisionError" in kit.outbox.explain("test", event=event_id).verdict
