"""Tasks with several limits, whose calls are stored and claimed by hand on either store."""

from outbox_core.engine.limits.charges import Charge, Key
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.controls import Override
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import Flow
from outbox_core.engine.model.outcomes import Delivered, settlement
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.events.transaction import retry_transaction
from outbox_core.subscriptions.bots import Bot


def by_key(limit):
    return limit.using(key=str)


def by_cost(limit):
    return limit.using(cost=1)


class Keyed:
    def __init__(self, harness, **limits):
        self.harness, self.store = harness, harness.store
        self.stored = 0
        self.define(**limits)

    def define(self, **limits):
        self.flows = {name: Flow(limit=limit) for name, limit in limits.items()}
        bots = {name: Bot(bot_id=name, function=print, flow=flow) for name, flow in self.flows.items()}
        self.runtime = self.harness.runtime(bots)

    def queue(self, name):
        return self.flows[name].separate_queue("", name)

    def put(self, name, count=1, tenant="acme", rank=0, **values):
        """Store calls, and return their ids. `values` has a key or a cost for each limit that needs one."""
        charges = tuple(
            Charge(f"#limit:{limit}", Key.of(value))
            if isinstance(value, str)
            else Charge(f"#limit:{limit}", None, value)
            for limit, value in values.items()
        )
        task_ids = [f"t{number:05}" for number in range(self.stored, self.stored + count)]
        self.stored += count
        fields = {"bot_id": name, "message": "{}", "queue": self.queue(name), "rank": rank, "charges": charges}
        self.store.tenant(tenant).effects.enqueue(
            [NewTask(tenant_id=tenant, task_id=one, **fields) for one in task_ids]
        )
        return task_ids

    def claim(self, name, wanted=1, tenant="acme", queue=None, store=None):
        """Claim until a claim gets calls or uncovers none, and return it."""
        admission = Admission(store or self.store, self.runtime, queue or self.queue(name))
        self.last = admission.claim([tenant], wanted)
        while self.last.claim is None and self.last.has_hidden_calls:
            self.last = admission.claim([tenant], wanted)
        return self.last.claim

    def run(self, name, wanted=1, **options):
        """Claim and finish calls, and return their ids."""
        claim = self.claim(name, wanted, **options)
        return self.finish(claim) if claim else []

    def run_lines(self, name, wanted=1):
        return self.run(name, wanted, queue=str(StoredQueue.parse(self.queue(name)).parked))

    def finish(self, claim):
        now = self.harness.now()
        done = {one.effect_id: settlement(one, Delivered(), now, self.harness.limits, 1.0) for one in claim.effects}
        tenant_ids = list({one.tenant_id for one in claim.effects})
        self.store.group(tenant_ids).effects.settle_claims([(claim, done)])
        return [one.task_id for one in claim.effects]

    def parked(self):
        rows = self.harness.raw("trigger_effects", state="pending")
        return sorted(row["event_id"] for row in rows if StoredQueue.parse(row["queue"] or "").is_parked)

    def override(self, key, **values):
        override = Override(values, "ann", "a test", self.harness.now())
        operate = self.store.limiters.operate
        retry_transaction(
            self.harness.acme, self.runtime, lambda opened: operate(key, override, None, opened.transaction)
        )

    def documents(self):
        return sorted(row["_id"] for row in self.harness.raw("limiters"))
