"""`Outbox.workflow` on both stores, and its text."""

import re
import subprocess
import sys
from dataclasses import replace

import pytest
from celery import chain, chord, group
from celery.exceptions import Ignore

from outbox_core.cli.workflow import workflow_lines
from outbox_core.errors import InvalidInputError
from outbox_core.operations.tasks.workflow import reading
from tests.tasks.canvas.shop import OPERATOR, Shop
from tests.waiting import wait_until


@pytest.fixture(params=["memory", "mongo"])
def shop(request, app):
    if request.param == "memory":
        request.getfixturevalue("kit")
    return Shop(app)


@pytest.fixture
def stored(app, mongo_harness):
    """A shop on MongoDB, with its collections."""
    shop = Shop(app)
    shop.effects = mongo_harness.database["trigger_effects"]
    shop.chords = mongo_harness.database["chords"]
    return shop


def tree(shop, any_id):
    nodes = shop.app.outbox.workflow(any_id).nodes
    return [f"{'  ' * node.depth}{node.name} {node.state}{' !' * node.stuck}" for node in nodes]


def same_from_every_id(shop, any_id):
    view = shop.app.outbox.workflow(any_id)
    expected = tree(shop, any_id)
    seen = {""}
    for node in view.nodes:
        assert {node.parent, *node.after} <= seen
        seen.add(node.id)
        if node.has_id:
            assert tree(shop, node.id) == expected, node
    assert any_id in seen
    return expected


def test_a_lone_task_and_an_unknown_id_have_no_workflow(shop):
    result = shop.value.delay(1)
    assert not {"place", "related"} & shop.app.outbox.effect(shop.effect_id(result.id)).keys()
    assert [shop.app.outbox.workflow(one) for one in (result.id, "unknown", "#a|b", "", None)] == [None] * 5


def test_a_chain_is_stuck_at_its_failed_step_until_that_is_retried(shop):
    shop.broken.add("bad")
    result = (shop.value.s(1) | shop.value.s("bad") | shop.total.s()).delay()
    assert same_from_every_id(shop, result.id) == ["value waiting !", "value not stored", "total not stored"]
    shop.work()
    assert same_from_every_id(shop, result.id) == ["value succeeded", "value failed !", "total never"]
    first, failed, last = shop.app.outbox.workflow(result.id).nodes
    assert (failed.after, failed.task.error) == ((first.id,), "OSError: bad is down")
    assert last.note == "will not run, because value failed"
    shop.broken.clear()
    shop.app.outbox.replay_letters(shop.effect_id(failed.id), **OPERATOR)
    shop.work()
    assert same_from_every_id(shop, result.id) == ["value succeeded", "value succeeded", "total succeeded"]


def test_nothing_follows_a_cancelled_or_ignored_step(shop):
    def ignore(_task):
        raise Ignore

    cancelled = (shop.value.s(1) | group(shop.value.s(2), shop.value.s(3))).delay()
    ignored = (shop._task("ignore", ignore).s() | shop.total.s()).delay()
    shop.app.outbox.cancel(shop.effect_id(cancelled.parent.id), **OPERATOR)
    shop.work()
    assert tree(shop, cancelled.id) == ["value cancelled", "group never", "  value never", "  value never"]
    assert tree(shop, ignored.id) == ["ignore succeeded !", "total never"]


def test_a_retry_keeps_its_place(shop):
    again = shop._task("again", lambda task, _: task.retry(countdown=600))
    result = (shop.value.s(1) | again.s() | shop.total.s()).delay()
    shop.work()
    assert same_from_every_id(shop, result.id) == ["value succeeded", "again retrying !", "total not stored"]


def test_a_chord_with_a_failed_member(shop):
    shop.broken.add(1)
    result = chord([shop.value.s(0), shop.value.s(1), shop.plain.s(2)], shop.total.s()).delay()
    assert tree(shop, result.parent.id)[-3:] == ["  plain ordinary", "    outbox.publish waiting !", "total not stored"]
    shop.work()
    expected = ["chord failed", "  value succeeded", "  value failed !", "  plain succeeded", "total never"]
    assert same_from_every_id(shop, result.id) == expected
    assert shop.app.outbox.workflow(result.id).nodes[0].note == "1 failed, 2 succeeded"


