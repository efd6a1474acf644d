"""The descriptions of limits with many keys, and the preparation of a rollback, on either store."""

from datetime import timedelta

import pytest

from outbox_core import Limit
from outbox_core.engine.limits.quotas import Quota
from outbox_core.engine.limits.store.limiters_codec import OPERATED
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.workers import WorkerReport, limit_fields
from outbox_core.operations.limits import describing, stale
from outbox_core.operations.limits.changing import LimitChanges
from outbox_core.operations.limits.store import changes as limit_admin
from outbox_core.operations.limits.store.changes import MongoLimitAdmin
from outbox_core.operations.limits.targets import Part
from tests.engine.limits.keyed import Keyed, by_key

pytestmark = [pytest.mark.promise("F06", "F07"), pytest.mark.usefixtures("own_limits")]

WHO = {"by": "ann", "why": "a test"}


class Operated(Keyed):
    def describe(self, name, after="", tenant=None, key=None):
        return describing.describe_one(self.store, self.runtime, name, Part.given(tenant, key, None), after)

    def changes(self, tenant=None, key=None):
        request = operator_request("ann", "a test", self.runtime.entropy.token())
        return LimitChanges(self.store, self.runtime, Part.given(tenant, key, None), request)

    def busiest(self, name):
        return [(use.setting.key, use.running, use.waiting) for use in self.describe(name).busiest]

    def queues(self):
        return [row["queue"] for row in self.harness.raw("trigger_effects")]

    def report(self, **fields):
        usual = {"name": "w1", "queues": (), "default_queue": "celery", "tasks": (), "pool": "solo", "running": 0}
        self.store.workers.record(WorkerReport(worker_id="w1", concurrency=1, **usual, **fields))


@pytest.fixture
def hosts(harness):
    return Operated(harness, crawl=by_key(Limit("hosts", rate_limit="1/h", per_key=True)))


@pytest.fixture
def plans(harness):
    return Operated(harness, report=Limit("plan", rate_limit="1/h", per_tenant=True))


def test_a_worker_reports_all_limits_of_a_task_and_the_first_where_release_0_6_0_reads_it(hosts):
    quotas = {"ask": (Quota("#limit:a", concurrency=1), Quota("#limit:b", rate_limit="1/s", per_key=True))}
    hosts.report(**limit_fields(quotas))
    (worker,) = hosts.store.workers.all()
    assert (worker.quotas, worker.limits) == (quotas, {"ask": quotas["ask"][0]})
    assert (hosts.describe("b").per_key, [task.name for task in hosts.describe("b").tasks]) == (True, ["ask"])


def test_the_busiest_keys_count_running_waiting_and_parked_calls(hosts):
    hosts.put("crawl", 5, hosts="big")
    hosts.claim("crawl")
    hosts.claim("crawl")
    hosts.put("crawl", 2, hosts="small")
    assert len(hosts.parked()) == 4
    limit = hosts.describe("hosts")
    assert (limit.running, limit.waiting, limit.busiest_is_sample) == (1, 6, False)
    assert hosts.busiest("hosts") == [("big", 1, 4), ("small", 0, 2)]
    assert [bool(use.setting.next_start_at) for use in limit.busiest] == [True, False]
    assert (hosts.describe("hosts", key="big").running, hosts.describe("hosts", key="big").waiting) == (1, 4)


def test_the_starts_of_keys_count_for_the_whole_limit(hosts):
    for host in "ab":
        hosts.put("crawl", hosts=host)
        hosts.run("crawl")
    assert (hosts.describe("hosts").started, hosts.describe("hosts", key="a").started) == (2, 1)


def test_a_sample_finds_a_busy_key_in_the_middle_of_a_backlog_and_counts_its_calls(hosts, harness, monkeypatch):
    monkeypatch.setattr(limit_admin, "_SAMPLED_FIRST", 5)
    monkeypatch.setattr(limit_admin, "_SAMPLED_PER_STRETCH", 3)
    for number in range(20):
        hosts.put("crawl", hosts=f"host{number}")
        if number == 12:
            hosts.put("crawl", 30, hosts="big")
        harness.advance(timedelta(seconds=1))
    assert hosts.describe("hosts").busiest_is_sample
    assert hosts.busiest("hosts")[0] == ("big", 0, 30)
    assert len(hosts.busiest("hosts")) == describing.BUSIEST


def test_pages_have_each_override_once_including_those_of_release_0_6_0(plans, monkeypatch):
    monkeypatch.setattr(describing, "PAGE", 3)
    tenants = [f"t{number}" for number in range(8)]
    for tenant in tenants:
        plans.changes(tenant).override("plan", {"rate_limit": "1/s"})
    for tenant in ("held", "t7"):
        plans.changes(tenant).hold("plan", timedelta(hours=1))
    earlier = [f"{OPERATED}{tenant}|#limit:plan" for tenant in ("t1", "t4", "held")]
    plans.store.database["limiters"].update_many({"_id": {"$in": earlier}}, {"$unset": {"limit": "", "idle_at": ""}})
    pages = [plans.describe("plan")]
    while pages[-1].next_after:
        pages.append(plans.describe("plan", pages[-1].next_after))
    listed = [[one.tenant_id for one in page.tenants] for page in pages]
    assert listed == [[*tenants[:3], "held"], tenants[3:6], tenants[6:]]
    assert pages[0].state == "2 tenants held, overridden"
    assert plans.changes("t1").override("plan", {"concurrency": 2})
    assert plans.describe("plan", tenant="t1").setting.text == "concurrency=2 and rate_limit=1/s per tenant"
    assert plans.changes("t4").reset("plan")
    assert plans.changes().release("plan")
    assert plans.describe("plan").state == "overridden"
    assert plans.describe("plan", tenant="t4").setting.override is None


def test_a_change_for_one_tenant_reads_no_other_override(plans, monkeypatch):
    for name in ("controlled", "overrides_below"):
        monkeypatch.setattr(plans.store.part(MongoLimitAdmin), name, None)
    monkeypatch.setattr(plans.store.limiters, "controls", None)
    assert plans.changes("acme").override("plan", {"rate_limit": "1/s"})


def test_a_worker_checks_one_page_of_overrides_at_a_time_and_stays_at_a_stale_one(plans, monkeypatch):
    monkeypatch.setattr(stale, "_FIRST_PAGE", 3)
    monkeypatch.setattr(stale, "_LATER_PAGE", 1)
    for tenant in "abcd":
        plans.changes(tenant).override("plan", {"concurrency": 1})
    plans.changes("e").override("plan", {"rate_limit": "1/s"})
    changed = [Quota("#limit:plan", rate_limit="2/h", per_tenant=True)]
    pages = stale.StalePages()
    found = [[one.detail for one in pages.check(plans.store.part(MongoLimitAdmin), changed)] for _ in range(4)]
    assert list(map(len, found)) == [0, 0, 1, 1]
    assert "its override for tenant e is rate_limit=1/s" in found[-1][0]
    plans.changes("e").reset("plan")
    assert not list(pages.check(plans.store.part(MongoLimitAdmin), changed))
    assert not list(pages.check(None, changed))  # The pass is over, so nothing is read.
