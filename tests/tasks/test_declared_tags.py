"""The tags in a task's decorator or class."""

import pytest
from celery import Task

from outbox_core import Batch, DurableTask, Match, OutboxWarning, StrictModeError, install
from tests.checks.named import services
from tests.tasks.tagging import EIGHT, GIVEN, INHERITED, INVALID, USER, define, documents, entries

pytestmark = pytest.mark.promise("T36")


def tags_by_task(app):
    return {one.name: one.tags for one in app.outbox.find_tasks()}


@pytest.mark.quick
def test_every_kind_of_call_has_the_tags_of_its_task(app, kit):

    class Tagged(DurableTask):
        tags = USER

    child = define(app, "child")
    define(app, "parent", lambda: child.delay().id, tags=USER).delay()
    define(app, "of_class", base=Tagged).delay()
    define(app, "unique", tags=USER, unique_key="all").delay()
    define(app, "debounced", tags=USER, unique_key="all", debounce="1m").delay()
    define(app, "batch", tags=USER, batch=Batch(size=5)).delay()
    define(app, "subscriber", tags=USER, on=Match(types=["paid"]))
    app.outbox.publish("paid")
    app.outbox.schedule_task("hourly", define(app, "periodic", tags=USER).s(), every="1h")
    app.send_task(define(app, "by_name", tags=USER).name)
    define(app, "item", tags=USER).map([1]).delay()
    kit.run_for("2h")
    names = ("parent", "of_class", "unique", "debounced", "batch", "subscriber", "periodic", "by_name")
    assert entries(app) == {**dict.fromkeys(names, GIVEN), "child": INHERITED}
    assert set(documents(app, bot_id="outbox.map")[0]["tags"]) == GIVEN


def test_a_calls_own_value_wins_and_then_that_of_its_task(app, kit):
    child = define(app, "child", tags={"kind": "mail", "user": 0})
    parent = define(app, "parent", lambda: child.apply_async(tags={"user": 7}).id, tags={"kind": "export"})
    parent.apply_async(tags={"plan": "pro"})
    kit.drain_and_run_all()
    assert tags_by_task(app) == {
        "parent": {"kind": "export", "plan": "pro"},
        "child": {"kind": "mail", "plan": "pro", "user": "7"},
    }


@pytest.mark.usefixtures("kit")
def test_any_other_attribute_is_the_tasks_own(app, recwarn):
    values = [["a"], "a", None, property(lambda _: 1 / 0), *INVALID]
    for number, value in enumerate(values):
        task = define(app, f"work{number}", tags=value)
        task.delay()
        assert type(app.tasks[task.name]).tags is value
    ordinary = define(app, "ordinary", base=Task, tags=USER)
    ordinary.delay()
    assert ordinary.tags is USER
    assert ([one.get("tags") for one in documents(app)], recwarn.list) == ([None] * len(values), [])


@pytest.mark.usefixtures("kit")
def test_what_a_run_keeps_in_the_attribute_does_not_tag_later_calls(app):
    task = define(app, "work", tags={})
    task.tags["user"] = 42
    task.delay()
    assert entries(app) == {"work": set()}


def test_declared_tags_yield_to_those_of_calls(app, kit):
    last = define(app, "last")
    middle = define(app, "middle", lambda: last.apply_async(tags={"plan": "pro"}).id)
    first = define(app, "first", lambda: middle.delay().id, tags=EIGHT)
    with pytest.warns(OutboxWarning, match="invalid-tags:first"):
        first.apply_async(tags=USER)
    with pytest.warns(OutboxWarning, match="invalid-tags:last"):
        kit.drain_and_run_all()
    assert [len(one.tags) for one in app.outbox.find_tasks(tags=USER)] == [8] * 3
    assert tags_by_task(app)["last"]["plan"] == "pro"
    install(app, strict=True)
    with pytest.raises(StrictModeError, match="invalid-tags:first"):
        first.apply_async(tags=USER)


@pytest.mark.parametrize("options", [{}, {"unique_key": "all"}, {"ordering_key": lambda account: account}])
def test_a_worker_gives_the_tags_to_a_call_from_a_service_without_the_task(app_settings, options):
    with services(app_settings) as start:
        shop = start()
        shop.task(tags={"user": 0, "kind": "book"}, **options)
        shop.call("a", tags=USER)
        shop.work()
        assert shop.runs == [("a", 0)]
        assert entries(shop.app) == {"shop.book": {*GIVEN, "kind=book", "^kind=book"}}


def test_calls_by_name_keep_the_order_of_their_own_key_while_they_get_tags(app_settings):
    with services(app_settings) as start:
        shop = start()
        shop.task(tags=USER)
        for number in range(3):
            shop.call("a", number, ordering_key="a")
        shop.work()
        assert shop.runs == [("a", number) for number in range(3)]
        assert entries(shop.app) == {"shop.book": GIVEN}