def test_the_error_link_of_a_chord_is_not_its_body(shop):
    shop.broken.add(1)
    result = chord([shop.value.s(0), shop.value.s(1)], shop.total.s().on_error(shop.errback.s())).delay()
    shop.work()
    expected = ["chord failed", "  value succeeded", "  value failed !", "  errback succeeded", "total never"]
    assert same_from_every_id(shop, result.id) == expected


def test_a_chord_waits_for_its_ordinary_member(shop):
    result = chord([shop.value.s(0), shop.plain.s(2)], shop.total.s()).delay()
    while shop.app.outbox.run_slice("default").claimed:
        pass
    expected = ["chord ordinary", "  value succeeded", "  plain ordinary !", "total not stored"]
    assert same_from_every_id(shop, result.id) == expected


def test_a_chord_whose_members_have_ended_waits_for_a_built_in_task(shop):
    result = chord([shop.value.s(0), shop.value.s(2)], shop.total.s()).delay()
    shop.app.outbox.pause_bot("outbox.chord_end", **OPERATOR)
    shop.work()
    assert tree(shop, result.id)[0] == "chord waiting"
    assert tree(shop, result.id)[3:] == ["  outbox.chord_end paused !", "total not stored"]


@pytest.mark.long
def test_nested_canvases_keep_their_shape_and_their_ids(shop):
    value, total = shop.value, shop.total
    inner = chord([value.s(3), shop.plain.s(4)], total.s())
    header = [value.s(1) | value.s(2), inner, value.s(0) | group(value.s(5), value.s(6))]
    canvas = value.s(0) | chord(header, total.s()) | shop.plain.s(7) | value.s(8) | group(value.s(1), value.s(2))
    result = canvas.delay()
    same_from_every_id(shop, result.id)
    before = shop.app.outbox.workflow(result.id).nodes
    shop.work()
    for node in before:
        after = shop.app.outbox.workflow(node.id).nodes
        assert [(one.name, one.depth) for one in after] == [(one.name, one.depth) for one in before]
        assert {one.state for one in after} == {"succeeded"}
        assert node.id in [one.id for one in after]
    assert [node.depth for node in before] == [0, 0, 1, 1, 1, 2, 2, 1, 1, 1, 2, 2, 0, 0, 0, 0, 1, 1]


def test_a_group_of_chains_and_chords(shop):
    value = shop.value
    shop.broken.add("bad")
    result = group(value.s("bad") | value.s(1), chord([value.s(1)], shop.total.s() | value.s(2))).delay()
    shop.work()
    assert same_from_every_id(shop, result.id) == [
        "group failed",
        *("  value failed !", "  value never"),
        *("  chord succeeded", "    value succeeded", "  total succeeded", "  value succeeded"),
    ]


@pytest.mark.parametrize("frozen", [False, True])
def test_links_and_error_links(shop, frozen):
    shop.broken.add("bad")
    link = shop.total.s()
    errback = shop.errback.s()
    if frozen:
        link.freeze()
        errback.freeze()
    result = shop.value.apply_async(("bad",), link=link, link_error=errback)
    assert same_from_every_id(shop, result.id) == ["value waiting !", "  total not stored", "  errback not stored"]
    shop.work()
    assert sorted(same_from_every_id(shop, result.id)) == ["  errback succeeded", "  total never", "value failed !"]


def links_of(shop, any_id):
    nodes = shop.app.outbox.workflow(any_id).nodes
    return [(node.role, node.task.arguments if node.task else node.state) for node in nodes if node.role]


@pytest.mark.parametrize("fails", [False, True])
def test_links_are_told_from_other_calls_of_the_same_task(shop, fails):
    def call(task):
        task.step.call("call", shop.value.si("called"))
        task.step.run("send", lambda: shop.value.delay("sent").id)
        task.step.run("end", shop._value, task, "end")

    shop.broken.update(["end"] * fails)
    links = [shop.value.si("first"), shop.value.si("second")]
    result = shop._task("caller", call).apply_async(link=links, link_error=shop.value.si("error"))
    shop.work()
    expected = [("link", '"first"'), ("link", '"second"')]
    if fails:
        expected = [("link", "never"), ("link", "never"), ("error link", '"error"')]
    assert sorted(links_of(shop, result.id)) == sorted(expected)
    nodes = shop.app.outbox.workflow(result.id).nodes
    assert nodes[-1].role == expected[-1][0]
    assert [node.depth for node in nodes if node.task and node.task.arguments == '"called"'] == [2]


