"""What pauses cost on MongoDB: keys and commands, exactly; and a rule that is made while its bot is being paused."""

from __future__ import annotations

import threading
from datetime import timedelta
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.run.slice import run_slice
from outbox_core.engine.store.base import EffectCollections
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.subscriptions import Subscription
from outbox_core.observers.consumers import Start
from outbox_core.operations.upkeep.ticks import dispatch_drains, dispatch_slices, repair_undrained
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.subscriptions.pausing import pause_work, resume_work, sweep_lifted
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME
from tests.harness.examples import claim, materialize, new_effect, said, subscription
from tests.harness.faults import Death
from tests.harness.surroundings import as_observed
from tests.simulation.play import append
from tests.stores.profiling import examined, profiled

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.store.store import Tenant
    from tests.harness.on_mongo import MongoHarness

pytestmark = pytest.mark.promise("O09")

TENANTS, RULES, EACH = 20, 5, 60
TENANT = Scope(PauseKind.TENANT, ACME)
BOT = Scope(PauseKind.BOT, "", "bot")


@pytest.fixture
def crowded(mongo_harness: MongoHarness) -> MongoHarness:
    """Tenants with paused rows of several rules each, and one with none."""
    now = mongo_harness.now()
    rows = [
        {
            "_id": f"t{tenant:02d}|e{number}|s{number % RULES}",
            "tenant_id": f"t{tenant:02d}",
            "state": "paused",
            "sub_id": f"s{number % RULES}",
            "not_before": now - timedelta(seconds=number),
            "attempts": 0,
        }
        for tenant in range(TENANTS)
        for number in range(RULES * EACH)
    ]
    mongo_harness.database["trigger_effects"].insert_many(rows, ordered=False)
    materialize(mongo_harness.acme, 3, now=now)
    return mongo_harness


def cost(read: Sequence[dict[str, Any]]) -> tuple[int, int]:
    return sum(one["keysExamined"] for one in read), sum(one["docsExamined"] for one in read)


def test_tenants_with_paused_effects_are_found_with_one_index_key_each(crowded: MongoHarness) -> None:
    pauses = crowded.store.part(MongoPauses)
    assert len(pauses.holding("", 100)) == TENANTS
    found: list[dict[str, Any]] = []
    with profiled(crowded.database, found):
        pauses.holding("", 100)
    # What is sorted is a tenant each.
    (read,) = [one for one in found if one.get("planSummary")]
    assert read["planSummary"].startswith("DISTINCT_SCAN")
    keys, documents = cost([read])
    assert keys <= 2 * TENANTS + 2
    assert documents == 0


def test_resumable_subscriptions_are_found_without_reading_any_effects(crowded: MongoHarness) -> None:
    """A bot is paused everywhere still, and another is not any more: of that one alone the rows are looked at."""
    pauses, tenants = crowded.store.part(MongoPauses), crowded.store.part(MongoPauses).holding("", 100)
    rules = [
        {"_id": f"{tenant}|s{number}", "tenant_id": tenant, "sub_id": f"s{number}", "bot_id": f"b{number}"}
        for tenant in tenants
        for number in range(RULES)
    ]
    held = [{**rule, "everywhere_paused_at": crowded.now()} for rule in rules if rule["sub_id"] != "s3"]
    crowded.database["trigger_subscriptions"].insert_many(held)
    scopes = [Scope(PauseKind.BOT, "", "b2"), Scope(PauseKind.BOT, "", "b3")]
    assert pauses.free(tenants, scopes) == []
    keys, documents = cost(examined(crowded, lambda: pauses.free(tenants, scopes)))
    assert keys <= 2 * TENANTS + 10
    assert documents <= 2 * TENANTS
    # That of a rule that is gone, in every tenant.
    assert pauses.free(tenants) == [(tenant, "s3") for tenant in tenants]
    crowded.database["trigger_subscriptions"].insert_many([rule for rule in rules if rule["_id"] == "t07|s3"])
    assert pauses.free(tenants, scopes) == [("t07", "s3")]
    keys, _documents = cost(examined(crowded, lambda: pauses.free(tenants, scopes)))
    assert keys <= 2 * TENANTS + EACH + 20


