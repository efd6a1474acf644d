"""The tree of a workflow on a task's page, and the list of a group's members."""

import re
from contextlib import suppress

import pytest
from celery import chain, group

from outbox_core import DurableTask
from tests.flower.documents import OPERATOR, Documents
from tests.flower.pages import MARKUP, PAGE, form_of, links, loaded, submit, text_of, tree

pytestmark = [
    pytest.mark.quick,
    pytest.mark.promise("O13"),
    pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning"),
]


@pytest.mark.long
def test_each_step_is_shown_once_with_its_result_and_children(client, documents):
    documents.start(documents.translating(2))
    assert tree(client) == [
        "docs.process (this one) succeeded",
        '  split run succeeded {"pages": 2}',
        '  fetch call succeeded "cover"',
        '    docs.translate page="cover" succeeded',
        "  translate call succeeded 2 succeeded [0, 1]",
        "    docs.translate page=0 succeeded",
        "    docs.translate page=1 succeeded",
        '  deliver run succeeded "deliver"',
    ]
    assert loaded(client, PAGE).count("split") == 1


def test_a_failure_is_shown_in_its_step_and_can_be_listed_by_it(client, documents):
    documents.broken.add("ask")
    documents.start(documents.reviewing)
    assert tree(client) == ["docs.process failed", "  ask failed ConnectionError: page ask is unreadable"]
    (url,) = links(loaded(client, PAGE), "ask")
    assert "in the step 'ask'" in text_of(loaded(client, url))
    assert "No failed tasks match" in text_of(loaded(client, "/outbox/tasks?state=failed&step=pay"))
    assert client.get(f"/outbox/tasks?step={'a' * 300}").status_code == 400


@pytest.mark.long
def test_a_caught_failure_is_text_without_secrets(client, documents):
    page = f"{MARKUP} redis://user:hunter2@host"

    def code(step):
        step.run("fetch token", str, "hunter2")
        with suppress(ConnectionError):
            step.call(MARKUP, group(documents.translate.s(page), documents.translate.s(1)))
        step.wait_for(f"{MARKUP}`")

    documents.broken.add(page)
    documents.start(code)
    assert tree(client)[2].startswith(f"  {MARKUP} call caught 1 failed, 1 succeeded ConnectionError: page {MARKUP}")
    for url in (PAGE, *links(loaded(client, PAGE), "1 failed")):
        assert [text for text in (MARKUP, "hunter2") if text in loaded(client, url)] == []


@pytest.mark.long
def test_actions_on_the_task_and_its_children_are_shown_once_in_order(client, documents):
    def code(step):
        step.wait_for("review")
        step.call("translate", documents.pages(1))

    documents.broken.add(0)
    documents.start(code)
    documents.kit.advance(60)
    submit(client, form_of(client, *links(loaded(client, PAGE), "Send the signal")) | {"value": "1", "why": "read"})
    documents.kit.advance(60)
    documents.kit.drain_and_run_all()
    documents.broken.clear()
    documents.change("page-0", "retry")
    assert tree(client)[1:] == [
        "  review wait_for succeeded 1",
        "  signalled by ann TIME: read",
        "  translate call succeeded [0]",
        "    docs.translate page=0 succeeded",
        f"      retried by ann TIME: {OPERATOR['why']}",
    ]


@pytest.mark.long
def test_a_large_group_shows_its_first_failures_and_the_asked_member(client, documents, monkeypatch):
    monkeypatch.setattr("outbox_core.flower.workflow_pages.ROWS", 8)
    documents.broken = set(range(4, 11))
    documents.start(lambda step: step.call("translate", documents.pages(12)))
    rows = tree(client, "/outbox/task?id=page-1")
    assert "7 failed, 5 succeeded" in rows[1]
    assert re.findall(r"page=(\d+)", "".join(rows)) == ["1", "4", "5", "6", "7", "8"]
    first = loaded(client, *links(loaded(client, PAGE), "Show all 12 members"))
    second = loaded(client, *links(first, "Next page"))
    assert re.findall(r"page=(\d+)", first + second) == [str(page) for page in (*range(4, 11), *range(4), 11)]
    assert links(second, "Next page") == []
    assert len(re.findall(r"page=\d+", loaded(client, *links(loaded(client, PAGE), "7 failed")))) == 7


@pytest.mark.long
def test_a_member_that_is_a_chain_is_folded_as_a_whole(client, documents):
    translate = documents.translate
    documents.broken.add("b3")
    chains = group(chain(translate.si(f"a{page}"), translate.si(f"b{page}")) for page in range(11))
    documents.start(lambda step: step.call("translate", chains))
    assert re.findall(r'page="(\w+)"', "".join(tree(client))) == ["a3", "b3"]


def test_a_member_that_has_succeeded_after_a_retry_is_not_folded(client, documents):
    @documents.translate.app.task(name="docs.scan", base=DurableTask, bind=True, shared=False)
    def scan(self, page):
        if page == 7 and not self.request.retries:
            raise self.retry(countdown=0)

    documents.start(lambda step: step.call("scan", group(scan.si(page) for page in range(11))))
    assert re.findall(r"page=(\d+)", "".join(tree(client))) == ["7"]


def test_many_tasks_that_are_called_without_a_group_are_folded(client, documents):
    documents.broken.add(5)
    documents.start(lambda _: [documents.translate.delay(page).id for page in range(11)])
    assert tree(client)[1:] == [
        "  docs.translate page=5 failed ConnectionError: page 5 is unreadable",
        "  Show all 11 tasks that it has called 1 failed, 10 succeeded",
    ]
    assert len(re.findall(r"page=\d+", loaded(client, *links(loaded(client, PAGE), "10 succeeded")))) == 10