def test_the_next_step_of_a_chain_is_not_taken_for_a_link(shop):
    first = shop.value.si("first").set(link=[shop.value.si("link")], link_error=[shop.value.si("error")])
    result = (first | shop.value.si("next")).delay()
    shop.work()
    assert links_of(shop, result.id) == [("link", '"link"')]


def test_a_retried_task_keeps_the_error_link_that_has_run(shop):
    shop.broken.add("bad")
    result = shop.value.apply_async(("bad",), link=shop.value.si("link"), link_error=shop.value.si("error"))
    shop.work()
    shop.broken.clear()
    shop.app.outbox.replay_letters(shop.effect_id(result.id), **OPERATOR)
    shop.work()
    assert links_of(shop, result.id) == [("link", '"link"'), ("error link", '"error"')]


def test_a_link_that_is_a_chord_is_below_its_task(shop):
    result = shop.value.apply_async((1,), link=chord([shop.value.si(2), shop.value.si(3)], shop.total.s()))
    shop.work()
    members = ["    value succeeded"] * 2
    assert tree(shop, result.id) == ["value succeeded", "  chord succeeded", *members, "  total succeeded"]


@pytest.mark.long
def test_the_text_has_one_line_for_each_turn_that_has_succeeded(shop):
    def loop(task):
        for turn in range(1, 6):
            task.step.run("model", int)
            task.step.call("tools", group(shop.value.s(turn), shop.value.s(0)))

    def text(any_id):
        return "\n".join(workflow_lines(shop.app.outbox.workflow(any_id), any_id))

    shop.broken.add(5)
    result = shop._task("agent", loop).delay()
    shop.work()
    folded = dict(re.findall(r"succeeded +turn (\d) \(2 tasks\) +(\S+)", text(result.id)))
    assert (list(folded), text(result.id).count(" value ")) == (["1", "2", "3", "4"], 2)
    assert "turn 5: tools #5" in text(result.id)
    assert text(folded["2"]).count(" value ") == 4


def test_a_replacement_takes_the_place_of_its_task(shop):
    shop.broken.add("bad")
    become = shop.become.si(shop.value.si("bad") | shop.total.s())
    result = (shop.value.s(1) | become | shop.errback.s()).delay()
    shop.work()
    assert same_from_every_id(shop, result.id) == ["value succeeded", "value failed !", "total never", "errback never"]
    assert shop.app.outbox.workflow(result.id).nodes[2].id == result.parent.id


def test_a_task_with_the_tasks_that_it_called(shop):
    def call(task):
        task.step.run("notify", lambda: shop.total.delay(1).id)
        task.step.call("both", group(shop.value.s(1), shop.value.s(2).set(countdown=600)))

    result = shop._task("caller", call).delay()
    shop.work()
    expected = ["caller suspended", "  total succeeded", "  both scheduled"]
    assert same_from_every_id(shop, result.id) == [*expected, "    value succeeded", "    value scheduled !"]


def two_calls(shop):
    def call(task):
        task.step.call("first", shop.value.s(1))
        task.step.call("none", group([]))
        task.step.call("first", group(shop.value.s(2), shop.value.s(3)))

    result = shop._task("caller", call).delay()
    shop.work()
    return result


def call_names(shop, any_id):
    return [(node.name, node.counts) for node in shop.app.outbox.workflow(any_id).nodes if node.kind == "chord"]


def test_finished_calls_keep_the_names_of_their_steps(shop):
    result = two_calls(shop)
    assert same_from_every_id(shop, result.id)[1:4] == [
        "  first succeeded",
        "    value succeeded",
        "  first #2 succeeded",
    ]
    assert call_names(shop, result.id) == [("first", {"succeeded": 1}), ("first #2", {"succeeded": 2})]


def test_a_call_whose_step_names_no_chord_is_shown_without_a_name(stored):
    result = two_calls(stored)
    stored.effects.update_one({"bot_id": "caller"}, {"$unset": {"steps.0.chord_id": ""}})
    found = sorted(call_names(stored, result.id), key=lambda call: call[1]["succeeded"])
    assert found == [("step.call", {"succeeded": 1}), ("first #2", {"succeeded": 2})]


