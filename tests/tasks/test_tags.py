"""Giving tags to calls, and which other calls inherit them."""

from contextvars import copy_context
from datetime import timedelta
from enum import StrEnum
from functools import partial
from uuid import UUID

import pytest
from celery import Task, chain, chord, group

from outbox_core import Batch, InvalidInputError, Match, OutboxWarning, install
from outbox_core.common.tags import TAGS, TRACED_TAGS
from outbox_core.engine.model.effect import STORE_CALLS, NewTask
from outbox_core.tasks.canvas import batches
from outbox_core.tasks.sending.tags import received_tags, with_sent_tags
from outbox_core.tasks.sql.relay import store_rows
from outbox_core.tasks.sql.rows import SqlRow, encode_calls
from tests.checks.named import services
from tests.tasks.tagging import EIGHT, GIVEN, INHERITED, INVALID, USER, define, documents, entries
from tests.tasks.thread_ways import in_thread
from tests.workflows.releases import OPERATOR

pytestmark = pytest.mark.promise("T36")


class Plan(StrEnum):
    PRO = "pro"


def change(app, action, *results):
    return app.outbox.find_tasks(*(result.id for result in results)).change(action, **OPERATOR)


def fail(*_):
    raise OSError("down")


def test_a_call_has_its_tags_as_strings_and_its_request_as_given(app, flows):
    seen = []
    task = define(app, "work", lambda self: seen.append(self.request.properties["tags"]), bind=True)
    tags = {"user": 42, "id": UUID(int=1), Plan.PRO: Plan.PRO, "text": "^a=$b " + "é" * 122}
    result = task.apply_async(tags=tags)
    flows.work()
    assert app.outbox.task(result.id).task.tags == {key: str(value) for key, value in tags.items()}
    assert seen == [tags]


@pytest.mark.usefixtures("kit")
def test_a_call_without_tags_lacks_the_field(app):
    task = define(app, "work")
    task.delay()
    task.apply_async(tags={})
    assert [(TAGS in one, one["trace"]) for one in documents(app)] == [(False, {})] * 2


@pytest.mark.long_variants
@pytest.mark.parametrize("tags", INVALID, ids=range(len(INVALID)))
@pytest.mark.usefixtures("kit")
def test_invalid_tags_fires_and_they_are_not_indexed_or_are_refused_with_strict(app, tags):
    task = define(app, "work")
    with pytest.warns(OutboxWarning, match="invalid-tags:work"):
        task.apply_async(tags=tags)
    install(app, strict=True)
    with pytest.raises(InvalidInputError, match="invalid-tags:work"):
        task.apply_async(tags=tags)
    with pytest.raises(InvalidInputError, match="invalid-tags:work"):
        (task.si() | task.si().set(tags=tags)).delay()
    assert [one.get(TAGS) for one in documents(app)] == [None]


def test_invalid_tags_passes_a_list_or_a_stamp_as_the_applications_own(app, kit):
    seen = []
    task = define(app, "work", lambda self: seen.append(self.request.stamps or self.request.properties), bind=True)
    task.apply_async(tags=["a"])
    kit.drain_and_run_all()
    task.apply_async(tags={"a b": 1.5}, stamped_headers=["tags"])
    kit.drain_and_run_all()
    assert ([one["tags"] for one in seen], entries(app)) == ([["a"], {"a b": 1.5}], {"work": set()})


@pytest.mark.usefixtures("kit")
def test_a_malformed_trace_entry_is_stored_without_tags(app):
    for number, text in enumerate(["", "{", "1", '[1, "\\ud800"]']):
        call = NewTask(tenant_id="default", task_id=str(number), bot_id="work", message="{}", trace={TRACED_TAGS: text})
        app.outbox.tenant("default").effects.enqueue([call])
    assert entries(app) == {"work": set()}


