"""Listing, finding, cancelling and expediting effects, and the activity record, on both stores."""

from datetime import timedelta

import pytest

from outbox_core import InvalidInputError, Outbox
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.states import State
from outbox_core.operations import listing as timeline
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.telemetry.stored_meters import StoredMeters
from outbox_core.wiring import ProcessResources
from tests.harness.examples import claim
from tests.stores.profiling import profiled

OPERATOR = {"by": "me", "why": "test"}


@pytest.fixture
def outbox(harness):
    outbox = Outbox.from_settings()
    outbox._resources.swap(ProcessResources(harness.store, harness.runtime(), None, None))
    return outbox


def rows_with_ties(now, state, count):
    for number in range(count):
        tenant, at = f"t{number % 3}", now + timedelta(milliseconds=number % 4)
        times = dict.fromkeys(("not_before", "updated_at", "done_at"), at)
        names = {"bot_id": f"b{number % 7}", "sub_id": "#task" if number % 5 else "s"}
        yield {"_id": f"{tenant}|e{number}|s", "tenant_id": tenant, "state": state.value, **times, **names}


@pytest.mark.long_variants
@pytest.mark.parametrize("state", State)
def test_pages_across_tenants_have_every_effect_once_and_in_order(harness, outbox, state, monkeypatch):
    rows = list(rows_with_ties(harness.now(), state, 60))
    for row in rows:
        harness.put_raw("trigger_effects", row)
    monkeypatch.setattr(timeline, "MAX_SCANNED_PER_CALL", 9)
    since, until = rows[1]["done_at"], rows[2]["done_at"]
    for filters, matches in [
        ({}, lambda _: True),
        ({"bot": "b3"}, lambda row: row["bot_id"] == "b3"),
        ({"tenant": "t1"}, lambda row: row["tenant_id"] == "t1"),
        ({"since": since, "until": until}, lambda row: since <= row["done_at"] <= until),
    ]:
        pages = [outbox.effects(state, limit=4, **filters)]
        while pages[-1].next_after:
            pages.append(outbox.effects(state, limit=4, after=pages[-1].next_after, **filters))
        found = [row for page in pages for row in page.rows]
        assert sorted(row["_id"] for row in found) == sorted(row["_id"] for row in rows if matches(row))
        assert found == sorted(found, key=lambda row: row["done_at"], reverse=state in {"done", "failed"})


@pytest.mark.parametrize("state", State)
def test_a_page_reads_few_keys(mongo_harness, state):
    mongo_harness.database["trigger_effects"].insert_many(rows_with_ties(mongo_harness.now(), state, 3_000))
    found = []
    with profiled(mongo_harness.database, found):
        assert len(timeline.StateRange(mongo_harness.store, state, None, None).page(None, None, "", 10).rows) == 10
    assert sum(one.get("keysExamined", 0) for one in found) < 100


def test_an_id_finds_effects_of_events_and_tasks_in_any_tenant(outbox):
    outbox.subscribe("a", "s", "bot")
    outbox.append("a", type="order", event_id="7")
    outbox.drain_tenant("a")
    outbox.enqueue(NewTask(tenant_id="b", task_id="7", bot_id="task", message="{}"))
    found = [[row["_id"] for row in outbox.find_effects(*args)] for args in [(7,), ("7", "b"), ("a|7|s",), ("8",)]]
    assert found == [["a|7|s", "b|#task|7"], ["b|#task|7"], ["a|7|s"], []]
    assert list(outbox.tenants(having="subscriptions")) == ["a"]


@pytest.mark.promise("O12")
def test_only_a_waiting_effect_is_cancelled_or_made_due(harness, outbox):
    for name in ("now", "never"):
        outbox.enqueue(NewTask(tenant_id="acme", task_id=name, bot_id="task", message="{}", due=timedelta(days=1)))
    now, never = "acme|#task|now", "acme|#task|never"
    with pytest.raises(InvalidInputError, match="why"):
        outbox.cancel(never, by="me", why="")
    assert [outbox.run_now(now, **OPERATOR) for _ in range(2)] == [True, False]
    assert [outbox.cancel(never, **OPERATOR) for _ in range(2)] == [True, False]
    claimed = {effect.bot_id: effect for effect in claim(harness.acme, 9, timedelta(minutes=1)).effects}
    assert (sorted(claimed), claimed["task"].effect_id) == (["outbox.store_revoked", "task"], now)
    before = harness.row(now)
    assert not outbox.cancel(now, **OPERATOR)
    assert not any(outbox.run_now(effect_id, **OPERATOR) for effect_id in (now, never))
    assert (harness.row(now), harness.row(never)["outcome"]) == (before, "cancelled")
    audited = [(row["code"], row["subject"], row["by"]) for row in harness.raw("run_audit")]
    assert audited == [("effect:cancelled", never, "me"), ("effect:made-due", now, "me")]


def test_activity_counts_runs_and_keeps_the_last_failures(harness, outbox):
    meters = StoredMeters(lambda: harness.store.part(MongoMetricsStore), harness.clock, every_s=None)
    object.__setattr__(outbox.runtime, "meters", meters)
    object.__setattr__(outbox.runtime, "bots", harness.runtime({"bot": lambda run: 1 / (run.event.seq < 4)}).bots)
    outbox.subscribe("acme", "s", "bot")
    outbox.append_many("acme", [{"type": "order"}] * 15)
    outbox.drain_tenant("acme")
    outbox.run_slice("acme")
    meters.flush()
    (minute,) = outbox.activity()
    assert (minute.done, minute.failed, len(minute.failures)) == (3, 12, 10)
    assert minute.failures[0][1:] == ("bot", "ZeroDivisionError: division by zero")