def test_a_failed_call_is_named_in_the_view_and_its_text(shop):
    shop.broken.add("bad")
    result = shop._task("caller", lambda task: task.step.call("check", shop.value.s("bad"))).delay()
    shop.work()
    view = shop.app.outbox.workflow(result.id)
    assert tree(shop, result.id) == ["caller failed", "  check failed", "    value failed !"]
    assert (view.nodes[0].task.error_step, view.nodes[1].step) == ("check", "check")
    text = "\n".join(workflow_lines(view, result.id))
    assert "in the step 'check': OSError: bad is down" in text
    assert "check (step.call)" in text


def test_tenants_are_kept_apart(shop):
    for tenant in ("acme", "globex"):
        (shop.value.s(1) | shop.total.s().set(task_id="last")).apply_async(tenant=tenant)
    shop.work("acme")
    with pytest.raises(InvalidInputError, match="several tenants"):
        shop.app.outbox.workflow("last")
    states = [node.state for node in shop.app.outbox.workflow("last", "globex").nodes]
    assert (states, shop.app.outbox.workflow("last", "initech")) == (["waiting", "not stored"], None)


def test_a_pickled_chain_is_not_decoded(shop):
    result = (shop.value.s(1).set(serializer="pickle") | shop.total.s()).delay()
    assert same_from_every_id(shop, result.id) == ["value waiting !", " not stored"]


@pytest.mark.long
def test_a_large_chord_keeps_the_failed_member_the_asked_one_and_the_body(shop):
    shop.broken.add(100)
    result = chord([shop.value.s(number) for number in range(220)], shop.total.s()).delay()
    waiting = shop.app.outbox.workflow(result.parent[219].id)
    assert (len(waiting.nodes) + waiting.more, waiting.nodes[-2].id) == (222, result.parent[219].id)
    assert len(waiting.nodes) <= 200
    shop.work()
    view = shop.app.outbox.workflow(result.parent[7].id)
    assert (view.nodes[0].note, len(view.nodes) + view.more) == ("1 failed, 219 succeeded", 222)
    assert {result.parent[7].id, result.parent[100].id, result.id} <= {node.id for node in view.nodes}


@pytest.mark.long
def test_a_workflow_that_is_too_large_to_read_says_so(stored, monkeypatch):
    monkeypatch.setattr(reading, "MAX_TASKS", 10)
    result = chord([stored.value.s(number) for number in range(700)], stored.total.s()).delay()
    view = stored.app.outbox.workflow(result.id)
    assert (view.exact, len(view.nodes) + view.more, view.nodes[-1].id) == (False, 702, result.id)
    assert workflow_lines(view, "")[-1].startswith("At least")


@pytest.mark.long
def test_a_chain_has_few_index_entries_and_outlives_its_first_steps(stored):
    stored.broken.add(45)
    result = chain(stored.value.s(number) for number in range(80)).delay()
    stored.work()
    sizes = sorted(len(row["related"]) for row in stored.effects.find())
    assert (sizes[-1], sizes[-2]) == (79, 12)
    stored.effects.delete_many({"state": "done"})
    assert tree(stored, result.id) == [" succeeded", "value failed !", *["value never"] * 34]


def test_a_chords_members_are_not_indexed_and_lead_to_it(stored):
    caller = stored._task("caller", lambda _: stored.total.delay(1).id)
    result = (stored.value.s(0) | chord([caller.si(), stored.value.s(1)], stored.total.s())).delay()
    stored.work()
    assert "related" not in stored.effects.find_one({"bot_id": "caller"})
    assert same_from_every_id(stored, result.id)[2:5] == [
        "  caller succeeded",
        "    total succeeded",
        "  value succeeded",
    ]


def test_expired_members_are_counted(stored):
    stored.broken.add(1)
    result = chord([stored.value.s(number) for number in range(4)], stored.total.s()).delay()
    stored.work()
    stored.effects.delete_many({"state": "done"})
    assert tree(stored, result.id) == ["chord failed", "  value failed !", "total never"]
    assert stored.app.outbox.workflow(result.id).nodes[0].note == "1 failed, 3 succeeded"


def test_the_label_of_an_expired_caller_does_not_depend_on_its_note(stored):
    caller = stored._task("caller", lambda _: stored.total.delay(1).id)
    result = caller.delay()
    stored.work()
    stored.effects.delete_one({"bot_id": "caller"})
    expired = stored.app.outbox.workflow(result.id).nodes[0]
    assert (expired.id, expired.label, replace(expired, note="in other words").label) == (
        result.id,
        "unknown",
        "unknown",
    )
    later = stored.app.outbox.workflow((stored.value.s(1) | stored.total.s()).delay().id).nodes[-1]
    assert replace(later, note=expired.note).label == "not started"


