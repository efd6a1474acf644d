"""The application in the manual's screenshots. As a program, it places orders for two tenants."""

import os
import signal
import sys
import time

from celery import Celery, group

from outbox_core import Match, install
from tests.waiting import wait_until

app = Celery("shop", backend="outbox")
app.conf.task_routes = {"shop.send_*": {"queue": "mail"}}
outbox = install(app, durable=["shop.*"])
PLACED = Match(types=["order.placed"])


@app.task(name="shop.charge_card")
def charge_card(order, amount):
    time.sleep(0.05 + order % 7 / 30)
    if order % 40 == 29:
        raise TimeoutError(f"the payment gateway did not answer for order {order}")
    return {"payment": f"pay-{order}", "amount": amount}


@app.task(name="shop.send_receipt", on=PLACED)
def send_receipt(_event):
    time.sleep(0.03)


@app.task(name="shop.sync_crm", bind=True, on=PLACED)
def sync_crm(self, event):
    if event["data"]["order"] % 22 == 0:
        raise self.retry(exc=ConnectionError("the CRM answered 503"), countdown=1_800)


@app.task(name="shop.send_reminder", on=Match(types=["cart.left"]))
def send_reminder(order):
    return order


@app.task(name="shop.print_label")
def print_label(parcel):
    time.sleep(0.1)
    return f"label-{parcel}"


@app.task(name="shop.fulfil", bind=True)
def fulfil(self, order):
    self.step.run("pick", time.sleep, 0.8)
    self.step.sleep("cool-off", 2)
    self.step.call("charge", charge_card.s(order, 40))
    self.step.call("label", group(print_label.s(parcel) for parcel in range(40)))
    self.step.wait_for("packed")
    self.step.run("ship", time.sleep, 0.6)
    return "shipped"


@app.task(name="shop.translate_page", bind=True, rate_limit="3/s")
def translate_page(self, page):
    time.sleep(0.7)
    self.output.write(f"Page {page} has {12 + page % 9} products.")


def is_first(step):
    """Return whether a step is tried for the first time."""
    with app.connection_for_write() as broker:
        return broker.default_channel.client.incr(f"tries-{step}") == 1


@app.task(name="shop.publish_catalogue", bind=True)
def publish_catalogue(self, language):
    def download():
        time.sleep(2)
        if is_first("download"):
            raise ConnectionError("the supplier answered 503")
        self.output.write("The catalogue has 200 pages.")

    def split():
        time.sleep(3)
        if is_first("split"):
            os.kill(os.getpid(), signal.SIGKILL)
        return 200

    self.step.using(autoretry_for=(ConnectionError,), retry_backoff=2, retry_jitter=False).run("download", download)
    pages = self.step.run("split", split)
    self.step.wait_for("approved")
    self.step.set_progress(f"Translating the catalogue into {language}")
    self.step.call("translate", group(translate_page.s(page) for page in range(pages)))


@app.task(name="shop.release_stock")
def release_stock(order):
    time.sleep(0.2)
    return f"released-{order}"


@app.task(name="shop.refund")
def refund(order):
    time.sleep(0.1)
    raise TimeoutError(f"the payment gateway did not answer for order {order}")


@app.task(name="shop.preorder", bind=True)
def preorder(self, order):
    self.step.add_undo("reserve", release_stock.si(order))
    self.step.run("reserve", time.sleep, 0.4)
    self.step.add_undo("charge", refund.si(order))
    self.step.call("charge", charge_card.s(order, 40))
    self.step.wait_for("in stock")


@app.task(name="shop.look_up", bind=True)
def look_up(self, source, turn):
    time.sleep(0.05)
    self.output.write({"source": source, "matches": turn % 3})
    return turn % 3


@app.task(name="shop.assistant", bind=True)
def assistant(self, question):
    def think(turn):
        for word in f"Step {turn} for '{question}': I will check the orders and the stock.".split():
            self.output.write(f"{word} ")
            time.sleep(0.02)

    for turn in range(1, 9):
        self.step.run("model", think, turn)
        if turn in {3, 8}:
            self.step.wait_for("approval")
        self.step.call("tools", group(look_up.s(source, turn) for source in ("orders", "stock")))


def start_assistants():
    """Leave a customer's agents waiting in their third and last turns."""
    for number, question in enumerate(("Where is order 17?", "Can I return order 12?"), 1):
        assistant.apply_async((question,), task_id=f"chat-{number}", tenant="acme", tags={"user": 42, "plan": "pro"})
    outbox.signal("chat-1", "approval", "yes", tenant="acme")
    wait_until(lambda: outbox.find_tasks(step="approval #2").page().tasks, 120, "the last turn")


def start_catalogue():
    """Return while a workflow's group is running."""
    publish_catalogue.apply_async(("French",), task_id="catalogue-fr", tenant="acme", tags={"user": 42})
    wait_until(lambda: outbox.progress("catalogue-fr").step == "approved", 120, "the wait")
    time.sleep(6)
    outbox.signal("catalogue-fr", "approved", "yes", tenant="acme")
    wait_until(lambda: outbox.progress("catalogue-fr").done >= 70, 120, "the first pages")


def cancel_preorder():
    """Cancel a workflow that waits, and wait until its last undo has ended."""
    preorder.apply_async((31,), task_id="preorder-31", tenant="acme")
    wait_until(lambda: "in stock" in outbox.task("preorder-31").task.waits_for, 120, "the wait")
    outbox.find_tasks("preorder-31").change("cancel", by="support", why="the customer has withdrawn")
    wait_until(lambda: outbox.task("preorder-31").undos[-1].state == "succeeded", 120, "the undos")


if __name__ == "__main__" and sys.argv[1:] == ["undo"]:
    cancel_preorder()
elif __name__ == "__main__" and sys.argv[1:] == ["agent"]:
    start_assistants()
elif __name__ == "__main__" and sys.argv[1:] == ["catalogue"]:
    start_catalogue()
elif __name__ == "__main__":
    for order in (17, 18, 19):
        fulfil.apply_async((order,), task_id=f"fulfil-{order}", tenant="acme", tags={"user": 25 + order})
    for order in range(101, 221):
        tenant = "acme" if order % 3 else "globex"
        charge_card.apply_async((order, 25), tenant=tenant, tags={"user": order % 67})
        send_reminder.apply_async((order,), countdown=86_400, tenant=tenant)
        outbox.publish("order.placed", {"order": order}, subject=order, event_id=f"order-{order}", tenant=tenant)
        if order == 150:
            outbox.signal("fulfil-17", "packed", "warehouse", tenant="acme")
        time.sleep(0.2)
    wait_until(lambda: outbox.task_summary().total.succeeded == 475, 120, "the workers' figures")
