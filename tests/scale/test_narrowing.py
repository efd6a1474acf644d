"""The few tasks of a name or tenant are found through their own index, with the same results as by a scan."""

from datetime import timedelta

import pytest

from outbox_core.engine.model.effect import STORE_CALLS, NewTask
from outbox_core.operations.tasks.query import TaskQuery
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.states import TaskState

RARE = [f"rare-{number}" for number in range(7)]
FILTERS = [{"name": "rare"}, {"tenant_id": "acme"}, {"name": "rare", "tenant_id": "acme"}]


def call(harness, tenant_id, name, task_ids):
    message = '{"args":[],"kwargs":{}}'
    calls = [NewTask(tenant_id=tenant_id, task_id=one, bot_id=name, message=message) for one in task_ids]
    harness.store.tenant(tenant_id).effects.enqueue(calls)


@pytest.fixture(params=FILTERS, ids=str)
def query(request, harness):
    call(harness, "acme", "rare", RARE)
    call(harness, "globex", "common", [f"common-{number}" for number in range(70)])
    harness.advance(timedelta(minutes=1))
    scan = TaskScan(now=harness.now(), states=(TaskState.WAITING,), **request.param)
    return TaskQuery(harness.store, harness.runtime({}), scan, None, ())


def test_pages_list_each_task_once(query):
    pages = [query.page(limit=3)]
    while pages[-1].next_after:
        pages.append(query.page(limit=3, after=pages[-1].next_after))
    assert [task.task_id for page in pages for task in page.tasks] == RARE[::-1]


def test_a_change_includes_old_and_recent_tasks(query, harness):
    call(harness, "acme", "rare", ["recent"])
    assert query.change("cancel", by="ann", why="test", dry_run=True).settled == 8
    assert query.change("cancel", by="ann", why="test").settled == 8
    assert {row["event_id"] for row in harness.raw("trigger_effects", state="done")} == {*RARE, "recent"}


def test_a_change_finds_a_task_that_changed_after_the_candidates_were_read(query, harness, monkeypatch):
    read_candidates = MongoSearch.candidates
    changed = []

    def read_and_change(search, scan, size):
        candidates = read_candidates(search, scan, size)
        if scan.name == STORE_CALLS:
            return candidates
        changed.extend(harness.raw("trigger_effects", event_id=RARE[0]))
        harness.put_raw("trigger_effects", {**changed[0], "updated_at": harness.now()})
        return candidates

    monkeypatch.setattr(MongoSearch, "candidates", read_and_change)
    assert query.change("cancel", by="ann", why="test").settled == 7
    assert len(changed) == 1