def test_calls_and_canvases_inherit_and_their_own_values_win(app, flows):
    names = ("single", "first", "second", "member", "body", "link", "own", "step", "item")
    single, first, second, member, body, link, own, step, item = (define(app, name) for name in names)

    def start():
        single.apply_async(link=link.s())
        (first.s() | second.s()).delay()
        chord([member.s(), member.s()], body.s(), app=app).delay()
        own.apply_async(tags={"user": 7, "kind": "own"})
        item.map([1]).delay()

    def run(self):
        self.step.run("start", start)
        self.step.call("step", step.s())

    define(app, "parent", run, bind=True).apply_async(tags=USER)
    flows.work()
    assert entries(app) == {
        **dict.fromkeys(names[:-1], INHERITED),
        "parent": GIVEN,
        "own": {"user=7", "kind=own", "^user=7", "^kind=own"},
    }
    assert [one["bot_id"] for one in documents(app, tags="user=42") if "." in one["bot_id"]] == ["outbox.map"]


def test_an_async_task_passes_its_tags_on(app, kit):
    child = define(app, "child")

    @app.task(name="parent")
    async def parent():
        await child.aapply_async(tags={"kind": "a"})

    parent.apply_async(tags=USER)
    kit.drain_and_run_all()
    assert entries(app)["child"] == {"user=42", "kind=a", "^kind=a"}


def test_tags_not_inherited_fires_for_a_call_from_a_plain_thread(app, kit):
    child = define(app, "child")
    define(app, "parent", lambda: in_thread(child.delay)).apply_async(tags=USER)
    with pytest.warns(OutboxWarning, match="tags-not-inherited:child"):
        kit.drain_and_run_all()
    assert entries(app) == {"parent": GIVEN, "child": set()}


def test_tags_not_inherited_passes_with_the_context_or_without_tags(app, kit, recwarn):
    child = define(app, "child")
    other = define(app, "other")
    define(app, "parent", lambda: in_thread(partial(copy_context().run, child.delay))).apply_async(tags=USER)
    define(app, "untagged", lambda: in_thread(other.delay)).delay()
    kit.drain_and_run_all()
    assert entries(app) == {"parent": GIVEN, "child": INHERITED, "untagged": set(), "other": set()}
    assert not recwarn


@pytest.mark.parametrize("kind", ["chain", "group", "generator", "chord"])
def test_the_tags_of_a_canvas_are_added_to_those_of_its_signatures(app, timed, kind):
    parts = [define(app, name).si().set(tags={"part": name}) for name in "abc"]
    canvas = {
        "chain": lambda: chain(*parts, app=app),
        "group": lambda: group(parts, app=app),
        "generator": lambda: group((part for part in parts), app=app),
        "chord": lambda: chord(parts[:2], parts[2], app=app),
    }[kind]()
    canvas.apply_async(tags=USER)
    timed.work()
    assert {one.name: one.tags for one in app.outbox.find_tasks()} == {
        name: {"user": "42", "part": name} for name in "abc"
    }
    assert all(part.options.keys().isdisjoint(["outbox_own_tags"]) for part in parts)


@pytest.mark.parametrize("fails", [False, True])
def test_a_chords_body_and_error_link_inherit_from_its_caller_and_not_from_a_member(app, flows, fails):
    member = define(app, "member", fail if fails else lambda: None)
    body = define(app, "body").s().on_error(define(app, "on_error", lambda: None).si())
    members = [member.s().set(tags={"user": 7, "item": 1})]
    define(app, "parent", lambda: chord(members, body, app=app).delay().id).apply_async(tags=USER)
    flows.work()
    assert entries(app)["on_error" if fails else "body"] == INHERITED


def test_the_error_link_of_a_chord_inherits_the_chords_tags(app, timed):
    body = define(app, "body").s().on_error(define(app, "on_error", lambda: None).si())
    chord([define(app, "member", fail).s()], body, app=app).apply_async(tags=USER)
    timed.work()
    assert entries(app) == {"member": GIVEN, "on_error": INHERITED}


def test_a_retry_keeps_the_tags_and_an_error_link_inherits_them(app, flows):
    task = define(app, "work", fail, autoretry_for=(OSError,), max_retries=2, default_retry_delay=0)
    task.apply_async(tags=USER, link_error=define(app, "on_error", lambda: None).si())
    flows.work()
    assert entries(app) == {"work": GIVEN, "on_error": INHERITED}
    assert documents(app, bot_id="work")[0]["retries"] == 2


