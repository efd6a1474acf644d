"""Reclaiming, shutdown marks, twice-expired effects and settling several claims together, on both stores."""

from datetime import timedelta

import pytest

from outbox_core.common.limits import MAX_STOPPED_WORKERS
from outbox_core.engine.model import states as lifecycle
from outbox_core.engine.store.protocols import Settled
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.base import ACME, OTHER
from tests.harness.examples import by_edge, claim, done, ids_of, materialize, run_record, settle_claim

LEASE = timedelta(seconds=60)
OVER = timedelta(seconds=61)


def claimed(harness, worker="worker-1", first=1, store=None):
    """Create and claim one effect, and return its claim and id."""
    store = store or harness.acme
    (effect_id,) = materialize(store, 1, now=harness.now(), first=first)
    held = claim(store, 1, LEASE, worker)
    assert ids_of(held) == [effect_id]
    return held, effect_id


def expire(harness):
    harness.advance(OVER)
    return harness.acme.effects.reclaim()


def fields(harness, effect_id, *names):
    row = harness.row(effect_id)
    return tuple(row.get(name) for name in names)


@pytest.mark.promise("E28", "E30")
def test_a_reclaim_makes_an_expired_effect_pending_at_its_due_time_and_uses_one_attempt(harness):
    _, effect_id = claimed(harness)
    due_at = harness.row(effect_id)["due_at"]
    assert harness.acme.effects.reclaim() == 0
    assert expire(harness) == 1
    row = harness.row(effect_id)
    assert (row["state"], row["attempts"], row["claims"]) == ("pending", 1, 1)
    assert (row["claim_id"], row["runs_alone"], row["not_before"]) == (None, True, row["due_at"])
    assert row["not_before"] <= due_at
    assert [entry["edge"] for entry in row["history"]] == ["reclaim"]
    assert harness.acme.effects.reclaim() == 0
    assert harness.row(effect_id) == row


@pytest.mark.promise("E26")
def test_an_expired_claim_keeps_its_effect_until_it_is_reclaimed(harness):
    (renewed, first), (settled, second) = claimed(harness), claimed(harness, first=2)
    harness.advance(OVER)
    assert claim(harness.acme, 10, LEASE).effects == ()
    assert harness.acme.effects.renew(renewed, [first], LEASE) == 1
    assert settle_claim(harness.acme.effects, settled, {second: done()}).owned == {second}
    assert harness.acme.effects.reclaim() == 0


@pytest.mark.promise("E26")
@pytest.mark.parametrize("edge", [lifecycle.DONE, lifecycle.RETRY], ids=lambda edge: edge.name)
def test_a_reclaim_fences_out_the_claim_before_another_takes_the_effect(harness, edge):
    stale, effect_id = claimed(harness)
    assert expire(harness) == 1
    before, effects = harness.row(effect_id), harness.acme.effects
    assert effects.renew(stale, [effect_id], LEASE) == 0
    assert effects.release(stale, [effect_id]) == 0
    assert settle_claim(effects, stale, {effect_id: by_edge(edge)}) == Settled(frozenset(), frozenset({effect_id}))
    assert harness.row(effect_id) == before


def test_a_worker_can_leave_its_own_expired_leases_alone(harness):
    (_, own), (_, other) = claimed(harness, "me"), claimed(harness, "gone", first=2)
    harness.advance(OVER)
    assert harness.acme.effects.reclaim(except_worker="me") == 1
    assert (harness.row(own)["state"], harness.row(other)["state"]) == ("claimed", "pending")


@pytest.mark.alone  # Under load, the write passes its half second, and only the rest of the batch is counted.
def test_one_reclaim_takes_at_most_a_batch(harness):
    batch = harness.limits.claim_batch
    materialize(harness.acme, batch + 3, now=harness.now())
    assert [len(claim(harness.acme, batch, LEASE).effects) for _ in range(2)] == [batch, 3]
    assert [expire(harness), harness.acme.effects.reclaim(), harness.acme.effects.reclaim()] == [batch, 3, 0]


@pytest.mark.promise("E28")
@pytest.mark.parametrize("worker", ["stopped", "$claimed_by"])
def test_only_the_effects_of_a_worker_that_was_asked_to_stop_use_no_attempt(harness, worker):
    (_, spared), (_, crashed) = claimed(harness, worker), claimed(harness, "crashed", first=2)
    before = harness.raw("trigger_effects")
    harness.acme.effects.mark_shutdown(worker)
    harness.acme.effects.mark_shutdown("another")
    harness.other.effects.mark_shutdown("crashed")
    assert harness.acme.effects.reclaim() == 0
    assert harness.raw("trigger_effects") == before
    assert expire(harness) == 2
    assert fields(harness, spared, "state", "attempts", "claim_id") == ("pending", 0, None)
    assert not harness.row(spared).get("runs_alone")
    assert fields(harness, crashed, "state", "attempts", "runs_alone") == ("pending", 1, True)


