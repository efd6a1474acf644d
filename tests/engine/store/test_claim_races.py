"""Two workers that read the same due row before either has written: which of them has it, on the real store."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest

from outbox_core.errors import TransientError
from tests.harness.examples import claim, ids_of, materialize, new_effect

if TYPE_CHECKING:
    from outbox_core.engine.model.effect import Claim
    from tests.harness.on_mongo import MongoHarness

LEASE = timedelta(seconds=60)


def claim_that_a_rival_forestalls(
    harness: MongoHarness, monkeypatch: pytest.MonkeyPatch, size=10
) -> tuple[Claim, Claim]:
    """Claim; between the look and the write a rival looks and writes. Return what each has got."""
    slow, quick = harness.acme, harness.other_process().tenant("acme")
    effects: Any = slow.effects
    look = effects._candidates
    rivals: list[Claim] = []

    def look_and_stall(*args: Any, **options: Any) -> Any:
        found = look(*args, **options)
        rivals.append(claim(quick, size, LEASE, "rival"))
        return found

    monkeypatch.setattr(effects, "_candidates", look_and_stall)
    mine = claim(slow, size, LEASE, "slow")
    (rivals_claim,) = rivals
    return mine, rivals_claim


@pytest.mark.promise("E25")
def test_of_two_claims_that_read_one_due_effect_the_first_to_write_has_it(
    mongo_harness: MongoHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = materialize(mongo_harness.acme, 3, now=mongo_harness.now())
    mine, rivals = claim_that_a_rival_forestalls(mongo_harness, monkeypatch)
    assert (ids_of(mine), ids_of(rivals)) == ([], ids)
    # Which tells the slow one to stand aside of the head of the line the next time.
    assert (mine.lost, rivals.lost) == (3, 0)
    assert {row["claim_id"] for row in mongo_harness.raw("trigger_effects")} == {rivals.claim_id}


@pytest.mark.promise("E25", "E28")
def test_a_late_reclaim_leaves_an_effect_that_a_rival_has_reclaimed_and_claimed(
    mongo_harness: MongoHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its state is the same before and after: only the lease, asked again at the write, tells that it is taken."""
    (effect_id,) = materialize(mongo_harness.acme, 1, now=mongo_harness.now())
    claim(mongo_harness.acme, 1, LEASE, "dead")
    mongo_harness.advance(LEASE + timedelta(seconds=1))
    slow: Any = mongo_harness.acme.effects
    quick, write, claims = mongo_harness.other_process().tenant("acme"), slow._write_unlocked, []

    def stall_and_write(*arguments: Any) -> Any:
        assert quick.effects.reclaim() == 1
        claims.append(claim(quick, 10, LEASE, "rival"))
        return write(*arguments)

    monkeypatch.setattr(slow, "_write_unlocked", stall_and_write)
    assert slow.reclaim() == 0
    (rivals,) = claims
    assert ids_of(rivals) == [effect_id]
    row = mongo_harness.row(effect_id)
    assert (row["claim_id"], row["claimed_by"], row["claims"], row["attempts"]) == (rivals.claim_id, "rival", 2, 1)


@pytest.mark.promise("E25", "E30")
def test_a_single_claim_that_loses_the_oldest_effect_takes_the_next_oldest(mongo_harness, monkeypatch):
    now = mongo_harness.now()
    ids = materialize(mongo_harness.acme, 3, now=now)
    for age, effect_id in enumerate(ids):
        mongo_harness.change("trigger_effects", effect_id, not_before=now - timedelta(seconds=age))
    mine, rivals = claim_that_a_rival_forestalls(mongo_harness, monkeypatch, size=1)
    assert (ids_of(rivals), ids_of(mine), mine.more) == ([ids[2]], [ids[1]], True)


@pytest.mark.promise("E43")
def test_a_read_back_that_misses_acknowledged_effects_waits_for_a_majority(mongo_harness, monkeypatch):
    ids = materialize(mongo_harness.acme, 3, now=mongo_harness.now())
    store, waited = mongo_harness.other_process().tenant("acme"), []
    read = store.effects._read_back
    monkeypatch.setattr(store.effects, "_await_majority", waited.append)
    monkeypatch.setattr(store.effects, "_read_back", lambda *arguments: read(*arguments) if waited else [])
    assert ids_of(claim(store, 10, LEASE)) == ids


def test_a_claim_of_one_takes_another_effect_of_the_same_millisecond_if_a_rival_took_the_first(
    mongo_harness, monkeypatch
):
    effects = [new_effect(number) for number in (2, 1)]
    mongo_harness.acme.effects.materialize(effects, mongo_harness.now())
    mine, rivals = claim_that_a_rival_forestalls(mongo_harness, monkeypatch, size=1)
    assert (ids_of(rivals), ids_of(mine)) == ([effects[0].effect_id], [effects[1].effect_id])


@pytest.mark.promise("E43")
def test_a_claim_that_loses_its_first_effect_and_the_response_for_the_next_reads_it_back(mongo_harness, monkeypatch):
    effects = [new_effect(number) for number in (2, 1)]
    mongo_harness.acme.effects.materialize(effects, mongo_harness.now())
    write = mongo_harness.acme.effects._write_claim

    def lose_the_response(*arguments, **options):
        if write(*arguments, **options):
            raise TransientError("The response was lost")
        return []

    monkeypatch.setattr(mongo_harness.acme.effects, "_write_claim", lose_the_response)
    mine, _ = claim_that_a_rival_forestalls(mongo_harness, monkeypatch, size=1)
    assert ids_of(mine) == [effects[1].effect_id]