def test_the_task_that_takes_over_an_id_keeps_the_tags_as_given(app, flows):
    first, last = define(app, "first"), define(app, "last")
    swap = define(app, "swap", lambda self: self.replace(first.s() | last.s().set(tags={"kind": "a"})), bind=True)
    swap.apply_async(tags=USER)
    flows.work()
    assert entries(app) == {"first": INHERITED, "last": {*GIVEN, "kind=a", "^kind=a"}}


def test_an_undo_inherits_the_tags_and_runs_despite_too_many_and_strict(app, flows):
    install(app, strict=True)
    undone = []
    undo = define(app, "undo", lambda result: undone.append(result) or None)

    def run(self):
        self.step.add_undo("book", undo.s().set(tags=EIGHT))
        self.step.run("book", lambda: 17)
        self.step.wait_for("never")

    result = define(app, "trip", run, bind=True).apply_async(tags=USER)
    flows.work()
    change(app, "cancel", result)
    with pytest.warns(OutboxWarning, match="invalid-tags:undo"):
        flows.work()
    assert (undone, "user=42" in entries(app)["undo"]) == ([17], True)


def test_too_many_tags_keep_the_inherited_keys_or_fail_the_caller_with_strict(app, timed):
    child = define(app, "child")
    parent = define(app, "parent", lambda: child.apply_async(tags={"ninth": 9, "key7": "own"}).id)
    parent.apply_async(tags=EIGHT)
    with pytest.warns(OutboxWarning, match="at most 8 tags, including those of its caller"):
        timed.work()
    (stored,) = app.outbox.find_tasks(name="child")
    assert stored.tags == {**{key: str(value) for key, value in EIGHT.items()}, "key7": "own"}
    install(app, strict=True)
    result = parent.apply_async(tags=EIGHT)
    timed.work()
    assert "StrictModeError: task child: a call has at most 8 tags" in app.outbox.task(result.id).task.error


def test_too_many_tags_of_a_link_do_not_fail_the_task_before_it_even_with_strict(app, timed):
    install(app, strict=True)
    define(app, "first").apply_async(tags=EIGHT, link=define(app, "link").s().set(tags=USER))
    with pytest.warns(OutboxWarning, match="invalid-tags:link"):
        timed.work()
    assert [str(one.state) for one in app.outbox.find_tasks()] == ["succeeded"] * 2


@pytest.mark.parametrize("transactional", [False, True])
def test_inheritance_stops_at_events_unique_calls_and_batch_functions(app, kit, transactional):
    of_batch = define(app, "of_batch")
    batch = define(app, "batch", lambda _: of_batch.delay() and None, batch=Batch(size=5), transactional=transactional)
    unique = define(app, "unique", unique_key="all")
    link = define(app, "link")
    define(app, "subscriber", on=Match(types=["paid"]))

    def run():
        app.outbox.publish("paid")
        unique.apply_async(tags={"kind": "own"})
        batch.apply_async(link=link.s())

    define(app, "parent", run).apply_async(tags=USER)
    kit.run_to_the_end()
    assert entries(app) == {
        "parent": GIVEN,
        "batch": INHERITED,
        "link": INHERITED,
        "of_batch": set(),
        "subscriber": set(),
        "unique": {"kind=own", "^kind=own"},
    }
    assert kit.events()[0].trace.keys().isdisjoint([TRACED_TAGS])


@pytest.mark.parametrize(("options", "kept"), [({"unique_key": "all"}, "first"), ({"debounce": "1m"}, "second")])
def test_a_merged_task_has_the_tags_of_the_call_whose_arguments_it_has(app, flows, options, kept):
    task = define(app, "work", **{"unique_key": "all", **options})
    for name in ("first", "second"):
        task.apply_async([name], tags={"call": name})
    flows.work()
    assert entries(app) == {"work": {f"call={kept}", f"^call={kept}"}}
    assert ({"first", "second"} - {kept}).pop() not in repr(documents(app))
    task.delay("third")
    assert ("call=" in repr(documents(app))) == (kept == "first")


