"""The contract of `MongoPauses`, and of `MongoEffectStore` for paused effects, on both stores."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.engine.model import states as lifecycle
from outbox_core.engine.pauses.scopes import AUDIT_PAUSED, AUDIT_RESUMED, NOT_RECORDED, PauseKind, Scope
from outbox_core.errors import InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.store.log import MongoDrainProgress
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.subscriptions import Subscription
from outbox_core.observers.consumers import Start
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME, OTHER
from tests.harness.examples import by_edge, claim, ids_of, materialize, new_effect, said, settle_claim, subscription
from tests.harness.lifecycle import register
from tests.harness.surroundings import as_observed

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Tenant
    from tests.harness.base import Harness
    from tests.harness.on_mongo import MongoHarness

pytestmark = pytest.mark.promise("O09")

LEASE = timedelta(seconds=60)
TENANT = Scope(PauseKind.TENANT, ACME)
RULE = Scope(PauseKind.SUBSCRIPTION, ACME, "sub")
BOT_HERE = Scope(PauseKind.BOT, ACME, "bot")
BOT = Scope(PauseKind.BOT, "", "bot")


def is_paused(store: Tenant, sub_id: str = "sub") -> bool:
    """Return whether the drain and a claim see a rule as paused."""
    found = store.part(MongoSubscriptions).get([sub_id])[sub_id]
    assert isinstance(found, Subscription)
    (listed,) = [one for one in store.part(MongoSubscriptions).enabled() if one.sub_id == sub_id]
    assert listed.paused is found.paused
    return found.paused


def audited(harness: Harness) -> list[tuple[str, str, str, str]]:
    """Return the code, the subject, who and why of each pause and its end, in their order."""
    rows = [row for row in harness.raw("run_audit") if row["code"] in {AUDIT_PAUSED, AUDIT_RESUMED}]
    return [(row["code"], row["subject"], row["by"], row["why"]) for row in sorted(rows, key=lambda row: row["at"])]


def park(store: Tenant, count: int, *, harness: Harness, first: int = 1, sub_id: str = "sub") -> list[str]:
    """Make rows that wait for a pause, as a claim of a paused rule leaves them."""
    materialize(store, count, now=harness.now(), first=first, sub_id=sub_id)
    held = claim(store, count, LEASE)
    assert len(held.effects) == count
    settle_claim(store.effects, held, {effect_id: by_edge(lifecycle.PAUSE) for effect_id in ids_of(held)})
    return ids_of(held)


@pytest.mark.parametrize("scope", [TENANT, RULE, BOT_HERE, BOT], ids=str)
def test_a_pause_is_listed_and_audited_once_with_who_and_why(harness: Harness, scope: Scope) -> None:
    harness.acme.part(MongoSubscriptions).add(subscription())
    pauses = harness.store.part(MongoPauses)
    assert pauses.pause(scope, said("it $floods", by="ann")) is True
    assert pauses.pause(scope, said("again", by="bob")) is False
    (one,) = pauses.all()
    assert (one.scope, one.by, one.why) == (scope, "ann", "it $floods")
    assert abs(one.at - harness.now()) < timedelta(minutes=1)
    harness.advance(timedelta(seconds=1))
    assert pauses.resume(scope, said("$it is well", by="bob")) is True
    assert pauses.resume(scope, said()) is False
    assert pauses.all() == []
    assert audited(harness) == [
        (AUDIT_PAUSED, scope.subject, "ann", "it $floods"),
        (AUDIT_RESUMED, scope.subject, "bob", "$it is well"),
    ]


@pytest.mark.parametrize("scope", [TENANT, RULE, BOT_HERE, BOT], ids=str)
def test_a_repeated_operation_returns_its_first_result_and_applies_once(harness: Harness, scope: Scope) -> None:
    harness.acme.part(MongoSubscriptions).add(subscription())
    pauses, first, second = harness.store.part(MongoPauses), said(), said()
    assert [pauses.pause(scope, first) for _ in range(2)] == [True, True]
    assert [pauses.resume(scope, second) for _ in range(2)] == [True, True]
    assert pauses.pause(scope, first) is True
    assert pauses.all() == []
    assert pauses.pause(scope, said()) is True
    assert pauses.resume(scope, second) is True
    assert [one.scope for one in pauses.all()] == [scope]
    assert len(audited(harness)) == 3


def test_a_tenants_pause_is_seen_by_its_drains_and_claims_only(harness):
    def seen():
        shared = harness.store.group([ACME, OTHER]).pauses()
        return [
            (store.part(MongoDrainProgress).load().paused, set(store.pauses()), set(shared.get(store.tenant_id, ())))
            for store in (harness.acme, harness.other)
        ]

    free = (False, set(), set())
    assert seen() == [free, free]
    assert harness.store.part(MongoPauses).pause(TENANT, said()) is True
    assert seen() == [(True, {TENANT}, {TENANT}), free]
    assert ACME not in harness.store.group([ACME, OTHER]).part(MongoGroup).read(10)
    harness.store.part(MongoPauses).resume(TENANT, said())
    assert seen() == [free, free]


def test_a_shutdown_mark_and_a_tenants_pause_do_not_overwrite_each_other(harness):
    materialize(harness.acme, 1, now=harness.now())
    (effect_id,) = ids_of(claim(harness.acme, 1, LEASE, "stopped"))
    harness.store.part(MongoPauses).pause(TENANT, said())
    harness.acme.effects.mark_shutdown("stopped")
    assert harness.acme.pauses() == {TENANT}
    harness.store.part(MongoPauses).resume(TENANT, said())
    harness.advance(2 * LEASE)
    assert harness.acme.effects.reclaim() == 1
    assert harness.row(effect_id)["attempts"] == 0


def test_a_tenant_of_which_nothing_is_known_may_be_paused(harness: Harness) -> None:
    scope, store = Scope(PauseKind.TENANT, "newcomer"), harness.store.tenant("newcomer")
    harness.store.part(MongoPauses).pause(scope, said())
    assert (store.part(MongoDrainProgress).load().paused, store.pauses()) == (True, {scope})
    harness.store.part(MongoPauses).resume(scope, said())
    assert (store.part(MongoDrainProgress).load().paused, store.pauses()) == (False, frozenset())


def test_a_subscriptions_pause_marks_its_subscription_and_no_other(harness: Harness) -> None:
    for sub_id in ("sub", "sub2"):
        harness.acme.part(MongoSubscriptions).add(subscription(sub_id))
    harness.other.part(MongoSubscriptions).add(subscription(tenant=OTHER))
    harness.store.part(MongoPauses).pause(RULE, said())
    assert (is_paused(harness.acme), is_paused(harness.acme, "sub2"), is_paused(harness.other)) == (True, False, False)
    harness.store.part(MongoPauses).resume(RULE, said())
    assert is_paused(harness.acme) is False


def test_a_subscription_that_is_not_there_cannot_be_paused(harness: Harness) -> None:
    with pytest.raises(SubscriptionNotFoundError):
        harness.store.part(MongoPauses).pause(RULE, said())
    assert harness.store.pauses.all() == []
    assert audited(harness) == []


@pytest.mark.parametrize(("scope", "elsewhere"), [(BOT_HERE, False), (BOT, True)], ids=["of one", "of all"])
def test_a_bots_pause_marks_every_subscription_that_launches_it_and_those_made_later(
    harness: Harness, scope: Scope, *, elsewhere: bool
) -> None:
    harness.acme.part(MongoSubscriptions).add(subscription("old"))
    harness.acme.part(MongoSubscriptions).add(subscription("others", bot_id="another"))
    harness.other.part(MongoSubscriptions).add(subscription("old", tenant=OTHER))
    harness.store.part(MongoPauses).pause(scope, said())
    harness.acme.part(MongoSubscriptions).add(subscription("new"))
    harness.other.part(MongoSubscriptions).add(subscription("new", tenant=OTHER))
    assert [is_paused(harness.acme, sub_id) for sub_id in ("old", "new", "others")] == [True, True, False]
    assert [is_paused(harness.other, sub_id) for sub_id in ("old", "new")] == [elsewhere, elsewhere]
    harness.store.part(MongoPauses).resume(scope, said())
    assert not any(is_paused(harness.acme, sub_id) for sub_id in ("old", "new", "others"))
    assert not any(is_paused(harness.other, sub_id) for sub_id in ("old", "new"))


def test_lifting_one_pause_leaves_overlapping_pauses_in_force(harness: Harness) -> None:
    harness.acme.part(MongoSubscriptions).add(subscription())
    scopes = [RULE, BOT_HERE, BOT]
    for scope in scopes:
        assert harness.store.part(MongoPauses).pause(scope, said()) is True
    for scope in scopes:
        assert is_paused(harness.acme)
        assert harness.store.part(MongoPauses).resume(scope, said()) is True
    assert is_paused(harness.acme) is False


@pytest.mark.parametrize("scope", [BOT_HERE, BOT], ids=str)
def test_a_subscription_that_is_refused_leaves_the_one_under_its_id_as_it_is(harness: Harness, scope: Scope) -> None:
    """The refused one's bot is paused, that of the rule that stands is not."""
    assert harness.acme.part(MongoSubscriptions).add(subscription(bot_id="another"))
    harness.store.part(MongoPauses).pause(scope, said())
    assert harness.acme.part(MongoSubscriptions).add(subscription()) is False
    assert is_paused(harness.acme) is False


