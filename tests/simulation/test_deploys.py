"""Which code gets an event while simulated workers change from one release to another."""

import pytest

from outbox_core.engine.model.repeats import RECEIPTS_OF
from outbox_core.errors import TransientError
from outbox_core.operations import handover
from tests.simulation.driving import change_pause
from tests.simulation.workers.services import OPTIONS, simulated_site

pytestmark = [pytest.mark.promise("E54"), pytest.mark.long]

BEFORE_SPLIT = {"send": {"placed", "shipped"}, "audit": {"placed", "shipped"}}
AFTER_SPLIT = {"send": {"placed"}, "ship": {"shipped"}, "audit": {"placed", "shipped"}}


@pytest.fixture
def site():
    with simulated_site() as site:
        yield site


def publish_spaced(site, types):
    """Return the type of each event by its id, in order."""
    published = {}
    for event_type in types:
        published[site.publish(event_type)] = event_type
        site.run_for(0.3)
    return published


@pytest.mark.parametrize("option", OPTIONS)
def test_each_type_runs_on_the_worker_whose_code_declares_it(site, option):
    name = f"send_{option}"
    workers = {"placed": site.start({name: {"placed"}}), "paid": site.start({name: {"paid"}})}
    published = publish_spaced(site, ["placed", "paid", "paid", "placed"] * 3)
    site.run_for(30 if option == "ordered" else 6)
    assert {run.event_id: run.worker for run in site.runs} == {one: workers[kind] for one, kind in published.items()}
    assert len(site.runs) == len(published)
    if option == "ordered":
        assert [run.event_id for run in site.runs] == list(published)


@pytest.mark.parametrize("option", ["plain", "limited", "pickled"])
def test_a_backlog_of_a_new_type_waits_for_the_new_worker_and_delays_no_other_type(site, option):
    name = f"send_{option}"
    site.start({name: {"placed"}})
    new = site.start({name: {"placed", "paid"}})
    backlog = [site.publish("paid", seconds=1) for _ in range(24)]
    site.run_for(2)
    other = site.publish("placed", tenant="bolt")
    site.run_for(3)
    assert site.tasks_of(other) == [name]
    site.run_for(25)
    assert [run.worker for event_id in backlog for run in site.runs_of(event_id)] == [new] * 24


def test_work_that_was_left_to_a_worker_still_runs_after_that_has_stopped(site):
    site.start({"send": {"placed"}})
    new = site.start({"send": {"placed", "paid"}})
    backlog = [site.publish("paid", seconds=1) for _ in range(12)]
    site.run_for(2)
    site.stop(new)
    site.run_for(40)
    assert sorted(run.event_id for run in site.runs) == sorted(backlog)


def test_a_dropped_type_does_not_run_once_its_last_worker_has_stopped(site):
    old = site.start({"send": {"placed", "paid"}})
    site.start({"send": {"placed"}})
    site.run_for(2)
    site.stop(old)
    site.run_for(1.5)
    publish_spaced(site, ["paid"] * 3)
    site.run_for(30)
    assert site.runs == []
    assert [one.matches[0].types for one in site.outbox.subscriptions("*") if not one.other_matches] == [("placed",)]


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("is_drained", [False, True])
def test_the_waiting_events_of_a_moved_type_run_only_in_its_new_task(site, is_drained, is_killed):
    if is_drained:
        site.start({"invoice": {"paid"}}, "billing", "billing")
    old = site.start(BEFORE_SPLIT)
    old.kill() if is_killed else site.stop(old)
    placed, shipped = site.publish("placed"), site.publish("shipped")
    site.run_for(8)
    site.start(AFTER_SPLIT)
    site.run_for(90 if is_killed else 3)
    assert (site.tasks_of(placed), site.tasks_of(shipped)) == (["audit", "send"], ["audit", "ship"])
    assert {row["state"] for row in site.simulation.rows()} == {"done"}
    assert site.outbox.audit("acme").proven