def test_a_call_by_name_has_tags_and_loses_the_inherited_ones_if_it_is_unique(app_settings):
    with services(app_settings) as start:
        shop = start()
        shop.task(unique_key="all")
        shop.task("refund")

        def run():
            shop.call("a", name="refund")
            for _ in range(2):
                shop.call("a", countdown=600, tags={"kind": "own"})

        shop.app.task(run, name="shop.parent", shared=False)
        shop.call(name="parent", tags=USER)
        shop.work()
        shop.effects.update_many({"bot_id": "shop.book"}, {"$set": {"not_before": shop.outbox.store.maintenance.now()}})
        shop.work()
        assert entries(shop.app) == {
            "shop.parent": GIVEN,
            "shop.refund": INHERITED,
            "shop.book": {"kind=own", "^kind=own"},
        }
        assert "kind=own" not in repr(documents(shop.app, bot_id="outbox.relay"))


@pytest.mark.usefixtures("kit")
def test_tags_survive_a_sql_row(app, monkeypatch):
    built = []
    monkeypatch.setattr(type(app.outbox), "enqueue_many", lambda _, calls, _session: built.extend(calls))
    define(app, "work").apply_async(tags=USER)
    store_rows(app.outbox.store, app.outbox.runtime, [SqlRow(0, row, timedelta(0)) for row in encode_calls(built)])
    assert entries(app) == {"work": GIVEN}


def test_the_members_of_a_wide_group_have_tags_and_their_holder_has_none(app, timed, monkeypatch):
    monkeypatch.setattr(batches, "BATCH", 2)
    chord([define(app, "member").s()] * 5, define(app, "body").s(), app=app).apply_async(tags=USER)
    timed.work()
    assert (len(documents(app, bot_id="member")), entries(app)["member"]) == (5, GIVEN)
    assert [one.get(TAGS) for one in documents(app, bot_id=STORE_CALLS)] == [None, None]


def test_a_schedule_has_its_own_tags_and_not_those_of_the_task_that_saved_it(app, kit):
    daily = define(app, "daily").s().set(tags={"kind": "daily"})
    define(app, "parent", lambda: app.outbox.schedule_task("daily", daily, every="1h") and None).apply_async(tags=USER)
    kit.run_for("2h")
    assert entries(app)["daily"] == {"kind=daily", "^kind=daily"}


def test_again_copies_the_tags(app, flows):
    child = define(app, "child")
    result = define(app, "parent", lambda: child.delay().id).apply_async(tags=USER)
    flows.work()
    change(app, "again", result)
    flows.work()
    assert (len(documents(app)), entries(app)) == (4, {"parent": GIVEN, "child": INHERITED})


@pytest.mark.usefixtures("kit")
def test_a_message_for_another_service_has_its_tags_in_a_header(app):
    options = with_sent_tags(app, "billing.export", {"tags": USER, "headers": {"own": 1}})
    assert options["headers"]["own"] == 1
    assert received_tags(options["headers"], {}) == {"user": "42"}
    assert received_tags({"stamped_headers": ["tags"]}, {"tags": USER}) == {}
    assert received_tags({}, {"tags": {"a b": [1]}}) == {}
    assert received_tags({"outbox_tags": {"user": 42}}, {"tags": ["own"]}) == {"user": 42}


@pytest.mark.usefixtures("kit")
def test_a_message_with_a_given_id_has_the_header(app):
    options = {"tags": USER, "task_id": "order-17"}
    assert with_sent_tags(app, "billing.export", options)["headers"] == {"outbox_tags": {"user": "42"}}


def test_tags_not_inherited_fires_for_a_durable_task_after_an_ordinary_one(app, kit, recwarn):
    ordinary = define(app, "ordinary", base=Task)
    later = define(app, "later")
    (ordinary.s() | later.s().set(tags=USER)).apply_async(tags=USER)
    assert not recwarn
    with pytest.warns(OutboxWarning, match="tags-not-inherited:later"):
        ordinary.apply_async(tags=USER, link=later.s())
    kit.run_to_the_end()


@pytest.mark.usefixtures("kit")
def test_show_prints_tags_as_text(app, cli):
    result = define(app, "work").apply_async(tags={"user": "\x1b[2J\n[bold]42"})
    shown = cli("tasks", "show", result.id)
    assert ("user=\\u001b[2J [bold]42" in shown, "\x1b" in shown) == (True, False)