def test_a_damaged_pause_keeps_its_subscriptions_paused(mongo_harness: MongoHarness) -> None:
    store, pauses = mongo_harness.acme, mongo_harness.store.part(MongoPauses)
    store.part(MongoSubscriptions).add(subscription())
    pauses.pause(BOT, said())
    mongo_harness.change("pauses", BOT.key, at="yesterday", kind=7)
    assert pauses.complete() == 0
    assert is_paused(store) is True
    assert store.pauses() == {BOT}


def test_a_subscription_that_a_pause_missed_is_marked_once(harness: Harness) -> None:
    for scope in (RULE, BOT_HERE, BOT):
        harness.acme.part(MongoSubscriptions).add(subscription())
        harness.store.part(MongoPauses).pause(scope, said())
    assert harness.store.part(MongoPauses).complete() == 0
    (rule,) = harness.raw("trigger_subscriptions", sub_id="sub")
    marks = {name: None for name in rule if name.endswith("paused_at")}
    assert len(marks) == 3
    harness.change("trigger_subscriptions", rule["_id"], **marks)
    assert is_paused(harness.acme) is False
    assert harness.store.part(MongoPauses).complete() == 3
    assert is_paused(harness.acme) is True
    assert harness.store.part(MongoPauses).complete() == 0


def test_the_end_of_a_subscriptions_pause_leaves_a_record_until_it_is_forgotten(harness: Harness) -> None:
    pauses, watch = harness.store.part(MongoPauses), timedelta(minutes=2)
    harness.acme.part(MongoSubscriptions).add(subscription())
    for scope in (TENANT, RULE, BOT):
        pauses.pause(scope, said())
    assert pauses.lifted(watch) == []
    for scope in (TENANT, RULE, BOT):
        pauses.resume(scope, said())
    assert {(one.scope, one.over) for one in pauses.lifted(watch)} == {(RULE, False), (BOT, False)}
    harness.advance(watch + timedelta(seconds=1))
    traces = {one.scope: one for one in pauses.lifted(watch)}
    assert all(one.over for one in traces.values())
    pauses.pause(BOT, said())
    assert pauses.forget(traces[BOT]) is False
    assert pauses.forget(traces[RULE]) is True
    assert pauses.forget(traces[RULE]) is False
    assert pauses.lifted(watch) == []
    assert [one.scope for one in pauses.all()] == [BOT]


