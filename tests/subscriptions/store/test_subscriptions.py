"""The contract of `MongoSubscriptions`, on both stores."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.errors import SubscriptionNotFoundError
from outbox_core.events.model import Horizon
from outbox_core.events.subscriptions import Subscription
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.harness.examples import subscription

if TYPE_CHECKING:
    from tests.harness.base import Harness


def test_a_subscription_is_read_back_as_it_was_stored(harness: Harness) -> None:
    rule = subscription(
        repo="o/r",
        sources=("app",),
        types=("t",),
        actions=("a", "b"),
        repos=("o/r",),
        authors=("ann",),
        subject_states=("open",),
        labels=("Ñ",),
        vars={"n": 1, "deep": {"x": [1]}},
        args_var="event",
        origin="cli",
        created_by="ann",
        horizon=Horizon(7, ((3, 4),)),
        created_at=harness.now(),
    )
    assert harness.acme.part(MongoSubscriptions).add(rule) is True
    assert harness.acme.part(MongoSubscriptions).enabled() == [rule]
    assert harness.acme.part(MongoSubscriptions).all() == [rule]
    assert harness.acme.part(MongoSubscriptions).get(["sub", "none"]) == {"sub": rule}


def test_a_subscription_with_an_id_that_exists_is_left_as_it_is(harness: Harness) -> None:
    assert harness.acme.part(MongoSubscriptions).add(subscription(bot_id="first")) is True
    assert harness.acme.part(MongoSubscriptions).add(subscription(bot_id="second")) is False
    (kept,) = harness.acme.part(MongoSubscriptions).all()
    assert kept.bot_id == "first"


@pytest.mark.promise("E07")
def test_enabling_sets_a_new_horizon_and_enabling_again_leaves_it(harness: Harness) -> None:
    rules = harness.acme.part(MongoSubscriptions)
    rules.add(subscription(horizon=Horizon(1)))
    assert rules.set_enabled("sub", enabled=True, horizon=Horizon(5)) is False
    assert rules.enabled()[0].horizon == Horizon(1)
    assert [rules.set_enabled("sub", enabled=False), rules.set_enabled("sub", enabled=False)] == [True, False]
    assert rules.enabled() == []
    assert [rule.enabled for rule in rules.all()] == [False]
    assert rules.set_enabled("sub", enabled=True, horizon=Horizon(9, ((8, 8),))) is True
    assert rules.enabled()[0].horizon == Horizon(9, ((8, 8),))


def test_a_subscription_that_does_not_exist_is_neither_enabled_nor_disabled(harness: Harness) -> None:
    for enabled in (True, False):
        with pytest.raises(SubscriptionNotFoundError):
            harness.acme.part(MongoSubscriptions).set_enabled("none", enabled=enabled, horizon=Horizon(1))
    assert harness.acme.part(MongoSubscriptions).all() == []


def test_a_subscription_is_removed_once(harness: Harness) -> None:
    harness.acme.part(MongoSubscriptions).add(subscription())
    assert [
        harness.acme.part(MongoSubscriptions).remove("sub"),
        harness.acme.part(MongoSubscriptions).remove("sub"),
    ] == [True, False]
    assert harness.acme.part(MongoSubscriptions).get(["sub"]) == {}


def test_subscriptions_come_by_id(harness: Harness) -> None:
    for sub_id in ("c", "a", "b"):
        harness.acme.part(MongoSubscriptions).add(subscription(sub_id))
    assert [rule.sub_id for rule in harness.acme.part(MongoSubscriptions).all()] == ["a", "b", "c"]


@pytest.mark.parametrize(
    "broken",
    [
        {"bot_id": None},
        {"match": {"labels": "x"}},
        {"vars": {"not a name": 1}},
        {"holes": [[1]]},
        {"holes": [["a", "b"]]},
        {"from_seq": "x"},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_a_subscription_that_does_not_decode_matches_nothing_and_is_reported(
    harness: Harness, broken: dict[str, object]
) -> None:
    for sub_id in ("good", "sub"):
        harness.acme.part(MongoSubscriptions).add(subscription(sub_id))
    harness.change("trigger_subscriptions", "acme|sub", **broken)
    told: list[str] = []
    assert [rule.sub_id for rule in harness.acme.part(MongoSubscriptions).enabled(told.append)] == ["good"]
    assert harness.acme.part(MongoSubscriptions).enabled() == harness.acme.part(MongoSubscriptions).enabled(told.append)
    assert len(told) == 2
    assert told[0] == told[1] != ""
    read = harness.acme.part(MongoSubscriptions).get(["good", "sub"])
    assert isinstance(read["good"], Subscription)
    assert isinstance(read["sub"], str)


@pytest.mark.promise("O08")
def test_a_subscription_of_another_version_has_defaults_and_keeps_what_this_one_does_not_know(harness: Harness) -> None:
    document = {"_id": "acme|sub", "tenant_id": "acme", "sub_id": "sub", "bot_id": "bot", "of_a_later_version": 1}
    harness.put_raw("trigger_subscriptions", document)
    (rule,) = harness.acme.part(MongoSubscriptions).enabled()
    assert replace(rule, created_at=None) == subscription()
    assert harness.acme.part(MongoSubscriptions).set_enabled("sub", enabled=False) is True
    (stored,) = harness.raw("trigger_subscriptions")
    assert (stored["of_a_later_version"], stored["enabled"]) == (1, False)


@pytest.mark.promise("O02")
def test_subscriptions_are_kept_as_they_were_and_found_by_the_name_of_their_set(harness: Harness) -> None:
    rules = harness.acme.part(MongoSubscriptions)
    for sub_id in ("b", "a"):
        rules.add(subscription(sub_id=sub_id, vars={"n": 1, "deep": {"x": [1]}}, horizon=Horizon(7, ((3, 4),))))
    then = rules.enabled()
    name = rules.remember(then)
    rules.set_enabled("a", enabled=False)
    rules.remove("b")
    assert rules.remembered(name) == then
    assert [rule.version for rule in rules.remembered(name) or ()] == [rule.version for rule in then]
    assert [rules.remember([]), rules.remembered("")] == ["", []]
    assert rules.remembered("0" * 24) is None


@pytest.mark.promise("O02")
def test_a_set_of_subscriptions_is_stored_once_and_a_changed_subscription_makes_another(harness: Harness) -> None:
    harness.acme.part(MongoSubscriptions).add(subscription())
    first = harness.acme.part(MongoSubscriptions).remember(harness.acme.part(MongoSubscriptions).enabled())
    again = harness.other_process().tenant("acme").part(MongoSubscriptions)
    assert again.remember(again.enabled()) == first
    assert (len(harness.raw("rule_sets")), len(harness.raw("rule_versions"))) == (1, 1)
    again.set_enabled("sub", enabled=False)
    again.set_enabled("sub", enabled=True, horizon=Horizon(5))
    second = again.remember(again.enabled())
    assert second != first
    assert (len(harness.raw("rule_sets")), len(harness.raw("rule_versions"))) == (2, 2)


@pytest.mark.promise("O02")
def test_a_set_of_subscriptions_left_incomplete_by_a_crash_is_completed(harness: Harness) -> None:
    """The versions are written first: a set that is there is whole."""
    rules = harness.acme.part(MongoSubscriptions)
    for sub_id in ("a", "b"):
        rules.add(subscription(sub_id=sub_id))
    name = rules.remember(rules.enabled()[:1])
    assert name
    later = harness.other_process().tenant("acme").part(MongoSubscriptions)
    whole = later.remember(later.enabled())
    assert [rule.sub_id for rule in rules.remembered(whole) or ()] == ["a", "b"]
    assert len(harness.raw("rule_versions")) == 2


def test_a_version_has_every_field_of_its_subscription_except_the_creation_time(harness: Harness) -> None:
    rule = subscription()
    assert replace(rule, created_at=harness.now()).version == rule.version
    changed: list[dict[str, Any]] = [
        {"bot_id": "another"},
        {"repo": "o/r"},
        {"mode": "board"},
        {"vars": {"n": 1}},
        {"args_var": "event"},
        {"enabled": False},
        {"paused": True},
        {"origin": "cli"},
        {"created_by": "ann"},
        {"horizon": Horizon(1)},
        {"match": replace(rule.match, labels=("ship",))},
    ]
    assert len({rule.version, *(replace(rule, **one).version for one in changed)}) == len(changed) + 1