def test_resuming_reads_only_the_index_keys_of_its_subscription(crowded: MongoHarness) -> None:
    effects = crowded.store.tenant("t07").effects
    read = examined(crowded, lambda: effects.resume("s3", 50))
    keys, documents = cost(read)
    # Those that are found; they are written by their ids, between which the walk seeks.
    assert keys <= 3 * 51
    assert documents <= 2 * 50


def test_a_claim_reads_none_of_the_effects_that_wait(crowded: MongoHarness) -> None:
    store = crowded.store.tenant("t07")
    materialize(store, 3, now=crowded.now(), first=9_000)
    keys, documents = cost(examined(crowded, lambda: claim(store, 10, timedelta(minutes=1))))
    assert keys <= 20
    assert documents <= 20


def test_pausing_and_resuming_a_bot_reads_its_own_subscriptions(mongo_harness: MongoHarness) -> None:
    rules = [{"_id": f"acme|s{n}", "tenant_id": ACME, "sub_id": f"s{n}", "bot_id": f"b{n % 50}"} for n in range(500)]
    mongo_harness.database["trigger_subscriptions"].insert_many(rules)
    scope = Scope(PauseKind.BOT, ACME, "b7")
    for call in (mongo_harness.store.part(MongoPauses).pause, mongo_harness.store.part(MongoPauses).resume):
        _keys, documents = cost(examined(mongo_harness, lambda call=call: call(scope, said())))
        # Ten rules, twice where a bot's pause looks for those that were made meanwhile, and a few documents of its own.
        assert documents <= 2 * 10 + 10


def test_listing_pauses_reads_nothing_that_is_not_paused(mongo_harness: MongoHarness) -> None:
    crowd = [{"_id": f"{ACME}|c{n}", "tenant_id": ACME, "consumer_id": f"c{n}", "paused_at": None} for n in range(200)]
    mongo_harness.database["lifecycle_consumer_cursors"].insert_many(crowd)
    as_observed(mongo_harness.acme).consumers.register("cache", Start.BEGINNING, "test")
    scope = Scope(PauseKind.CONSUMER, ACME, "cache")
    for one in (TENANT, BOT, scope):
        pause_work(mongo_harness.store, mongo_harness.runtime(), one, said())
    told: list[Scope] = []
    _keys, documents = cost(
        examined(mongo_harness, lambda: told.extend(pause.scope for pause in mongo_harness.store.pauses.all()))
    )
    assert set(told) == {TENANT, BOT, scope}
    # Each pause, and the consumer's row.
    assert documents <= 4


def spent(harness: MongoHarness, call: Callable[[], object]) -> int:
    before = harness.sent()
    call()
    return harness.sent() - before


def test_a_sweep_costs_one_read_for_pauses_and_none_more_while_they_last(counting_harness: MongoHarness) -> None:
    harness = counting_harness
    add_subscription(harness.acme, subscription("s"))
    runtime = harness.runtime()

    def sweep() -> int:
        harness.advance(runtime.limits.sweep_tick)
        return spent(harness, lambda: dispatch_slices(harness.store, runtime))

    sweep()
    # The tick, three looks for due work, what was lifted, and the idle limiters.
    assert sweep() == 6
    for scope in (TENANT, BOT, Scope(PauseKind.SUBSCRIPTION, ACME, "s")):
        harness.store.part(MongoPauses).pause(scope, said())
    assert sweep() == 6


@pytest.mark.parametrize(("events", "sweep_commands"), [(1, 8), (30, 9), (300, 9)])
def test_the_backlog_of_a_paused_tenant_costs_a_fixed_number_of_commands(
    counting_harness: MongoHarness, events: int, sweep_commands: int
) -> None:
    harness = counting_harness
    add_subscription(harness.acme, subscription("s"))
    runtime = harness.runtime()
    materialize(harness.acme, events, now=harness.now(), first=1_000)
    harness.store.part(MongoPauses).pause(TENANT, said())
    append(harness.acme, runtime, *(f"e{number}" for number in range(events)))
    assert spent(harness, lambda: drain_tenant(harness.acme, runtime)) == 1
    assert spent(harness, lambda: run_slice(harness.acme, runtime)) == 1
    harness.advance(runtime.limits.sweep_tick)
    dispatch_drains(harness.store, runtime)
    dispatch_slices(harness.store, runtime)
    harness.advance(runtime.limits.sweep_tick)
    # The tick, the undrained tenants and that there are no more.
    assert spent(harness, lambda: dispatch_drains(harness.store, runtime)) == 3
    # An idle sweep (6), the default queue (1, or 2 with a backlog) and named queues (1).
    assert spent(harness, lambda: dispatch_slices(harness.store, runtime)) == sweep_commands
    assert harness.acme.part(MongoAdministeredEffects).counts() == {"pending": events}


