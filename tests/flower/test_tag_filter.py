"""Tags in the lists and on a call's page, and the actions on a list that is filtered by tag."""

import pytest

from outbox_core.errors import InvalidInputError
from outbox_core.flower.tag_filter import tags_in, tags_text
from tests.flower.pages import MARKUP, form_of, links, listed, loaded, submit

pytestmark = pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
VALUES = ["42", "42 ", " 42", "42\n", "42 plan=pro", '"42"', "a\\b,c&d#e", "\x1b[2J\u202e", "Zoë", MARKUP, "=" * 128]


@pytest.mark.parametrize("value", VALUES)
def test_the_text_of_tags_is_read_back_exactly(value):
    tags = {"user": value, "a.b-c": value}
    assert tags_in(tags_text(tags)) == tags
    assert tags_text(tags).isprintable()


def test_a_typed_value_needs_no_quotes():
    assert tags_in("name=Ann Lee  url=https://a.example/?b=c") == {"name": "Ann Lee", "url": "https://a.example/?b=c"}
    assert tags_in("") is None


@pytest.mark.parametrize("text", ["42", "=42", "user 42", 'user="42', 'user="\\x"', "user=1 user=2"])
def test_a_malformed_text_is_refused(text):
    with pytest.raises(InvalidInputError, match="tag: "):
        tags_in(text)


def cancelled(documents):
    return sorted(task.task_id for task in documents.outbox.find_tasks(state="cancelled"))


@pytest.mark.long
def test_the_link_of_a_tag_selects_and_cancels_only_the_calls_with_that_value(client, documents):
    for number, value in enumerate(VALUES):
        documents.translate.apply_async((1,), task_id=f"call-{number:02}", tags={"user": value}, countdown=60)
    for number in range(len(VALUES)):
        page = loaded(client, f"/outbox/task?id=call-{number:02}")
        found = loaded(client, *links(page, "user=[^<]*"))
        assert (listed(found), MARKUP in page + found) == ([f"call-{number:02}"], False)
        submit(client, form_of(client, *links(found, "Cancel")))
        assert cancelled(documents) == [f"call-{earlier:02}" for earlier in range(number + 1)]


@pytest.mark.long
def test_several_tags_and_top_narrow_the_lists_and_their_actions(client, documents):
    documents.release(lambda step: step.call("page", documents.translate.s(1).set(task_id="child", countdown=60)))
    documents.process.apply_async(task_id="one", tags={"user": 42, "plan": "pro"})
    documents.translate.apply_async((1,), task_id="other", tags={"user": 7, "plan": "pro"}, countdown=60)
    documents.kit.drain_and_run_all()
    assert listed(loaded(client, "/outbox/tasks?tag=user=42&tag=plan=pro")) == ["child", "one"]
    (as_tag,) = links(loaded(client, "/outbox/tasks?search=user=7"), "Search for the tag instead")
    assert listed(loaded(client, as_tag)) == ["other"]
    for query in ("tag=user=42", "name=docs.process", "tag=plan=pro&state=suspended"):
        assert listed(loaded(client, f"/outbox/workflows?{query}")) == ["one"]
    assert "None match" in loaded(client, "/outbox/workflows?name=docs.translate")
    top = loaded(client, "/outbox/tasks?tag=user=42&tag=plan=pro&top=yes")
    form = form_of(client, *links(top, "Cancel"))
    assert (listed(top), form["tag"], form["top"], form["total"]) == (["one"], "user=42 plan=pro", "yes", "1")
    invalid = ["tasks?tag=42", "tasks?top=yes", "workflows?tag=user=", "action?do=cancel-tasks&tag=42"]
    assert {client.get(f"/outbox/{path}").status_code for path in invalid} == {400}


@pytest.mark.long
def test_a_secret_in_a_tag_is_not_in_the_page(client, documents):
    documents.translate.apply_async((1,), task_id="one", tags={"source": "redis://user:hunter2@host"})
    for path in ("/outbox/tasks", "/outbox/task?id=one"):
        assert "source=redis://***@host" in loaded(client, path)
        assert "hunter2" not in loaded(client, path)