def test_paused_effects_resume_in_bounded_batches_the_longest_due_first(harness: Harness) -> None:
    effects = harness.acme.part(MongoAdministeredEffects)
    early = park(harness.acme, 3, harness=harness)
    harness.advance(timedelta(seconds=2))
    late = park(harness.acme, 2, harness=harness, first=10)
    park(harness.other, 1, harness=harness)
    park(harness.acme, 1, harness=harness, first=20, sub_id="sub2")
    assert effects.next_due() is None
    assert claim(harness.acme, 10, LEASE).effects == ()
    assert effects.resume("sub", 3) == 3
    assert sorted(ids_of(claim(harness.acme, 10, LEASE))) == sorted(early)
    assert [effects.resume("sub", 3) for _ in range(2)] == [2, 0]
    assert sorted(ids_of(claim(harness.acme, 10, LEASE))) == sorted(late)
    assert harness.store.part(MongoPauses).free([ACME, OTHER]) == [(ACME, "sub2"), (OTHER, "sub")]


def test_due_effects_of_paused_subscriptions_are_paused_together_and_keep_their_place(harness: Harness) -> None:
    effects = harness.acme.part(MongoAdministeredEffects)
    for first, sub_id in ((1, "sub"), (11, "sub2"), (21, "sub")):
        materialize(harness.acme, 2, now=harness.now(), first=first, sub_id=sub_id)
        harness.advance(timedelta(seconds=2))
    held = claim(harness.acme, 1, LEASE)
    before = {row["_id"]: row for row in harness.raw("trigger_effects", tenant_id=ACME)}
    # The first three in the line: what is left of the first two, and those of the other rule.
    assert effects.pause_due({"sub"}, 3) == 1
    assert effects.pause_due({"sub"}, 10) == 2
    assert effects.pause_due({"sub"}, 10) == 0
    for row in harness.raw("trigger_effects", state="paused"):
        assert [row[name] for name in ("attempts", "not_before")] == [
            before[row["_id"]][name] for name in ("attempts", "not_before")
        ]
    assert effects.counts() == {"claimed": 1, "paused": 3, "pending": 2}
    assert effects.release(held, ids_of(held)) == 1
    assert effects.resume("sub", 10) == 3
    assert effects.pause_due({"sub", "sub2"}, 10) == 6