def test_the_moved_events_that_still_wait_return_with_a_rollback(site):
    site.start({"invoice": {"paid"}}, "billing", "billing")
    site.stop(site.start({"send": {"placed", "shipped"}}))
    backlog = [site.publish("shipped", seconds=1) for _ in range(16)]
    site.run_for(8)
    site.stop(site.start({"send": {"placed"}, "ship": {"shipped"}}))
    site.start({"send": {"placed", "shipped"}})
    site.run_for(20)
    assert sorted(run.event_id for run in site.runs) == sorted(backlog)
    assert {run.task for run in site.runs} == {"send", "ship"}


@pytest.mark.parametrize(
    "releases",
    [
        ({"send_ordered": {"shipped"}}, {"ship_ordered": {"shipped"}}),
        ({"send_ordered": {"placed", "shipped"}}, {"send_ordered": {"placed"}, "ship_ordered": {"shipped"}}),
    ],
    ids=["rename", "split"],
)
def test_a_backlog_runs_once_and_in_order_through_a_deploy_a_rollback_and_the_next_deploy(site, releases):
    published = []
    for release in (*releases, *releases):
        worker = site.start(release)
        published += [site.publish("shipped", seconds=1) for _ in range(6)]
        site.run_for(3)
        site.stop(worker)
    site.start(releases[1])
    site.run_for(40)
    assert [run.event_id for run in site.runs] == published


def test_an_interrupted_handover_keeps_the_order_in_a_rollback(site, monkeypatch):
    earlier, later = {"other": set(), "send_ordered": {"shipped"}}, {"other": set(), "ship_ordered": {"shipped"}}
    give_events = handover.give_events

    def give_and_fail(*args):
        give_events(*args)
        raise TransientError("the response was lost")

    first = site.start(earlier)
    second = site.start(later)
    first.shut_down()
    published = [site.publish("shipped", seconds=5) for _ in range(6)]
    site.run_for(4)
    published += [site.publish("shipped", seconds=1) for _ in range(3)]
    site.start(earlier)
    with monkeypatch.context() as patch:
        patch.setattr(handover, "give_events", give_and_fail)
        second.shut_down()
        site.run_for(20)
    site.run_for(90)
    assert [run.event_id for run in site.runs] == published


def kill_during_first_run(site, worker):
    while not site.runs:
        site.run_for(0.1)
    worker.kill()


def test_the_calls_of_a_killed_worker_are_handed_over_when_their_leases_expire(site):
    old = site.start({"send_ordered": {"placed"}})
    published = [site.publish("placed", seconds=2) for _ in range(3)]
    kill_during_first_run(site, old)
    site.start({"mail_ordered": {"placed"}})
    site.run_for(150)
    assert [run.event_id for run in site.runs if run.task == "mail_ordered"] == published
    calls = {(row["bot_id"], row["origin"]["event_id"]): row for row in site.simulation.rows() if row.get("origin")}
    assert calls["mail_ordered", published[0]]["trace"][RECEIPTS_OF] == calls["send_ordered", published[0]]["_id"]


def test_a_killed_call_stays_with_its_task_if_several_take_over_its_event(site):
    old = site.start({"send": {"placed"}})
    event_id = site.publish("placed", seconds=2)
    kill_during_first_run(site, old)
    site.start({"send": set(), "mail": {"placed"}, "text": {"placed"}})
    site.run_for(150)
    assert site.tasks_of(event_id) == ["send", "send"]


@pytest.mark.parametrize(
    ("is_killed", "paused", "keeps_tasks"),
    [(True, None, True), (True, "send", False), (True, "text", True), (False, "send", True), (False, "text", False)],
)
def test_an_event_of_several_tasks_moves_only_if_none_has_started_it(site, is_killed, paused, keeps_tasks):
    site.start({"invoice": {"paid"}}, "billing", "billing")
    old = site.start({"other": set(), "send": {"placed"}, "text": {"placed"}})
    change_pause(site, site.outbox.pause_bot, paused)
    started = site.publish("placed", seconds=3)
    site.run_for(2 if is_killed else 6)
    old.kill() if is_killed else site.stop(old)
    interrupted = site.tasks_of(started) if is_killed else []
    change_pause(site, site.outbox.resume_bot, paused)
    waiting = site.publish("placed")
    site.run_for(20)
    merged = {"other": set(), "mail": {"placed"}}
    if not keeps_tasks:
        worker = site.start(merged)
        site.run_for(100)
        site.stop(worker)
    site.start({**merged, "send": set(), "text": set()})
    site.run_for(170)
    assert site.tasks_of(started) == sorted([*interrupted, "send", "text"])
    assert site.tasks_of(waiting) == ["mail"]


