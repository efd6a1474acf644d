"""What the reader of `follow_events` delivers, on both stores and without threads."""

from datetime import timedelta

import pytest

from outbox_core import Match
from outbox_core.events.append import append_events, new_event
from outbox_core.events.following import follower as follower_module
from outbox_core.events.following.follower import Follower, Interest
from outbox_core.events.following.reader import Audience, Reader
from outbox_core.events.following.unrelayed import UnrelayedCheck
from outbox_core.events.numbering import number_events
from outbox_core.events.store.feed import MongoEventFeed
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.local.memory.clock import MemoryClock
from outbox_core.operations.erasing.store.mongo import MongoTenantData
from outbox_core.operations.retention.store.pruning import MongoRetention
from tests.events.staging import relay_all, stage

pytestmark = pytest.mark.promise("E69")

GAP = "(gap)"


class Process:
    def __init__(self, harness, tenant=None, **match):
        self.seen = []
        self.clock = MemoryClock(frozen=True)
        interest = Interest(Match(**match), self._note, tenant, lambda: self.seen.append(GAP))
        self.follower = Follower(interest, lambda _: None)
        self.audience = Audience([self.follower])
        self.reader = Reader(lambda: harness.store, self.clock)
        self.reader.extend(Audience(()), tenant)

    def _note(self, event):
        self.seen.append(event["event_id"])

    def poll(self, after_s=0):
        self.clock.advance(timedelta(seconds=after_s))
        self.reader.poll(self.audience)
        while self.reader.read(self.audience):
            pass
        self.follower.deliver()
        seen, self.seen = self.seen, []
        return seen


def append(harness, *names, tenant="acme", **fields):
    events = [new_event(None, event_id=name, **{"type": "order", **fields}) for name in names]
    append_events(harness.store.tenant(tenant), harness.runtime(), events)


def numbered(harness, name):
    return number_events(
        "acme", [new_event(None, type="order", event_id=name)], harness.acme.part(MongoEventLog).allocate(1)
    )


def erase_tenant(harness):
    with harness.acme.transactions.begin() as transaction:
        harness.acme.part(MongoTenantData).delete_counters(transaction)
        transaction.commit()


def test_only_later_matching_events_arrive_once_and_in_order(harness):
    append(harness, "earlier")
    process = Process(harness, types=["order"])
    names = [f"e{number}" for number in range(250)]
    append(harness, "other", type="invoice")
    append(harness, *names)
    assert process.poll() == names
    append(harness, "of-a-new-tenant", tenant="new", run_id="run")
    assert process.poll() == ["of-a-new-tenant"]
    assert process.poll(10) == []


@pytest.mark.promise("L21")
def test_the_reads_for_one_tenant_return_nothing_of_another(harness):
    process = Process(harness, "acme")
    for tenant in ("acme", "victim"):
        append(harness, tenant, tenant=tenant)
        stage(harness, "staged", tenant=tenant)
    feed = harness.store.part(MongoEventFeed)
    assert process.poll() == ["acme"]
    assert list(feed.counters(["acme"])) == list(feed.staged(["acme"], 9).values()) == ["acme"]
    assert list(feed.horizons({"acme": 1})) == list(feed.entries({"acme": range(9)}, None)) == ["acme"]


def test_events_wait_behind_an_open_transaction_and_the_follower_is_told(harness):
    process = Process(harness)
    slow = numbered(harness, "slow")
    assert process.poll() + process.poll(1) == []
    append(harness, "behind")
    append(harness, "bystander", tenant="other")
    assert process.poll() == ["bystander"]
    assert process.poll(1) == [GAP]
    harness.acme.part(MongoEventLog).insert(slow)
    assert process.poll() == ["slow", "behind"]


def test_a_page_delivers_nothing_from_behind_an_open_transaction(harness):
    process = Process(harness)
    append(harness, "first")
    slow = numbered(harness, "slow")
    append(harness, "behind")
    assert process.poll() == ["first"]
    harness.acme.part(MongoEventLog).insert(slow)
    assert process.poll() == ["slow", "behind"]


def test_an_event_that_was_numbered_before_the_block_and_commits_in_it_arrives(harness):
    slow = numbered(harness, "slow")
    append(harness, "earlier")
    process = Process(harness)
    harness.acme.part(MongoEventLog).insert(slow)
    assert process.poll() == ["slow"]