def test_earlier_steps_are_shown_on_request(client, documents):
    documents.start(lambda step: [step.run("poll", int) for _ in range(23)])
    assert tree(client)[1:3] == ["  Show 3 earlier steps", "  poll #4 run succeeded 0"]
    assert len(tree(client, *links(loaded(client, PAGE), "Show 3 earlier steps"))) == 24


def turns(client, url=PAGE):
    """Return whether each turn is open, by its label."""
    found = re.findall(r'<details id="turn-\d+" (open)?><summary>([^<]+)', loaded(client, url))
    return {label: bool(is_open) for is_open, label in found}


@pytest.mark.long
def test_a_loop_folds_into_turns_and_the_failed_one_is_open(client, documents):
    documents.broken.add("thought 5")
    documents.start(documents.looping(6, tools=1))
    assert turns(client) == {f"Turn {turn}": turn == 5 for turn in range(1, 6)}
    assert tree(client)[1:6] == [
        '  load run succeeded {"messages": 3}',
        "  Turn 1 succeeded model, tools",
        '    model run succeeded "thought 1"',
        '    tools call succeeded ["1.0"]',
        '      docs.translate page="1.0" succeeded',
    ]
    assert tree(client)[-1] == "    model #5 failed ConnectionError: page thought 5 is unreadable"
    second_tool = links(loaded(client, PAGE), "docs.<wbr>translate")[1]
    assert [label for label, is_open in turns(client, second_tool).items() if is_open] == ["Turn 2", "Turn 5"]


@pytest.mark.long
def test_a_long_loop_shows_its_last_turns_and_the_others_on_request(client, documents):
    documents.start(lambda step: [step.run(f"{name}-{turn}", int) for turn in range(100) for name in ("ask", "use")])
    assert list(turns(client)) == [f"Turn {turn}" for turn in range(31, 101)]
    assert len(turns(client, *links(loaded(client, PAGE), "Show 60 earlier steps"))) == 100


@pytest.mark.long
def test_an_error_link_is_last_and_has_run_only_after_a_failure(client, documents):
    documents.release(documents.looping(1, waits_in=[1], tools=1))
    documents.process.apply_async(task_id="one", link_error=documents.translate.si("failed"))
    documents.kit.drain_and_run_all()
    assert tree(client)[-1] == "  on error docs.translate not started error link"
    documents.broken.add("answer")
    documents.outbox.signal("one", "approval")
    documents.kit.drain_and_run_all()
    assert tree(client)[-3:] == [
        '    docs.translate page="1.0" succeeded',
        "  answer failed ConnectionError: page answer is unreadable",
        '  on error docs.translate page="failed" succeeded error link',
    ]


def test_a_task_that_was_replaced_keeps_its_steps(client, documents):
    def code(step):
        step.run("split", int)
        documents.process.replace(documents.translate.s(1).set(countdown=60) | documents.translate.s())

    documents.start(code)
    assert "  split run succeeded 0" in tree(client)


def test_bad_input_to_the_members_page_gets_an_error_page(client):
    invalid = ["", "id=a|b", "id=a&state=x", "id=a&after=x", "id=a&after=-1", "id=a&tenant=a|b"]
    assert {client.get(f"/outbox/members?{query}").status_code for query in invalid} == {400}
    assert client.get("/outbox/members?id=a").status_code == 404


@pytest.mark.long
def test_only_a_held_task_offers_to_accept_its_changes(client, flower, documents):
    documents.start(documents.reviewing)
    assert links(loaded(client, PAGE), "Accept changes") == []
    documents.release(documents.paying)
    assert "1 made due." in submit(client, form_of(client, "/outbox/action?do=run-tasks&id=one"))
    documents.kit.drain_and_run_all()
    assert [len(links(loaded(client, PAGE), caption)) for caption in ("Run now", "End the wait")] == [1, 0]
    assert "  review wait_for workflow changed the last run did not reach this step" in tree(client)
    assert links(loaded(flower(), PAGE), "Accept changes") == []
    submit(client, form_of(client, *links(loaded(client, PAGE), "Accept changes")))
    documents.kit.drain_and_run_all()
    assert documents.state() == "succeeded"


def test_a_skipped_wait_and_the_steps_that_were_not_reached_are_marked(app, kit, flower):
    Documents(app, kit, allow=["workflow-changed"]).skip_review()
    client = flower()
    assert "A run skipped the wait review," in text_of(loaded(client, PAGE))
    assert [row.partition(" the last run")[0] for row in tree(client)[1:3]] == [
        '  ask run not required "ask" a run need not meet this step',
        "  review wait_for skipped",
    ]


def test_the_answers_of_patched_are_shown(client, documents):
    documents.start(lambda step: step.patched("lower-limit") and documents.reviewing(step))
    assert "Patch lower-limit: True, so it takes the new path" in text_of(loaded(client, PAGE))


@pytest.mark.long
def test_the_last_of_many_calls_are_shown_with_their_tasks(client, documents):
    documents.start(lambda step: [step.call("translate", documents.translate.s(page)) for page in range(110)])
    rows = tree(client)
    assert rows[1:4] == [
        "  Show 90 earlier steps",
        "  translate #91 call succeeded 90",
        "    docs.translate page=90 succeeded",
    ]
    assert len(rows) == 42
    first = links(loaded(client, f"{PAGE}&steps=all"), "Show its tasks")[0]
    assert "page=0" in loaded(client, first)
