"""Outcomes of several tenants share a transaction, and each keeps its own fence."""

import pytest

from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.job import Result
from outbox_core.engine.model.outcomes import Delivered
from outbox_core.engine.run.jobs import new_job
from outbox_core.engine.settle.held import HeldJobs

pytestmark = pytest.mark.promise("E26", "E57")

TENANTS = ["a", "b", "c", "d"]


@pytest.mark.parametrize("next_id", ["next-{}", "next"])
@pytest.mark.parametrize(
    ("change", "expected"), [({}, [None]), ({"claim_id": "newer"}, []), ({"revoked": True}, [True])]
)
def test_a_lost_or_revoked_task_affects_only_its_own_follow_on(harness, change, expected, next_id):
    store, runtime = harness.store, harness.runtime({})
    effects = store.group(TENANTS).effects
    effects.enqueue([NewTask(tenant_id=one, task_id="first", bot_id="first", message="{}") for one in TENANTS])
    claim = effects.claim_due(4, worker=runtime.worker, lease=runtime.limits.effect_lease)
    held = HeldJobs(store.tenant, runtime, lambda tenant_ids: store.group(tenant_ids).effects)
    for effect in claim.effects:
        job = new_job(runtime, claim, effect)
        held.add([job])
        held.start(job)
        call = NewTask(
            tenant_id=effect.tenant_id, task_id=next_id.format(effect.tenant_id), bot_id="next", message="{}"
        )
        held.finish(job, Result(Delivered(), [call]))
    if change:
        harness.change("trigger_effects", "c|#task|first", **change)
    held.write_outcomes()
    revoked = [
        [row.get("revoked") for row in harness.raw("trigger_effects", bot_id="next", tenant_id=one)] for one in TENANTS
    ]
    assert revoked == [[None], [None], expected, [None]]
