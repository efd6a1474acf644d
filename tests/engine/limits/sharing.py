"""Tasks that share a limit, and claims for them."""

from datetime import UTC, datetime, timedelta

from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.quotas import Limit
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import Flow
from outbox_core.engine.model.outcomes import Delivered, settlement
from outbox_core.events.transaction import retry_transaction
from outbox_core.subscriptions.bots import Bot

START = datetime(2030, 1, 1, tzinfo=UTC)


class Api:
    """Defines tasks that note their starts. A call's argument is what it passes to `hold_limit`."""

    def __init__(self, app, kit):
        self.app, self.kit = app, kit
        self.starts = []

    def task(self, name, **options):
        def run(task, *holds):
            self.starts.append((name, task.tenant, round((self.kit.now - START).total_seconds())))
            for hold in holds:
                task.hold_limit(hold)

        return self.app.task(name=name, bind=True, **options)(run)

    def times(self, tenant=None):
        return [at for _name, owner, at in self.starts if tenant in {None, owner}]

    @property
    def names(self):
        return "".join(name for name, *_ in self.starts)


def call(task, count, **options):
    return [task.apply_async(**options) for _ in range(count)]


class Sharing:
    """Claims by hand for the names "a", "b" and "c", as workers of separate queues would."""

    def __init__(self, harness, **values):
        self.harness = harness
        flow = Flow(limit=Limit("api", **values))
        self.runtime = harness.runtime({name: Bot(bot_id=name, function=print, flow=flow) for name in "abc"})
        self.stored = 0

    def put(self, name, count=3, tenant="acme"):
        numbers = range(self.stored, self.stored + count)
        self.stored += count
        calls = [
            NewTask(tenant_id=tenant, task_id=f"t{number}", bot_id=name, message="{}", queue=f"#limit:{name}")
            for number in numbers
        ]
        self.harness.store.tenant(tenant).effects.enqueue(calls)

    def claim(self, name, wanted=1, tenant="acme", store=None):
        self.last = Admission(store or self.harness.store, self.runtime, f"#limit:{name}").claim([tenant], wanted)
        return self.last.claim

    def finish(self, claim):
        now = self.harness.now()
        done = {one.effect_id: settlement(one, Delivered(), now, self.harness.limits, 1.0) for one in claim.effects}
        self.harness.store.tenant(claim.effects[0].tenant_id).effects.settle_claims([(claim, done)])

    def override(self, key, override):
        limiters = self.harness.store.limiters
        retry_transaction(
            self.harness.acme, self.runtime, lambda one: limiters.operate(key, override, None, one.transaction)
        )

    def hold(self, key="#limit:api", **length):
        self.harness.acme.effects.hold_limiter(key, timedelta(**length), "a test")