def test_the_events_of_a_deleted_task_without_a_successor_wait_for_its_return(site, caplog):
    newer = {"send": {"placed"}, "index": {"placed"}}
    worker = site.start(newer)
    publish_spaced(site, ["placed"] * 4)
    site.stop(worker)
    worker = site.start({"send": {"placed", "paid"}})
    (event_id,) = publish_spaced(site, ["placed"])
    site.run_for(2)
    assert "`outbox subscriptions remove index`" in caplog.text
    site.stop(worker)
    site.start(newer)
    site.run_for(3)
    assert site.tasks_of(event_id) == ["index", "send"]


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_renamed_task_gets_the_waiting_events_but_a_later_subscriber_does_not(site, is_drained):
    if is_drained:
        site.start({"invoice": {"paid"}}, "billing", "billing")
    site.stop(site.start({"send": {"placed"}}))
    event_id = site.publish("placed")
    site.run_for(8)
    site.start({"mail": {"placed"}})
    site.run_for(12)
    assert [one.sub_id for one in site.outbox.subscriptions("*") if one.sub_id != "invoice"] == ["mail"]
    site.start({"mail": {"placed"}, "index": {"placed"}})
    site.run_for(3)
    assert site.tasks_of(event_id) == ["mail"]


def test_a_new_subscriber_gets_the_undrained_events_that_no_older_one_matches(site):
    first = site.publish("placed")
    site.stop(site.start({"send": {"placed"}}))
    placed, paid = site.publish("placed"), site.publish("paid")
    site.start({"send": {"placed"}, "index": {"placed", "paid"}})
    site.run_for(3)
    assert list(map(site.tasks_of, (first, placed, paid))) == [["send"], ["send"], ["index"]]
    verdicts = {one.sub_id: one.verdict.name for one in site.outbox.explain("acme", event=placed).rules}
    assert (verdicts["send"], verdicts["index"]) == ("MATCHED", "HORIZON")
    assert site.outbox.audit("acme").proven


def test_another_service_claims_neither_a_match_nor_its_call(site):
    site.start({"shop_ordered": {"placed"}})
    site.start({"billing_plain": {"placed"}}, "billing", "billing")
    published = publish_spaced(site, ["placed"] * 10)
    site.run_for(2)
    assert len(site.runs) == 2 * len(published)
    claimed = [row for row in site.simulation.server.versions if row["state"] == "claimed"]
    assert {(row["bot_id"], row["claimed_by"], row.get("queue")) for row in claimed} == {
        ("shop_ordered", "shop-0", "celery"),
        ("billing_plain", "billing-1", "billing"),
    }


@pytest.mark.parametrize("name", ["billing", "shop"])
def test_a_service_with_the_same_queue_does_not_delay_events_after_a_restart(site, name):
    site.start({"invoice": {"placed"}}, name)
    site.stop(site.start({"send": {"placed"}}))
    published = publish_spaced(site, ["placed"] * 5)
    site.run_for(70)
    site.start({"send": {"placed"}})
    published |= publish_spaced(site, ["placed"] * 5)
    site.run_for(3)
    assert list(map(site.tasks_of, published)) == [["invoice", "send"]] * 10


def test_ordered_matches_wait_only_once_in_a_busy_queue(site):
    worker = site.start({"crawl": set(), "sync_ordered": {"placed"}})
    for number in range(20):
        worker.release.app.tasks["crawl"].apply_async([{"event_id": number, "data": {"seconds": 1}}], tenant="acme")
    published = [site.publish("placed", subject=number) for number in range(60)]
    site.run_for(7)
    calls = [row for row in site.simulation.rows() if (row["kind"], row["bot_id"]) == ("task", "sync_ordered")]
    assert len(calls) == len(published)
    assert {run.task for run in site.runs} == {"crawl"}