def paused_rules(store: Tenant) -> dict[str, bool]:
    return {rule.sub_id: rule.paused for rule in store.part(MongoSubscriptions).all()}


@pytest.mark.parametrize("looks_first", [True, False])
def test_a_subscription_that_is_made_while_its_bots_pause_is_written_is_paused_whichever_looks_first(
    mongo_harness: MongoHarness, monkeypatch: pytest.MonkeyPatch, *, looks_first: bool
) -> None:
    """The rule is stored after the pause's snapshot, and looks for pauses before, or after, that commits."""
    from outbox_core.events.store import pauses as module  # noqa: PLC0415 - the module is what is patched

    store, other = mongo_harness.acme, mongo_harness.other_process().tenant(ACME)
    store.part(MongoSubscriptions).add(subscription("old"))
    written = module.write_pause
    added = threading.Event()

    def add() -> None:
        other.part(MongoSubscriptions).add(subscription("new"))
        added.set()

    def then_add(*args: Any) -> None:
        written(*args)
        if not added.is_set() and looks_first:
            add()

    pauses: MongoPauses = mongo_harness.store.part(MongoPauses)
    late = pauses._mark_late

    def first_add(*args: Any) -> bool:
        if not looks_first:
            add()
        return late(*args)

    monkeypatch.setattr(module, "write_pause", then_add)
    monkeypatch.setattr(pauses, "_mark_late", first_add)
    assert pauses.pause(BOT, said())
    assert added.is_set()
    assert paused_rules(store) == {"old": True, "new": True}


@pytest.mark.parametrize("scope", [BOT, Scope(PauseKind.SUBSCRIPTION, ACME, "s")], ids=str)
def test_a_subscription_created_during_a_pause_is_always_marked_as_paused(
    mongo_harness: MongoHarness, monkeypatch: pytest.MonkeyPatch, scope: Scope
) -> None:
    """Whoever makes it dies as soon as it is stored."""
    store, pauses = mongo_harness.acme, mongo_harness.store.part(MongoPauses)
    store.part(MongoSubscriptions).add(subscription("s"))
    pauses.pause(scope, said())
    store.part(MongoSubscriptions).remove("s")

    def dies(_rule: Subscription) -> None:
        raise Death

    monkeypatch.setattr(pauses, "mark", dies)
    with pytest.raises(Death):
        store.part(MongoSubscriptions).add(subscription("s"))
    assert paused_rules(store) == {"s": True}


