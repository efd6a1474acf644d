"""A claim records whether a concurrency of 1 is in force, so that a worker which loses MongoDB ends the run."""

import pytest

from outbox_core import Limit
from tests.engine.limits.keyed import Keyed, by_key

pytestmark = [pytest.mark.usefixtures("own_limits"), pytest.mark.promise("F01")]


def locks(keyed, **options):
    return [effect.holds_lock for effect in keyed.claim("post", **options).effects]


@pytest.mark.parametrize("scope", [{}, {"per_tenant": True}, {"per_key": True}, {"until": "finished"}])
@pytest.mark.parametrize("concurrency", [1, 2])
def test_only_a_concurrency_of_one_is_a_lock(harness, scope, concurrency):
    ledger = Limit("ledger", concurrency=concurrency, **scope)
    keyed = Keyed(harness, post=[Limit("api", rate_limit="9/s"), by_key(ledger) if ledger.per_key else ledger])
    keyed.put("post", **({"ledger": "ann"} if ledger.per_key else {}))
    assert locks(keyed) == [concurrency == 1]


@pytest.mark.parametrize(("declared", "overridden"), [(1, 3), (3, 1)])
def test_an_override_decides_for_its_own_tenant(harness, declared, overridden):
    ledger = Limit("ledger", concurrency=declared, per_tenant=True)
    keyed = Keyed(harness, post=ledger)
    keyed.override(ledger.quota.limiter_key("acme"), concurrency=overridden)
    for tenant, concurrency in (("acme", overridden), ("globex", declared)):
        keyed.put("post", tenant=tenant)
        assert locks(keyed, tenant=tenant) == [concurrency == 1]


def test_a_call_that_resumes_with_a_lasting_permit_still_holds_the_lock(harness):
    keyed = Keyed(harness, post=Limit("ledger", concurrency=1, until="finished"))
    keyed.put("post")
    claim = keyed.claim("post")
    (effect,) = claim.effects
    harness.acme.effects.release(claim, [effect.effect_id])
    assert locks(keyed, queue=str(effect.queue)) == [True]
