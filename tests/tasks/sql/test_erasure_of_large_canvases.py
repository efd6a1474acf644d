"""An erasure removes the chunks of wide groups and long chains."""

from datetime import UTC, datetime, timedelta
from secrets import token_hex

import pytest
from celery import chain, group

from outbox_core.engine.model.effect import STORE_CALLS
from outbox_core.operations.tasks.data import Retention
from outbox_core.tasks.canvas import batches
from tests.tasks.sql.erasing import WHO, erase
from tests.tasks.sql.erasing_events import ERASED, EventSite

pytestmark = pytest.mark.promise("T25")


@pytest.fixture
def site(app, admin, monkeypatch):
    monkeypatch.setattr(batches, "BATCH", 2)
    return EventSite(app, admin)


def wide(site):
    return group([site.echo.si(token_hex(2_000)) for _ in range(4)], app=site.app)


def start_after_a_task(site):
    (site.echo.si().set(task_id="first") | wide(site)).delay()


def count_chunks(site):
    return site.outbox.store.database["chunks"].count_documents({})


@pytest.mark.parametrize("review", [None, Retention.step, Retention.review_wide_groups])
def test_the_calls_that_waited_in_a_batch_are_erased(site, review):
    start_after_a_task(site)
    site.work()
    assert count_chunks(site) == 1
    if review:
        effects = site.outbox.store.database["trigger_effects"]
        earlier = datetime.now(UTC) - timedelta(hours=2)
        reviewed = {"bot_id": STORE_CALLS, "review_at": {"$exists": True}}
        effects.update_one(reviewed, {"$set": {"done_at": earlier, "review_at": earlier}})
        review(Retention(site.outbox.store, site.outbox.runtime, None))
        assert effects.delete_many({"expires_at": earlier}).deleted_count == 1
    report = site.outbox.find_tasks(name="echo").change("erase", **WHO)
    assert (report.settled, report.warnings, count_chunks(site)) == (5, (), 0)


def test_an_event_whose_subscriber_became_a_wide_group_is_erased_at_once(site):
    site.subscriber(lambda task, _event: task.replace(wide(site)))
    site.publish(ERASED)
    site.work()
    assert count_chunks(site) == 1
    site.erase()
    assert count_chunks(site) == 0


def test_a_task_is_kept_while_its_calls_wait_in_a_batch(site):
    site.outbox.pause_bot(STORE_CALLS, **WHO)
    start_after_a_task(site)
    site.work()
    (reason,) = erase(site, "first", with_calls=True).failures.values()
    assert reason.startswith(STORE_CALLS)


def test_the_shared_chunks_of_a_chain_are_deleted_with_its_last_erased_task(site):
    task_ids = [f"link-{number}" for number in range(6)]
    chain([site.echo.si(ERASED + "x" * 100_000).set(task_id=task_id) for task_id in task_ids]).delay()
    site.work()
    assert count_chunks(site) > 0
    for task_id in reversed(task_ids):
        assert erase(site, task_id).settled == 1
    assert count_chunks(site) == 0
