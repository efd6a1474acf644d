"""Searching the list of workflows, on both stores."""

import json
from datetime import timedelta

import pytest

from outbox_core.operations.tasks.workflow import listing
from tests.operations.rows import DAY, DONE, FAILED, USER, given, inherited


@pytest.fixture
def call(harness, put):
    """Store a task of the workflow `root`. Each one has changed later than the one before."""
    times = (harness.now() - DAY + timedelta(seconds=number) for number in range(1_000))

    def store(task_id, root, name, **fields):
        message = json.dumps({"args": [task_id], "kwargs": {}, "root_id": root})
        at = next(times)
        put(task_id, name=name, message=message, steps={}, created_at=at, updated_at=at, **fields)

    return store


def listed(page):
    return [(one.first.task_id, one.task.task_id) for one in page.workflows]


def test_a_search_lists_the_calls_that_began_the_workflows(outbox, put, call):
    call("ended", "ended", "agent", **given(user="42"), **DONE)
    call("open", "open", "agent", **given(user="42"), waits_for="wait_for:ok")
    call("tool", "open", "tool", **inherited(user="42"), **DONE)
    call("chain", "chain", "tool", **given(user="7"), **DONE)
    call("second", "chain", "agent", **inherited(user="7"), **FAILED)
    put("plain", name="agent", **given(user="42"))
    for terms, expected in [
        ({}, [("chain", "second"), ("open", "open")]),
        ({"tags": USER}, [("open", "open"), ("ended", "ended")]),
        ({"tags": {"user": 7}}, [("chain", "second")]),
        ({"tags": USER, "state": "succeeded"}, [("ended", "ended")]),
        ({"tags": USER, "tenant": "acme"}, []),
        ({"name": "agent"}, [("open", "open"), ("ended", "ended")]),
        ({"name": "tool"}, [("chain", "second")]),
        ({"name": "agent", "state": "failed"}, []),
    ]:
        assert listed(outbox.find_workflows(**terms)) == expected, terms


def test_a_workflow_whose_first_call_is_not_stored_is_listed_under_its_earliest_task(outbox, call):
    call("early", "ordinary", "agent", waits_for="call:tool")
    call("late", "ordinary", "tool", **FAILED)
    assert listed(outbox.find_workflows(name="agent")) == [("early", "late")]


@pytest.mark.parametrize("seconds", [0, 60])
def test_pages_of_a_search_have_each_workflow_once(outbox, call, monkeypatch, seconds):
    monkeypatch.setattr(listing, "SEARCH_S", seconds)
    wanted = [*range(7), 40]
    for number in range(60):
        call(f"w{number}", f"w{number}", "rare" if number in wanted else "common")
    pages = [outbox.find_workflows(name="rare", limit=3)]
    while pages[-1].next_after:
        pages.append(outbox.find_workflows(name="rare", limit=3, after=pages[-1].next_after))
    assert [one.root_id for page in pages for one in page.workflows] == [f"w{number}" for number in wanted[::-1]]
    assert pages[0].stopped_early == (not seconds)
    assert all(page.stopped_early or len(page.workflows) == 3 for page in pages[:-1])
