"""The list of workflows, the page of limits and the overview, and that they agree with the other views."""

import re
from unittest.mock import patch

import pytest
from celery import chord, group

from outbox_core import DurableTask, Limit
from outbox_core.errors import UnreachableError
from outbox_core.local.memory.collection import Collection
from tests.flower.documents import booking
from tests.flower.pages import MARKUP, links, loaded, text_of
from tests.tasks.conftest import cli  # noqa: F401 - a fixture

# ruff: noqa: F811 - fixtures

pytestmark = [pytest.mark.quick, pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")]


def row(client, path, name):
    rows = re.findall(r"(?s)<tr.*?</tr>", loaded(client, f"/outbox/{path}"))
    return next(one for one in rows if f">{name}<" in one)


def states(markup):
    return re.findall(r'class="badge [^"]*">([^<]*)', markup)


def test_a_call_has_the_same_state_everywhere(client, documents, cli):
    def check(*expected, others=()):
        header = re.search(r"(?s)<header.*?</header>", loaded(client, "/outbox/task?id=one"))[0]
        assert states(header) == states(row(client, "tasks", "one")) == [*expected]
        assert states(row(client, "workflows?state=all", "one")) == [*expected, *others]
        assert re.search(rf"(?m)^one +{', '.join(expected)}  ", cli("tasks", "list"))

    documents.outbox.pause_tasks("docs.translate", by="ann", why="a test")
    documents.start(documents.translating(2))
    check("suspended", others=["paused"])
    documents.release(documents.paying)
    documents.change("one", "run")
    check("suspended", "workflow changed", others=["paused"])


def test_a_call_is_labelled_until_the_canvas_that_replaced_it_has_ended(client, documents, cli):
    documents.start(lambda _: documents.process.replace(two_of_five(documents)))
    labels = ["succeeded", "replacement unfinished"]
    for markup in (row(client, "tasks", "one"), row(client, "workflows", "one"), loaded(client, "/outbox/task?id=one")):
        assert states(markup)[:2] == labels
    assert ", ".join(labels) in cli("tasks", "list")
    documents.kit.run_for("2h")
    assert labels[1] not in loaded(client, "/outbox/task?id=one")


def test_an_undone_workflow_is_cancelled_although_its_undo_has_failed(client, documents):
    documents.broken.add("car")
    documents.start(booking(documents))
    documents.change("one", "cancel")
    assert states(row(client, "workflows", "one")) == ["cancelled", "failed"]
    assert not documents.outbox.find_workflows(state="succeeded").workflows


def test_a_group_with_a_cancelled_member_is_not_listed_as_succeeded(client, documents):
    documents.pages(2, countdown=60).delay()
    documents.change("page-0", "cancel")
    documents.kit.run_for("2m")
    assert states(loaded(client, "/outbox/workflows?state=all")) == ["cancelled"]


def test_only_canvases_whose_tasks_have_all_succeeded_are_listed_as_succeeded(client, documents):
    translate = documents.translate
    documents.broken.add("unreadable")
    for last in ("unreadable", "readable"):
        (translate.si(f"chain {last}") | translate.si(last)).delay()
        group(translate.si(f"group {last}"), translate.si(last)).delay()
    documents.kit.run_for("1h")
    page = loaded(client, "/outbox/workflows?state=succeeded")
    assert states(page) == ["succeeded", "succeeded"]
    assert "unreadable" not in page


def two_of_five(documents):
    return group(documents.translate.s(page).set(countdown=3_600 * (page > 1)) for page in range(5))


def test_workflows_show_their_progress_and_all_includes_those_that_have_ended(client, documents):
    def code(step):
        step.set_progress(MARKUP)
        step.call("translate", two_of_five(documents))

    canvas = chord(two_of_five(documents), documents.translate.si("merge")).delay()
    documents.start(code)
    assert f"2 of 5 tasks have finished {MARKUP} waits for" in text_of(row(client, "workflows", "one"))
    page = loaded(client, "/outbox/workflows")
    assert text_of(page).count("2 of 5 tasks have finished") == 2
    assert MARKUP not in page
    documents.kit.run_for("2h")
    assert documents.outbox.task(canvas.id).task.state == "succeeded"
    assert states(loaded(client, "/outbox/workflows")) == []
    assert states(loaded(client, links(page, "All")[0])) == ["succeeded"] * 2


def test_a_list_that_counts_very_many_members_is_not_reloaded(client, documents, monkeypatch):
    documents.start(lambda step: step.call("translate", two_of_five(documents)))
    assert 'data-refresh="3"' in loaded(client, "/outbox/workflows")
    monkeypatch.setattr("outbox_core.flower.task_pages.MAX_LIVE_MEMBERS", 4)
    assert 'data-refresh="3"' not in loaded(client, "/outbox/workflows")


@pytest.mark.parametrize("state", [None, "scheduled"])
def test_more_workflows_and_tenants_need_no_more_commands(documents, state):
    documents.release(lambda step: step.call("translate", two_of_five(documents)))
    commands = []
    for tenants in ("a", "bcd"):
        for tenant in tenants:
            documents.process.apply_async(tenant=tenant)
        documents.kit.drain_and_run_all()
        with patch.object(Collection, "_operation", autospec=True, side_effect=Collection._operation) as used:
            assert {one.total for one in documents.outbox.find_workflows(state=state).workflows} == {5}
        commands.append(used.call_count)
    assert commands[0] == commands[1] > 0


@pytest.mark.usefixtures("own_limits")
@pytest.mark.parametrize("per_tenant", [False, True])
def test_the_limit_that_calls_wait_for_is_named(app, kit, client, cli, per_tenant):
    limits = [Limit("ample", rate_limit="100/s"), Limit("scarce", rate_limit="1/h", per_tenant=per_tenant)]

    @app.task(name="ask", base=DurableTask, shared=False, limit=limits)
    def ask(): ...

    for _ in range(3):
        ask.delay()
    kit.run_for("10s")
    listed = " ".join(cli("limits").split())
    own = "this limit: its rate is used up" + " for tenant default" * per_tenant
    for name, cause in [("ample", "the limit scarce"), ("scarce", own)]:
        assert cause in row(client, "limits", name)
        assert f"{name} {cause}" in listed
        assert cause in loaded(client, f"/outbox/limit?name={name}")
        assert cause in cli("limits", "show", name)


@pytest.mark.usefixtures("own_limits", "kit")
def test_a_limit_that_is_full_for_another_tenant_is_not_named(app, cli):
    limits = [Limit(name, rate_limit="100/s", per_tenant=True) for name in ("first", "second")]

    @app.task(name="ask", base=DurableTask, shared=False, limit=limits)
    def ask(): ...

    for tenant in "ab":
        ask.apply_async(tenant=tenant)
    app.outbox.hold_limit("second", "1h", "a", by="ann", why="a test")
    assert "the limit second" in cli("limits", "show", "first", "--tenant", "a")
    assert "it has room now" in cli("limits", "show", "first", "--tenant", "b")


def test_the_overview_leaves_out_only_what_is_unused(documents, flower):
    def shown():
        return set(re.findall(r'(?:"|<small>)(Events|Consumers|By queue|Suspended)["<]', loaded(flower(), "/outbox")))

    documents.translate.delay(1)
    assert shown() == set()
    documents.start(documents.reviewing)
    documents.translate.apply_async((1,), queue="slow")
    documents.outbox.publish("order.placed", {})
    assert shown() == {"Events", "By queue", "Suspended"}


@pytest.mark.usefixtures("kit")
def test_the_overview_is_shown_while_the_consumers_cannot_be_read(app, flower, monkeypatch):
    def tenants(*, having=None):
        if having == "consumers":
            raise UnreachableError("PostgreSQL is down")
        return iter(())

    monkeypatch.setattr(app.outbox, "tenants", tenants)
    assert 'aria-label="Consumers"' in loaded(flower(), "/outbox")