def test_a_chord_whose_members_are_missing_is_unknown(stored):
    result = chord([stored.value.s(number) for number in range(2)], stored.total.s()).delay()
    stored.effects.delete_many({})
    group_node = stored.app.outbox.workflow(result.id).nodes[0]
    assert (group_node.note, replace(group_node, note="in other words").label) == ("2 not read", "unknown")


def test_documents_of_the_last_release_show_what_their_messages_say(stored):
    stored.broken.add("bad")
    steps = (stored.value.s(1) | stored.value.s("bad") | stored.total.s()).delay()
    body = chord([stored.value.s(1), stored.value.s("bad")], stored.total.s()).delay()
    stored.work()
    for collection in (stored.effects, stored.chords):
        collection.update_many({}, {"$unset": {"place": "", "related": ""}})
    for result in (steps.parent, steps.parent.parent):
        assert tree(stored, result.id) == ["value succeeded", "value failed !", "total never"]
    for result in (body.parent, body.parent[0]):
        assert tree(stored, result.id) == ["chord failed", "  value succeeded", "  value failed !", "total never"]


CYCLE = {"after": "first", "parent": "first", "group": "first", "position": "x", "publishes": [1], "later": 3}
SIGNATURES = '{"chain":[1,{"subtask_type":[],"options":3},{"subtask_type":"chord","kwargs":{"header":7}}],"group":[]}'


@pytest.mark.long
@pytest.mark.parametrize("value", [None, 7, "x", {"a": 1}, CYCLE, SIGNATURES, "[" * 5_000], ids=range(7))
def test_malformed_documents_do_not_raise(stored, value):
    first = stored.value.s(1).set(task_id="first")
    chord([first | stored.value.s(2), stored.plain.s(2)], stored.total.s()).delay()
    for collection in (stored.effects, stored.chords):
        for document in list(collection.find()):
            for field in document.keys() - {"_id", "tenant_id", "kind", "event_id"}:
                collection.update_one({"_id": document["_id"]}, {"$set": {field: value}})
                view = stored.app.outbox.workflow("first")
                assert view is None or workflow_lines(view, "first")
                collection.replace_one({"_id": document["_id"]}, document)


def test_the_text_fits_80_columns_with_whole_ids_and_no_control_characters(shop):
    shop.broken.add("\x1b[2J\u202e" + "long " * 100)
    long = shop._task("shop.orders.fulfilment.tasks.reserve_stock_in_every_warehouse", lambda *_: None)
    canvas = shop.value.s(*shop.broken)
    for _ in range(5):
        canvas = chord([canvas, long.s()], long.s())
    result = canvas.delay()
    shop.work()
    view = shop.app.outbox.workflow(result.id)
    lines = workflow_lines(view, result.id)
    text = "\n".join(lines)
    assert max(map(len, lines)) <= 80
    assert all(node.id in text for node in view.nodes)
    assert all(line.isprintable() for line in lines)
    assert (text.count("STUCK"), text.count("you asked for")) == (1, 1)


def test_a_step_that_is_not_due_is_awaited_but_not_called_stuck(shop):
    result = (shop.value.s(1).set(countdown=3600) | shop.total.s()).delay()
    text = "\n".join(workflow_lines(shop.app.outbox.workflow(result.id), result.id))
    assert "^ the rest waits for this" in text
    assert "STUCK" not in text


def test_it_does_not_import_celery():
    code = "import sys, outbox_core.operations.tasks.workflow; sys.exit('celery' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.long
def test_on_a_real_worker(deploy):
    shop = deploy()
    shop.use_default_limits()
    header = [shop.ordinary.si(0) | shop.add.si(1, 2), shop.add.si(3, 4).set(queue="unserved")]
    result = (shop.parent.s() | chord(header, shop.describe.s())).delay()
    shop.worker()
    expected = ["parent succeeded", "  request succeeded", "chord waiting", "  ordinary succeeded", "  add succeeded"]
    wait_until(lambda: tree(shop, result.id) == [*expected, "  add waiting !", "describe not stored"])
    same_from_every_id(shop, result.id)
    shop.worker("-Q", "unserved", "-n", "second")
    wait_until(lambda: all(line.endswith("succeeded") for line in tree(shop, result.id)))