@pytest.mark.promise("E28")
def test_a_shutdown_keeps_the_attempts_of_earlier_crashes(harness):
    _, effect_id = claimed(harness, "crashed")
    expire(harness)
    claim(harness.acme, 1, LEASE, "stopped")
    harness.acme.effects.mark_shutdown("stopped")
    assert expire(harness) == 1
    assert fields(harness, effect_id, "attempts", "runs_alone") == (1, True)


def test_only_the_latest_shutdown_marks_are_kept(harness):
    earlier = [f"worker-{number}" for number in range(MAX_STOPPED_WORKERS)]
    harness.put_raw("tenant_slots", {"_id": ACME, "tenant_id": ACME, "stopped_workers": earlier})
    harness.acme.effects.mark_shutdown("last")
    (tenant,) = harness.raw("tenant_slots")
    assert tenant["stopped_workers"] == [*earlier[1:], "last"]


@pytest.mark.promise("E28")
@pytest.mark.parametrize("shared", [False, True], ids=["tenant", "group"])
def test_a_claim_without_suspects_skips_only_effects_that_expired_twice(harness, shared):
    effects = harness.store.group([ACME, OTHER]).effects if shared else harness.acme.effects

    def take(*, suspects):
        return effects.claim_due(10, worker="worker-1", lease=LEASE, suspects=suspects).effects

    _, suspect = claimed(harness)
    expire(harness)
    assert [(one.effect_id, one.is_suspect) for one in take(suspects=False)] == [(suspect, False)]
    expire(harness)
    (retried,) = materialize(harness.acme, 1, now=harness.now(), first=2)
    harness.change("trigger_effects", retried, attempts=3)
    assert [(one.effect_id, one.is_suspect) for one in take(suspects=False)] == [(retried, False)]
    assert take(suspects=False) == ()
    assert [(one.effect_id, one.is_suspect) for one in take(suspects=True)] == [(suspect, True)]


@pytest.mark.promise("E26", "E35")
def test_claims_that_are_settled_together_each_have_their_own_fence(harness):
    stale, lost = claimed(harness)
    expire(harness)
    claim(harness.acme, 1, LEASE, "successor")
    (first, delivered), (second, retried) = claimed(harness, first=2), claimed(harness, "worker-2", first=3)
    before = harness.row(lost)
    claims = [
        (stale, {lost: done()}),
        (first, {delivered: done(run_record(harness.now(), result=1))}),
        (second, {retried: by_edge(lifecycle.RETRY, LEASE)}),
    ]
    for _ in range(2):  # A repeat after a lost response gives the same answer and writes nothing.
        assert harness.acme.effects.settle_claims(claims) == Settled(frozenset({delivered, retried}), frozenset({lost}))
        assert fields(harness, delivered, "state", "attempts") == ("done", 0)
        assert fields(harness, retried, "state", "attempts") == ("pending", 1)
        assert harness.row(lost) == before
    assert [(run["_id"], run["claim_id"]) for run in harness.raw("runs")] == [(delivered, first.claim_id)]


@pytest.mark.promise("E26")
def test_one_claim_cannot_settle_an_effect_of_another_in_the_same_write(harness):
    (first, one), (second, two) = claimed(harness), claimed(harness, first=2)
    settled = harness.acme.effects.settle_claims([(first, {two: done()}), (second, {one: done()})])
    assert settled == Settled(frozenset(), frozenset({one, two}))
    assert harness.acme.part(MongoAdministeredEffects).counts() == {"claimed": 2}


@pytest.mark.promise("L21")
def test_a_group_settles_the_claims_of_its_own_tenants_only(harness):
    held = [claimed(harness, store=harness.store.tenant(tenant)) for tenant in (ACME, OTHER, "outside")]
    claims = [(one, {effect_id: done()}) for one, effect_id in held[2:]]
    claims += [(one, {effect_id: done(run_record(harness.now()))}) for one, effect_id in held[:2]]
    first, second, outside = (effect_id for _, effect_id in held)
    settled = harness.store.group([ACME, OTHER]).effects.settle_claims(claims)
    assert settled == Settled(frozenset({first, second}), frozenset({outside}))
    assert [row["state"] for row in harness.raw("trigger_effects")] == ["done", "done", "claimed"]
    assert {run["_id"]: run["tenant_id"] for run in harness.raw("runs")} == {first: ACME, second: OTHER}


def test_settling_no_claims_writes_nothing(harness):
    held, _ = claimed(harness)
    for claims in ([], [(held, {})]):
        assert harness.acme.effects.settle_claims(claims) == Settled(frozenset(), frozenset())
