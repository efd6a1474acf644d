"""One bot with flow options on either store, and workers that are driven step by step."""

from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.limiters import Offer, Permit, PermitRequest
from outbox_core.engine.limits.quotas import Quota
from outbox_core.engine.model.flow import Flow
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.run.slice import run_slice
from outbox_core.engine.store.unblocking import unblock
from outbox_core.events.append import append_events, new_event
from outbox_core.events.subscriptions import Subscription
from outbox_core.events.transaction import retry_transaction
from outbox_core.operations.explain.targets import explain
from outbox_core.subscriptions.bots import Bot
from outbox_core.subscriptions.drain import drain_tenant
from outbox_core.subscriptions.subscribing import add_subscription
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

LIMITED = "#limit:work"


def first_letter(event):
    return event.event_id[0]


def run_queues(store, runtime, tenant):
    """Do one sweep's work for a tenant."""
    if tenant in store.maintenance.tenants_to_unblock():
        unblock(store.tenant(tenant).effects, runtime.hints)
    for queue in ("", *(queue for queue, tenants in store.maintenance.due_queues().items() if tenant in tenants)):
        run_slice(store.tenant(tenant), runtime, queue, Admission.of(store, runtime, queue))


class World:
    def __init__(self, harness):
        self.harness, self.store = harness, harness.store
        self.ran, self.errors = [], {}
        self.define()

    def define(self, **options):
        self.runtime = self.harness.runtime({"work": Bot(bot_id="work", function=self._run, flow=Flow(**options))})

    def _run(self, run):
        self.ran.append(run.event.event_id)
        if error := self.errors.pop(run.event.event_id, None):
            raise error

    def append(self, event_ids, tenant="acme", **subscription):
        store = self.store.tenant(tenant)
        add_subscription(store, Subscription(tenant_id=tenant, sub_id="s", bot_id="work", **subscription))
        events = [new_event(self.harness.entropy, type="t", event_id=one) for one in event_ids.split()]
        append_events(store, self.runtime, events)
        drain_tenant(store, self.runtime)

    def work(self, tenant="acme"):
        before = len(self.ran)
        run_queues(self.store, self.runtime, tenant)
        return self.ran[before:]

    def claim(self, tenant="acme", store=None):
        """Claim under the limit, and leave the effect running."""
        return Admission(store or self.store, self.runtime, LIMITED).claim([tenant], 1).claim

    def operate(self, action, event_id):
        store, request = self.harness.acme, operator_request("me", "test", self.harness.entropy.token())
        effect_ids = [f"acme|{event_id}|s"]
        change = getattr(store.part(MongoAdministeredEffects), action)
        assert retry_transaction(store, self.runtime, lambda opened: change(opened.transaction, effect_ids, request))

    def row(self, event_id):
        return self.harness.row(f"acme|{event_id}|s")

    def why(self, event_id):
        return explain(self.harness.acme, self.harness.limits, (), effect=f"acme|{event_id}|s").verdict


def use_limiter(store, key, claim_id="claim"):
    """Ask for five starts at one an hour, and return how many were granted."""
    offers = [Offer(Permit(f"acme|{claim_id}|{number}", claim_id, store.maintenance.now())) for number in range(5)]
    request = PermitRequest(
        quota=Quota("work", rate_limit="1/h"), tenant_id="acme", queue=LIMITED, count=5, offers=offers
    )
    return sum(permit.claim_id == claim_id for permit in store.limiters.grant({key: request})[key].permits)
