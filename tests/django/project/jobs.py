from contextlib import nullcontext

from celery import shared_task
from django.db import transaction
from orders.models import Order
from orders.tasks import task

from outbox_core import DurableTask

seen = []


@shared_task(name="orders.note")
def note(value):
    seen.append(value)
    return value


@shared_task
def ordinary(): ...


@shared_task(name="orders.flaky", bind=True)
def flaky(self):
    with transaction.atomic():
        note.delay(f"try {self.request.retries}")
        if not self.request.retries:
            raise self.retry(countdown=1)
    return "done"


@shared_task(name="orders.replaced", bind=True)
def replaced(self):
    with transaction.atomic():
        return self.replace(note.s("replacement"))


@shared_task(bind=True)
def ordinary_replaced(self):
    with transaction.atomic():
        return self.replace(note.s("replacement"))


class Handled(DurableTask):
    def on_failure(self, *_):
        with transaction.atomic():
            note.delay("undone")
            transaction.set_rollback(True)
        note.delay("handled")


@shared_task(base=Handled)
def failing():
    with transaction.atomic():
        note.delay("undone")
        raise KeyError("x")


@shared_task(name="orders.waiting", bind=True)
def waiting(self):
    seen.append(self.step.wait_for("go"))


@shared_task(name="orders.parent", bind=True)
def parent(self):
    self.step.call("child", note.s("child"))
    seen.append("parent")


@task
def echo(value, other=None):
    seen.append(value)
    return (value, other)


@task
def broken():
    raise ValueError("no")


@task(takes_context=True)
async def counting(context):
    return [context.attempt, context.task_result.id, await Order.objects.acount()]


@task(backend="dummy")
def elsewhere():
    return ["moved"]


@shared_task(name="orders.booking", bind=True)
def booking(self, inside):
    with transaction.atomic() if inside else nullcontext():
        self.step.run("record", transaction.atomic(lambda: seen.append(inside)))
