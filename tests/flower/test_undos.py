"""Undos on a task's page, in `outbox tasks show`, and in the confirmation of a cancellation."""

import json
import re

import pytest

from outbox_core import DurableTask
from outbox_core.cli.workflow import workflow_lines
from outbox_core.operations.masking import for_display
from tests.flower.documents import OPERATOR, booking
from tests.flower.pages import MARKUP, PAGE, form_of, links, loaded, submit, text_of, tree

pytestmark = [
    pytest.mark.quick,
    pytest.mark.promise("O13"),
    pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning"),
]
CANCEL = "/outbox/action?do=cancel-tasks&id=one"


def states(documents):
    return [(undo.step, undo.state) for undo in documents.outbox.task("one").undos]


def text(documents):
    return " ".join(" ".join(workflow_lines(documents.outbox.workflow("one"), "")).split())


@pytest.mark.long
def test_undos_are_listed_in_their_order_until_the_task_succeeds(client, documents):
    documents.start(booking(documents))
    assert tree(client)[-2:] == [
        f"  undo of {name}: docs.translate not started runs if the task is cancelled or fails"
        for name in ("car", "room")
    ]
    documents.outbox.signal("one", "go")
    documents.kit.drain_and_run_all()
    assert (documents.state(), states(documents)) == ("succeeded", [])
    assert "undo" not in " ".join(tree(client))


def test_a_waiting_undo_says_what_it_waits_for(documents):
    documents.start(booking(documents))
    documents.outbox.find_tasks("one").change("cancel", **OPERATOR)
    notes = [undo.note for undo in documents.outbox.task("one").undos]
    assert notes == ["waits for a worker to call it", "waits for the undo of 'car'"]
    assert "waiting undo of 'car': docs.translate" in text(documents)
    assert "outbox.undo" not in text(documents)


@pytest.mark.long
def test_a_failed_undo_can_be_retried_from_the_tree(client, documents):
    documents.broken.add("car")
    documents.start(booking(documents))
    documents.change("one", "cancel")
    failed, _ = documents.outbox.task("one").undos
    assert tree(client)[-2:] == [
        '  undo of car: docs.translate page="car" failed ConnectionError: page car is unreadable Retry this undo',
        '  undo of room: docs.translate page="room" succeeded',
    ]
    assert f"outbox tasks retry {failed.task_id} --why REASON" in text(documents)
    assert [node.depth for node in documents.outbox.workflow(failed.task_id).nodes] == [0, 1, 1]
    assert [one.name for one in documents.outbox.find_workflows().workflows] == ["docs.process"]
    documents.broken.clear()
    (url,) = links(loaded(client, PAGE), "Retry this undo")
    submit(client, form_of(client, url))
    documents.kit.drain_and_run_all()
    assert states(documents) == [("car", "succeeded"), ("room", "succeeded")]
    assert documents.outbox.task("one").undo_status == "it was undone, and cannot run again"


@pytest.mark.parametrize(
    ("on_failure", "status"), [(True, "it was undone"), (False, "cancelling it will run its undos")]
)
def test_a_failed_task_offers_a_retry_unless_it_was_undone(client, documents, on_failure, status):
    documents.broken.add("pay")
    documents.start(booking(documents, documents.paying, on_failure=on_failure))
    page = loaded(client, PAGE)
    assert status in text_of(page)
    assert bool(links(page, "Retry")) is not on_failure
    for url in (CANCEL, "/outbox/action?do=discard-all"):
        assert ("These undos will run" in loaded(client, url)) is not on_failure


@pytest.mark.long
@pytest.mark.parametrize("url", [CANCEL, "/outbox/action?do=terminate-tasks&name=docs.process"])
def test_the_confirmation_lists_the_undos_of_called_tasks_first(client, documents, app, url):
    @app.task(name="docs.print", base=DurableTask, bind=True, shared=False)
    def print_pages(task):
        for _ in range(2):
            task.step.add_undo(MARKUP, documents.translate.si("ink"))
        task.step.wait_for("paper")

    documents.start(booking(documents, lambda step: step.call("print", print_pages.s())))
    page = loaded(client, url)
    assert MARKUP not in page + loaded(client, PAGE)
    assert [text_of(line) for line in re.findall(r"<li>(.*undoes.*?)</li>", page.replace("</li>", "</li>\n"))] == [
        f"docs.translate undoes {MARKUP!r} of docs.print (2 calls)",
        "docs.translate undoes 'car' of docs.process",
        "docs.translate undoes 'room' of docs.process",
    ]
    documents.change("one", "cancel")
    undos = [node for node in documents.outbox.workflow("one").nodes if node.undo_of]
    assert [(node.undo_of, node.depth) for node in undos] == [(MARKUP, 3), (MARKUP, 3), ("car", 1), ("room", 1)]
    assert all(node.task for node in undos[:2])


def test_a_task_can_be_cancelled_without_undo(client, documents):
    documents.start(booking(documents))
    assert 'name="without_undo"' in loaded(client, CANCEL)
    submit(client, {**form_of(client, CANCEL), "without_undo": "on"})
    documents.kit.drain_and_run_all()
    assert (documents.state(), states(documents)) == ("cancelled", [("car", "never"), ("room", "never")])


def test_a_cancelled_task_is_not_stuck(client, documents):
    (documents.translate.s(1).set(task_id="one", countdown=3_600) | documents.translate.s()).delay()
    documents.change("one", "cancel")
    assert [node.state for node in documents.outbox.workflow("one").nodes] == ["cancelled", "never"]
    assert "stuck" not in (text(documents) + " ".join(tree(client))).lower()


def test_accepting_changes_is_not_the_most_prominent_button(client, documents):
    documents.skip_review()
    assert re.findall(r'btn-(\w+)" [^>]*>Accept changes', loaded(client, PAGE)) == ["plain"]


def test_a_raw_document_hides_the_secrets_of_its_undos():
    signature = {"task": "revoke", "args": ["hunter2"], "kwargs": {"password": "hunter3"}, "options": {}}
    undo = {"name": "fetch token", "signature": json.dumps({"args": [signature]}), "result": '{"args": ["hunter4"]}'}
    document = {"undos": {"0": undo}, "undo_reports": [{"value": "hunter5"}], "last_error": "hunter4 was refused"}
    shown = str(for_display(document))
    assert "revoke" in shown
    assert "hunter" not in shown
