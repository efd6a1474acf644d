"""The waiting, scheduled and retrying tasks are found without reading the suspended ones, which are also pending."""

from datetime import UTC, datetime, timedelta

import pytest

from outbox_core.operations.tasks import reading
from tests.operations.rows import DAY, OPERATOR, ids, inherited, row
from tests.stores.profiling import profiled

pytestmark = pytest.mark.long

SINCE = datetime(2000, 1, 1, tzinfo=UTC)
STATES = ["waiting", "scheduled", "retrying", "waiting,scheduled,retrying"]
FILTERS = [{}, {"name": "shop.ship"}, {"tenant": "default"}, {"queue": "celery"}, {"tags": {"a": "b"}, "since": SINCE}]


def entities(now, count):
    fields = {"waits_for": "receive:next", "not_before": now + DAY, **inherited(a="b")}
    return [row(now, f"cart-{n}", updated_at=now - timedelta(seconds=60 + n), **fields) for n in range(count)]


@pytest.fixture
def others(harness, put):
    """They are older than the entities. An id begins with its state."""
    later = harness.now() + DAY
    tasks = {
        "waiting": {},
        "waiting-for-key": {"state": "blocked", "not_before": later, "ordering_key": "#task|k", "position": 1},
        "waiting-again": {"waits_for": "", "attempts": 0, "retries": 0},
        "scheduled": {"not_before": later},
        "retrying": {"retries": 1, "not_before": later},
        "retrying-after-crash": {"attempts": 1},
        "retrying-after-both": {"attempts": 1, "retries": 1},
    }
    for task_id, fields in tasks.items():
        put(task_id, **fields, **inherited(a="b"))
    return sorted(tasks)


@pytest.mark.parametrize("sizes", [(20, 100), (1, 100)], ids=["at once", "after a read"])
def test_lists_and_counts_have_each_match_once(harness, outbox, others, monkeypatch, sizes):
    monkeypatch.setattr(reading, "_SIZES", sizes)
    monkeypatch.setattr(reading, "FIRST_READ_SIZE", sizes[0])
    for entity in entities(harness.now(), 130):
        harness.put_raw("trigger_effects", entity)
    for state in STATES:
        expected = [one for one in others if one.partition("-")[0] in state]
        for terms in FILTERS:
            query = outbox.find_tasks(state=state, **terms)
            pages = [query.page(limit=2)]
            while pages[-1].next_after:
                pages.append(query.page(limit=2, after=pages[-1].next_after))
            assert ids(task for page in pages for task in page.tasks) == expected, (state, terms)
            assert query.change("cancel", dry_run=True, **OPERATOR).settled == len(expected), (state, terms)


@pytest.mark.parametrize("harness", ["mongo"], indirect=True)
@pytest.mark.usefixtures("others")
def test_no_suspended_task_is_read(harness, outbox):
    harness.database["trigger_effects"].insert_many(entities(harness.now(), 2_000))
    for state in STATES:
        for terms in FILTERS:
            commands = []
            with profiled(harness.database, commands):
                query = outbox.find_tasks(state=state, **terms)
                assert list(query)
                query.change("cancel", dry_run=True, **OPERATOR)
            assert sum(command.get("docsExamined", 0) for command in commands) < 200, (state, terms)
