"""An application whose events start tasks, bots and a workflow, for two tenants."""

import time

from celery import Celery

from outbox_core import DefinitiveError, DurableTask, Match, bot, install

app = Celery("shop", backend="outbox", task_cls=DurableTask, set_as_current=False)
outbox = install(app)


@app.task(name="shop.charge")
def charge(order):
    time.sleep(0.1 * order)
    return order


@app.task(name="shop.fulfil", bind=True, on=Match(types=["order.placed"]))
def fulfil(self, event):
    self.step.run("pick", time.sleep, 0.3)
    self.step.sleep("cool-off", 2)
    return self.step.call("charge", charge.s(event["data"]["order"]))


@app.task(name="shop.export")
def export(seconds):
    time.sleep(seconds)


@bot("crm")
def crm(_run):
    raise DefinitiveError("the CRM answered <b>403</b>")


if __name__ == "__main__":
    outbox.declare_subscriptions()
    for tenant in ("acme", "globex"):
        outbox.subscribe(tenant, "sync", "crm", types=["order.placed"])
        outbox.subscribe(tenant, "rush", "crm", sources=["board"], labels=["rush"], consume_labels=["rush"])
        for order in (1, 2, 3):
            outbox.publish("order.placed", {"order": order}, tenant=tenant, event_id=f"order-{order}")
            export.apply_async((600,), countdown=3_600, tenant=tenant, task_id=f"export-{order}")