def test_effects_of_a_paused_bot_stay_paused_after_their_subscription_is_removed(harness: Harness) -> None:
    rows = [new_effect(number, bot_id=bot_id, paused=True) for number, bot_id in ((1, "bot"), (2, "another"))]
    harness.acme.effects.materialize(rows, harness.now())
    assert harness.acme.effects.resume("sub", 10, [Scope(PauseKind.BOT, "", "bot")]) == 1
    assert harness.acme.effects.resume("sub", 10, [Scope(PauseKind.BOT, "", "bot")]) == 0
    assert harness.row("acme|e1|sub")["state"] == "paused"


def test_effects_that_resume_keep_their_attempts_and_are_due_at_once(harness: Harness) -> None:
    (effect_id,) = park(harness.acme, 1, harness=harness)
    before = harness.row(effect_id)
    assert harness.acme.effects.resume("sub", 10) == 1
    after = harness.row(effect_id)
    assert after["state"] == "pending"
    assert (after["attempts"], after["not_before"]) == (before["attempts"], before["not_before"])


def test_tenants_that_have_paused_effects_are_found_in_pages(harness: Harness) -> None:
    pauses = harness.store.part(MongoPauses)
    assert pauses.holding("", 10) == []
    for tenant in ("t1", "t2", "t3"):
        park(harness.store.tenant(tenant), 2, harness=harness)
    materialize(harness.acme, 1, now=harness.now())
    assert pauses.holding("", 2) == ["t1", "t2"]
    assert pauses.holding("t2", 2) == ["t3"]
    assert pauses.holding("t3", 2) == []


def test_a_consumers_pause_is_one_among_the_others(harness: Harness) -> None:
    consumers, scope = as_observed(harness.acme).consumers, Scope(PauseKind.CONSUMER, ACME, "cache")
    register(harness.acme, "cache", Start.BEGINNING)
    register(harness.acme, "search", Start.BEGINNING)
    first = said("it is slow", by="ann")
    assert list(consumers.set_paused(["cache"], first, paused=True)) == ["cache"]
    assert list(consumers.set_paused(["cache"], first, paused=True)) == ["cache"]
    assert list(consumers.set_paused(["cache"], said(), paused=True)) == []
    (one,) = harness.store.pauses.all()
    assert (one.scope, one.by, one.why) == (scope, "ann", "it is slow")
    assert list(consumers.set_paused(None, said("well", by="bob"), paused=False)) == ["cache"]
    assert harness.store.pauses.all() == []
    assert audited(harness) == [
        (AUDIT_PAUSED, "cache", "ann", "it is slow"),
        (AUDIT_RESUMED, "cache", "bob", "well"),
    ]


def test_a_consumer_that_an_older_version_paused_is_listed(harness: Harness) -> None:
    """Its row alone says so: there were no documents of pauses."""
    register(harness.acme, "cache", Start.BEGINNING)
    consumers, scope = as_observed(harness.acme).consumers, Scope(PauseKind.CONSUMER, ACME, "cache")
    consumers.set_paused(["cache"], said(), paused=True)
    harness.remove_raw("pauses", scope.key)
    (one,) = harness.store.pauses.all()
    assert (one.scope, one.by, one.why, one.at) == (scope, NOT_RECORDED, NOT_RECORDED, consumers.all()[0].paused_at)
    assert list(consumers.set_paused(["cache"], said(), paused=False)) == ["cache"]
    assert harness.store.pauses.all() == []


def test_a_retired_consumers_pause_ends_with_it(harness: Harness) -> None:
    register(harness.acme, "cache", Start.BEGINNING)
    as_observed(harness.acme).consumers.set_paused(["cache"], said(), paused=True)
    as_observed(harness.acme).consumers.retire("cache", "ann", "it is gone")
    assert harness.store.pauses.all() == []


@pytest.mark.parametrize(
    ("kind", "tenant", "name"),
    [
        (PauseKind.TENANT, "", ""),
        (PauseKind.TENANT, ACME, "sub"),
        (PauseKind.SUBSCRIPTION, ACME, ""),
        (PauseKind.SUBSCRIPTION, "", "sub"),
        (PauseKind.BOT, "a|b", "bot"),
        (PauseKind.BOT, "", ""),
        (PauseKind.CONSUMER, "", "cache"),
    ],
)
def test_an_invalid_scope_cannot_be_paused(kind: PauseKind, tenant: str, name: str) -> None:
    with pytest.raises(InvalidInputError):
        Scope(kind, tenant, name)
