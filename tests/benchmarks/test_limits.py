"""The documents that the benchmarks of limits store directly are those that the outbox would store."""

from __future__ import annotations

import pytest

from benchmarks.bench import Bench
from benchmarks.keys_pool import Keys, deployment
from outbox_core.subscriptions.bots import registry

pytestmark = pytest.mark.soak


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(registry, "_handlers", dict(registry._handlers))
    with deployment(Bench(quick=True, rounds=1, cache=tmp_path, scratch=tmp_path)) as started:
        yield started


def test_the_copied_calls_of_full_keys_wait_while_that_of_another_key_runs(site):
    full = site.full_key()
    site.fill(full, ["filled"])
    site.park(full, ["parked"])
    site.store("hourly", [Keys("filled"), Keys("parked")])
    other = site.store("hourly", [Keys("other")])
    with site.workers(1):
        site.start_times(other, timeout_s=60)
    waiting = site.calls.find({"state": "pending"})
    assert sorted(call["limits"][0]["key"] for call in waiting) == ["filled", "parked", "parked"]


def test_a_copied_permit_keeps_its_key_full(site):
    site.fill(site.full_key("single"), ["filled"])
    site.store("single", [Keys("filled")])
    other = site.store("single", [Keys("other")])
    with site.workers(1):
        site.start_times(other, timeout_s=60)
    assert [call["limits"][0]["key"] for call in site.calls.find({"line": {"$exists": True}})] == ["filled"]
