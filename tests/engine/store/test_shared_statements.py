"""Writes that save a command: a claim without a read, outcomes of several claims, and a launch with its call."""

from dataclasses import replace
from datetime import timedelta

import pytest

from outbox_core.engine.model.effect import Holder, NewTask, Reservation
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.engine.store.effects_codec import EFFECTS, decode_effect
from outbox_core.engine.workflows.steps import Signal
from tests.harness.base import ACME
from tests.harness.examples import claim, done, ids_of, materialize, new_effect

pytestmark = pytest.mark.promise("T04")

LEASE = timedelta(seconds=60)


def call(task_id):
    return NewTask(tenant_id=ACME, task_id=task_id, bot_id="task", message='{"args": ["$x"]}')


def inserted(harness, *task_ids):
    harness.acme.effects.enqueue(list(map(call, task_ids)))
    return harness.raw(EFFECTS)


def claim_from(harness, documents):
    rows = [{"_id": one["_id"], "document": one} for one in documents]
    reserved = Reservation("announced", rows, harness.now())
    return harness.acme.effects.claim_due(len(rows), worker="worker", lease=LEASE, reserved=reserved)


@pytest.mark.parametrize("task_ids", ["a", "abc"])
def test_effects_that_are_claimed_without_a_read_equal_their_documents(harness, monkeypatch, task_ids):
    monkeypatch.setattr(MongoEffectStore, "_read_back", None)
    claimed = claim_from(harness, inserted(harness, *task_ids))
    assert list(claimed.effects) == [decode_effect(row) for row in harness.raw(EFFECTS, claim_id="announced")]
    assert len(claimed.effects) == len(task_ids)


@pytest.mark.parametrize("task_ids", ["a", "abc"])
@pytest.mark.parametrize("change", ["revoked", "signalled", "moved", "merged"])
def test_an_effect_that_has_changed_since_its_insert_is_left_to_another_claim(harness, change, task_ids):
    effects = harness.acme.effects
    documents = inserted(harness, *task_ids)
    if change == "revoked":
        effects.revoke(["a"])
    elif change == "signalled":
        assert effects.deliver(effects.recipient("a"), [Signal("id", "go", "1")])
    else:
        fields = {"queue": "mail"} if change == "moved" else {"message": "{}", "merged_calls": 1}
        harness.change(EFFECTS, documents[0]["_id"], **fields)
    claimed = claim_from(harness, documents)
    assert ([effect.task_id for effect in claimed.effects], claimed.lost) == (list(task_ids[1:]), 1)
    assert harness.row(documents[0]["_id"])["state"] == "pending"


def test_outcomes_that_share_a_statement_are_each_fenced_by_their_own_claim(harness):
    materialize(harness.acme, 3, now=harness.now())
    claims = [claim(harness.acme, 1, LEASE) for _ in range(3)]
    lost, *kept = (ids_of(one)[0] for one in claims)
    harness.change(EFFECTS, lost, claim_id=claims[1].claim_id)
    settled = harness.acme.effects.settle_claims([(one, {ids_of(one)[0]: done()}) for one in claims])
    assert (settled.owned, harness.row(lost)["state"]) == (set(kept), "claimed")


@pytest.mark.parametrize(("existing", "new"), [("", ["launch", "task"]), ("launch", []), ("task", ["launch"])])
def test_a_call_is_inserted_only_after_its_new_launch(harness, existing, new):
    effects, now = harness.acme.effects, harness.now()
    launch = new_effect(1, tenant=ACME)
    if existing == "launch":
        effects.materialize([launch], now)
    elif existing == "task":
        effects.enqueue([call("a")])
    new_ids = effects.materialize([replace(launch, holder=Holder("own", "worker", now + LEASE), call=call("a"))], now)
    claimed = harness.raw(EFFECTS, claim_id="own")
    assert (sorted(row["kind"] for row in claimed), {row["_id"] for row in claimed}) == (new, new_ids)