def test_concurrent_resumes_do_not_stop_early_because_of_each_others_writes(
    mongo_harness: MongoHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [new_effect(number, paused=True) for number in range(1, 6)]
    mongo_harness.acme.effects.materialize(rows, mongo_harness.now())
    mine, other = mongo_harness.acme.effects, mongo_harness.other_process().tenant(ACME).effects
    take, faster = EffectCollections._move, [2]

    def take_after_the_other(*given: Any) -> int:
        if faster:
            assert other.resume("sub", faster.pop()) == 2
        return take(*given)

    monkeypatch.setattr(EffectCollections, "_move", take_after_the_other)
    assert [mine.resume("sub", 2) for _ in range(3)] == [2, 1, 0]


def test_a_sweep_after_a_bots_resumption_asks_no_tenant_that_waits_for_another(counting_harness: MongoHarness) -> None:
    harness, tenants = counting_harness, [f"t{number:03d}" for number in range(120)]
    runtime, now, other = harness.runtime(), harness.now(), Scope(PauseKind.BOT, "", "another")
    rules = [{"_id": f"{one}|s", "tenant_id": one, "sub_id": "s", "bot_id": "another"} for one in tenants]
    harness.database["trigger_subscriptions"].insert_many(rules)
    harness.store.part(MongoPauses).pause(other, said())
    rows = [{**rule, "_id": f"{rule['tenant_id']}|e|s", "state": "paused", "not_before": now} for rule in rules]
    harness.database["trigger_effects"].insert_many(rows)
    for call in (pause_work, resume_work):
        call(harness.store, runtime, BOT, said())
    # Lifted pauses, a page of tenants, their unpaused subscriptions, their paused tasks, and the empty next page.
    assert spent(harness, lambda: sweep_lifted(harness.store, runtime)) == 5
    harness.advance(runtime.limits.repair_tick)
    assert spent(harness, lambda: repair_undrained(harness.store, runtime)) <= 20
    harness.store.part(MongoPauses).resume(other, said())
    # Each sweep goes on where rows are left, for as long as a slice lasts.
    assert sum(iter(lambda: sweep_lifted(harness.store, runtime), 0)) == len(tenants)


def test_a_mark_that_comes_late_does_not_outlive_the_pause(mongo_harness: MongoHarness) -> None:
    """Whoever made a rule has seen the pause, and marks the rule only when it is lifted."""
    store = mongo_harness.acme
    store.part(MongoSubscriptions).add(subscription("s"))
    pauses: MongoPauses = mongo_harness.store.part(MongoPauses)
    pauses.pause(BOT, said())
    rule = store.part(MongoSubscriptions).get(["s"])["s"]
    assert isinstance(rule, Subscription)
    pauses.resume(BOT, said())
    assert pauses._mark_late(BOT, rule) is False
    assert paused_rules(store) == {"s": False}


def test_pauses_and_resumptions_of_many_at_once_leave_subscriptions_as_the_list_says(
    mongo_harness: MongoHarness,
) -> None:
    store = mongo_harness.acme
    scopes = [BOT, Scope(PauseKind.BOT, ACME, "bot"), Scope(PauseKind.SUBSCRIPTION, ACME, "s0")]
    store.part(MongoSubscriptions).add(subscription("s0"))
    # Between two tries of a transaction another one's must be able to end.
    mongo_harness.local_clock.sleeps_really = True
    failures: list[BaseException] = []

    def operate(scope: Scope) -> None:
        try:
            pauses = mongo_harness.other_process().part(MongoPauses)
            for _ in range(2):
                pauses.pause(scope, said())
                pauses.resume(scope, said())
        except BaseException as error:  # noqa: BLE001 - raised below, in the test's own thread
            failures.append(error)

    def make() -> None:
        try:
            mine = mongo_harness.other_process().tenant(ACME)
            for number in range(1, 9):
                mine.part(MongoSubscriptions).add(subscription(f"s{number}"))
        except BaseException as error:  # noqa: BLE001 - raised below, in the test's own thread
            failures.append(error)

    threads = [threading.Thread(target=operate, args=(scope,)) for scope in scopes for _ in range(2)]
    threads.append(threading.Thread(target=make))
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert failures == []
    assert mongo_harness.store.pauses.all() == []
    assert not any(paused_rules(store).values())
    mongo_harness.store.part(MongoPauses).pause(BOT, said())
    assert all(paused_rules(store).values())


@pytest.mark.long
def test_a_tenant_that_is_drained_all_the_time_is_paused(mongo_harness: MongoHarness) -> None:
    store, runtime, over = mongo_harness.acme, mongo_harness.runtime(), threading.Event()
    mongo_harness.local_clock.sleeps_really = True
    reports: list[object] = []

    def keep_draining(name: int) -> None:
        own, numbers = mongo_harness.other_process().tenant(ACME), count()
        while not over.is_set():
            append(own, runtime, f"e{name}-{next(numbers)}")
            drain_tenant(own, runtime)

    threads = [threading.Thread(target=keep_draining, args=(name,)) for name in range(4)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(5):
            assert mongo_harness.store.part(MongoPauses).pause(TENANT, said())
            reports += [drain_tenant(store, runtime), run_slice(store, runtime)]
            assert mongo_harness.store.part(MongoPauses).resume(TENANT, said())
    finally:
        over.set()
        for thread in threads:
            thread.join(60)
    assert reports == [None] * 10
