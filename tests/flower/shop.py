"""An application with ten durable tasks, and calls that leave them in every state."""

import logging
import random
import time
from datetime import timedelta

from celery import Celery, chain, chord
from celery.schedules import crontab

from outbox_core import DurableTask, install

app = Celery("shop", backend="outbox", task_cls=DurableTask, set_as_current=False)
app.conf.task_routes = {"shop.send_*": {"queue": "mail"}, "shop.export_*": {"queue": "exports"}}
app.conf.beat_schedule = {
    "nightly-export": {"task": "shop.export_ledger", "schedule": crontab(minute=30, hour=2), "args": ["yesterday"]},
    "stock": {"task": "shop.reserve_stock", "schedule": timedelta(minutes=5), "kwargs": {"order": 0}},
}
install(app)


def work(seconds):
    time.sleep(seconds * random.uniform(0.5, 2))  # noqa: S311


@app.task(name="shop.charge_card")
def charge_card(order, amount, **card):
    logging.getLogger("shop").warning("charging order %s with card_token=%r", order, card.get("card_token"))
    work(0.03)
    if amount > 500:
        raise TimeoutError(f"the payment gateway did not answer for order {order}")
    return {"payment": f"pay-{order}"}


@app.task(name="shop.reserve_stock")
def reserve_stock(*_, order):
    return order


@app.task(name="shop.send_receipt")
def send_receipt(*_, order, to):
    work(0.01)
    return f"receipt {order} for {to}"


@app.task(name="shop.send_reminder")
def send_reminder(cart):
    return cart


@app.task(name="shop.sync_crm", bind=True)
def sync_crm(self, customer):
    if customer % 5 == 0:
        raise self.retry(exc=ConnectionError("the CRM answered 503"), countdown=7_200)


@app.task(name="shop.resize_image")
def resize_image(path, width):
    work(0.05)
    if not path.endswith(".jpg"):
        raise ValueError(f"{path} is not an image")
    return width


@app.task(name="shop.build_gallery")
def build_gallery(widths, product):
    return {product: widths}


@app.task(name="shop.import_catalog", bind=True)
def import_catalog(self, supplier, rows):
    for row in range(0, rows, 10):
        self.update_state(state="PROGRESS", meta={"row": row, "of": rows})
        time.sleep(1)
    return supplier


@app.task(name="shop.export_ledger")
def export_ledger(day):
    return day


@app.task(name="shop.fulfil", bind=True)
def fulfil(self, order):
    self.step.run("pick", lambda: {"shelf": "B4"})
    self.step.call("charge", charge_card.s(order, 40))
    if damage := self.step.wait_for("packed", timeout=timedelta(days=2)):
        raise RuntimeError(f"the parcel is {damage}")
    return self.step.run("ship", str, order)


def fill():
    """Make 400 calls. No worker is meant to consume the queue `exports`."""
    for supplier in ("northwind", "contoso"):
        import_catalog.apply_async((supplier, 40_000), task_id=f"import-{supplier}")
    steps = (
        reserve_stock.si(order=900).set(task_id="chain-reserve"),
        charge_card.si(900, 990).set(task_id="chain-charge"),
        send_receipt.si(order=900, to="c900@example.com").set(task_id="chain-receipt"),
    )
    chain(*steps).delay()
    images = [resize_image.s(path, 800) for path in ("front.jpg", "back.jpg", "side.jpg", "manual.pdf")]
    chord(images, build_gallery.s(product="lamp").set(task_id="gallery")).delay()
    for order in range(901, 904):
        fulfil.apply_async((order,), task_id=f"fulfil-{order}")
    for order in range(101, 191):
        reserve_stock.delay(order=order)
        charge_card.delay(order, 990 if order % 9 == 0 else 25, card_token="tok-hunter2")  # noqa: S106
        send_receipt.delay(order=order, to=f"c{order}@example.com")
    send_receipt.apply_async(kwargs={"order": 17, "to": "c17@example.com"}, task_id="receipt-17")
    for number in range(30):
        sync_crm.delay(customer=2_000 + number)
        resize_image.delay(f"photo-{3_000 + number}.jpg", 400)
        send_reminder.apply_async(kwargs={"cart": 4_000 + number}, countdown=7_200 + 600 * number)
    for number in range(26):
        export_ledger.delay(f"batch-{5_000 + number}")


if __name__ == "__main__":
    app.set_default()
    fill()