def test_the_number_of_an_aborted_transaction_is_passed_without_a_gap(harness):
    process = Process(harness)
    with harness.acme.transactions.begin() as transaction:
        harness.acme.part(MongoEventLog).insert(numbered(harness, "undone"), transaction)
        assert process.poll() == []
    harness.acme.part(MongoEventLog).fill([1])
    append(harness, "kept")
    assert process.poll() == ["kept"]


def test_abandoned_numbers_expire_together_without_a_worker(harness):
    process = Process(harness)
    for name in ("a", "b"):
        harness.acme.part(MongoEventLog).allocate(500)
        append(harness, name)
    assert process.poll() == []
    assert process.poll(121) == [GAP, "a", GAP, "b"]


def test_pruned_events_are_a_gap(harness):
    process = Process(harness)
    append(harness, "a", "b", "kept")
    harness.acme.part(MongoDrainProgress).load()
    harness.change("trigger_cursors", "acme", seq=2)
    harness.store.part(MongoRetention).prune_events("acme", timedelta(minutes=-1), 10)
    assert process.poll() + process.poll(1) == [GAP, "kept"]


@pytest.mark.parametrize("change", [{"erased": True}, {"data": 7}])
def test_an_erased_or_damaged_event_is_a_gap(harness, change):
    process = Process(harness)
    append(harness, "a", "b", "c")
    harness.change("board_events", "acme|b", **change)
    assert process.poll() == ["a", GAP, "c"]


@pytest.mark.parametrize("replacements", range(4))
def test_a_log_that_begins_again_is_a_gap_whatever_its_new_length(harness, replacements):
    process = Process(harness)
    append(harness, "a", "b")
    assert process.poll() == ["a", "b"]
    erase_tenant(harness)
    harness.advance(timedelta(seconds=1))
    append(harness, *(f"new{number}" for number in range(replacements)))
    assert process.poll(5) == [GAP]
    append(harness, "next")
    assert process.poll() == ["next"]


def test_a_server_clock_that_has_stepped_back_only_delays_an_event(harness):
    process = Process(harness)
    append(harness, "a")
    harness.change("event_sequences", "acme", numbered_at=harness.now() - timedelta(hours=1))
    assert process.poll() + process.poll(5) == ["a"]


def test_a_follower_is_told_while_its_staged_events_wait_for_a_worker(harness):
    process = Process(harness, "acme")
    check = UnrelayedCheck(harness.store.part(MongoEventFeed).staged, lambda: process.audience)
    stage(harness, "a")
    stage(harness, "other", tenant="other")
    check.run()
    assert process.poll() == []
    check.run()
    assert process.poll() == [GAP]
    relay_all(harness)
    check.run()
    assert process.poll() == ["a"]


@pytest.mark.parametrize(("limit", "value"), [("MAX_WAITING_EVENTS", 2), ("MAX_WAITING_BYTES", 20_000)])
def test_a_full_queue_is_replaced_by_a_gap(twin, monkeypatch, limit, value):
    monkeypatch.setattr(follower_module, limit, value)
    process = Process(twin)
    append(twin, "a", "b", "c", data={"text": "x" * 10_000})
    assert process.poll() == [GAP, "c"]


def test_the_cost_of_a_poll_does_not_grow_with_idle_tenants_or_earlier_events(mongo_harness):
    harness = mongo_harness
    database = harness.database
    counter = {"last_seq": 1, "numbered_at": harness.now() - timedelta(hours=1)}
    database["event_sequences"].insert_many({"_id": f"t{n}", "tenant_id": f"t{n}", **counter} for n in range(10_000))
    for tenant in ("a", "b"):
        append(harness, *map(str, range(500)), tenant=tenant)
    process = Process(harness)
    for tenant in ("a", "b"):
        append(harness, "new", tenant=tenant)
    database.command("profile", 2)
    try:
        assert process.poll() + process.poll(5) == ["new", "new"]
    finally:
        database.command("profile", 0)
    profile = database.client[database.name]["system.profile"]
    reads = list(profile.find({"ns": {"$regex": "event_sequences|board_events"}}))
    profile.drop()
    assert len(reads) == 3
    assert max(one["keysExamined"] + one["docsExamined"] for one in reads) < 20
