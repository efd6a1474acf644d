"""A worker whose claims a test drives step by step."""

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from outbox_core.engine.run.jobs import accept_claim
from outbox_core.engine.settle.held import HeldJobs
from outbox_core.engine.settle.recovery import Recovery
from outbox_core.errors import TransientError
from outbox_core.subscriptions.bots import Bot
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.base import ACME
from tests.harness.examples import subscription
from tests.harness.faults import FaultyStore
from tests.simulation.play import append, drain_whole

LEASE = timedelta(seconds=30)


class Worker:
    def __init__(self, harness, name, *faults):
        self.harness = harness
        runtime = harness.runtime({"bot": Bot(bot_id="bot", function=print)}, effect_lease=LEASE)
        self.runtime = replace(runtime, worker=name)
        self.store = store = FaultyStore(harness.store, *faults)
        self.held = HeldJobs(store.tenant, self.runtime, lambda tenant_ids: store.group(tenant_ids).effects)
        self.recovery = Recovery(harness.store, self.runtime, self.held, lambda: None)

    def claim(self, tenant_id=ACME):
        """Store an effect and claim it, without holding it."""
        tenant = self.harness.store.tenant(tenant_id)
        add_subscription(tenant, subscription("s", tenant=tenant_id))
        append(tenant, self.runtime, self.harness.entropy.token())
        drain_whole(tenant, self.runtime)
        return tenant.effects.claim_due(1, worker=self.runtime.worker, lease=LEASE)

    def accept(self, claim):
        (job,) = accept_claim(self.store.tenant, self.runtime, self.held, claim, {})
        return job

    def start(self, tenant_id=ACME):
        job = self.accept(self.claim(tenant_id))
        assert self.held.start(job)
        return job

    def recover_for(self, seconds):
        while seconds > 0:
            wait_s = 0.5
            with suppress(TransientError):
                wait_s = self.recovery.step()
            wait_s = min(wait_s + 0.002, seconds)
            self.harness.advance(timedelta(seconds=wait_s))
            seconds -= wait_s
