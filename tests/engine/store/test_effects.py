"""The contract of `MongoEffectStore` for inserting and reading effects, on both stores."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.engine.model.effect import LAUNCH
from outbox_core.errors import EffectNotFoundError, UnstorableRowError
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.examples import (
    attributes,
    claim,
    dead_event,
    done,
    ids_of,
    materialize,
    new_effect,
    run_record,
    settle_claim,
)

if TYPE_CHECKING:
    from outbox_core.engine.model.effect import Attributes
    from tests.harness.base import Harness

LEASE = timedelta(seconds=60)


@pytest.mark.promise("E12", "E21")
def test_an_effect_is_created_pending_due_at_once_and_with_its_kind(harness: Harness) -> None:
    now = harness.now()
    effect = new_effect(3, attributes=attributes(labels=("Bug",), state="open"), trace={"t": "1"})
    assert harness.acme.effects.materialize([effect], now) == {"acme|e3|sub"}
    row = harness.acme.part(MongoAdministeredEffects).get("acme|e3|sub")
    expected = {
        "_id": "acme|e3|sub",
        "tenant_id": "acme",
        "seq": 3,
        "event_id": "e3",
        "kind": LAUNCH,
        "state": "pending",
        "sub_id": "sub",
        "bot_id": "bot",
        "attempts": 0,
        "claims": 0,
        "not_before": now,
        "due_at": now,
        "runs_alone": False,
        "trace": {"t": "1"},
        "created_at": now,
        "updated_at": now,
        "run": None,
    }
    assert {name: row[name] for name in expected} == expected
    assert row["attributes"]["snapshot"]["labels"] == ["Bug"]


@pytest.mark.promise("E08")
def test_a_dead_event_is_created_failed_with_its_error_and_never_due(harness: Harness) -> None:
    effect = dead_event("acme|broken")
    assert harness.acme.effects.materialize([effect], harness.now()) == {"acme|#event|acme|broken"}
    row = harness.acme.part(MongoAdministeredEffects).get(effect.effect_id)
    assert (row["state"], row["kind"], row["last_error"]) == ("failed", "dead_event", "does not decode")
    assert harness.acme.part(MongoAdministeredEffects).next_due() is None
    assert ids_of(claim(harness.acme, 10, LEASE)) == []


@pytest.mark.promise("E12")
@pytest.mark.scenario(21)
def test_two_drains_that_insert_the_same_keys_collapse_and_the_batch_goes_on(harness: Harness) -> None:
    """Scenario 21: the loser's duplicate key is success."""
    effects = [new_effect(number) for number in range(40)]
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda _: harness.acme.effects.materialize(effects, harness.now()), range(8)))
    new = [effect_id for answer in answers for effect_id in answer]
    assert sorted(new) == sorted(effect.effect_id for effect in effects)
    more = [new_effect(number) for number in range(38, 43)]
    assert harness.acme.effects.materialize(more, harness.now()) == {f"acme|e{number}|sub" for number in (40, 41, 42)}


@pytest.mark.promise("E12")
def test_an_effect_that_is_claimed_done_or_failed_is_left_exactly_as_it_is(harness: Harness) -> None:
    materialize(harness.acme, 3, now=harness.now())
    held = claim(harness.acme, 2, LEASE)
    settle_claim(harness.acme.effects, held, {ids_of(held)[0]: done()})
    before = harness.raw("trigger_effects")
    harness.advance(timedelta(seconds=1))
    before = harness.raw("trigger_effects")
    again = [new_effect(number, bot_id="another") for number in (1, 2, 3)]
    assert harness.acme.effects.materialize(again, harness.now()) == frozenset()
    assert harness.raw("trigger_effects") == before


@pytest.mark.long
@pytest.mark.promise("E47")
def test_more_effects_than_one_command_takes_are_all_written(harness: Harness) -> None:
    effects = [new_effect(number) for number in range(2_500)]
    assert len(harness.acme.effects.materialize(effects, harness.now())) == 2_500
    assert harness.acme.effects.materialize(effects, harness.now()) == frozenset()
    assert harness.acme.part(MongoAdministeredEffects).counts() == {"pending": 2_500}


@pytest.mark.promise("E15")
@pytest.mark.parametrize(
    "seen",
    [attributes(labels=("x" * 9_000,)), attributes(state="\ud800")],
    ids=["over its bound", "not encodable"],
)
def test_an_effect_that_could_not_be_written_is_reported_before_any_write(harness: Harness, seen: Attributes) -> None:
    harness.acme.effects.check(new_effect(attributes=attributes(labels=("x" * 7_000,))))
    with pytest.raises(UnstorableRowError):
        harness.acme.effects.check(new_effect(attributes=seen))
    assert harness.raw("trigger_effects") == []


def test_materializing_no_effects_writes_nothing(harness: Harness) -> None:
    assert harness.acme.effects.materialize([], harness.now()) == frozenset()


def test_stored_effects_can_be_inspected(harness: Harness) -> None:
    materialize(harness.acme, 3, now=harness.now())
    materialize(harness.acme, 2, now=harness.now(), sub_id="zub")
    held = claim(harness.acme, 1, LEASE)
    run = run_record(harness.now(), result={"n": 1})
    settle_claim(harness.acme.effects, held, {ids_of(held)[0]: done(run)})
    look = harness.acme.part(MongoAdministeredEffects)
    everything = [row["_id"] for row in look.list()]
    assert everything == sorted(everything)
    assert len(everything) == 5
    assert [row["_id"] for row in look.list(limit=2)] == everything[:2]
    assert [row["_id"] for row in look.list(after=everything[1], limit=2)] == everything[2:4]
    assert {row["sub_id"] for row in look.list(sub_id="zub")} == {"zub"}
    assert [row["_id"] for row in look.list(state="done")] == ids_of(held)
    assert look.list(state="done", sub_id="zub") == []
    assert look.counts() == {"pending": 4, "done:delivered": 1}
    assert look.get(ids_of(held)[0])["run"]["result"] == {"n": 1}
    with pytest.raises(EffectNotFoundError):
        look.get("acme|none|sub")


def test_the_next_due_time_is_reported(harness: Harness) -> None:
    assert harness.acme.part(MongoAdministeredEffects).next_due() is None
    now = harness.now()
    materialize(harness.acme, 1, now=now + timedelta(hours=1))
    materialize(harness.acme, 1, now=now, first=2)
    assert harness.acme.part(MongoAdministeredEffects).next_due() == now
    claim(harness.acme, 1, LEASE)
    lease_end = harness.acme.part(MongoAdministeredEffects).next_due()
    assert lease_end is not None
    assert now <= lease_end - LEASE <= harness.now()
