"""A service that has the tasks, and one that calls them only by name."""

from contextlib import ExitStack, closing, contextmanager

from celery import Celery

from outbox_core import install
from outbox_core.tasks.sending.staged_calls import unblock_and_relay


class Services:
    def __init__(self, stack, settings, **options):
        self.app = Celery("shop", broker="memory://", backend="outbox", set_as_current=False)
        self.web = Celery("web", broker="memory://", backend="outbox", set_as_current=False)
        self.outbox = stack.enter_context(closing(install(self.app, settings, durable=["shop.*"], **options)))
        stack.enter_context(closing(install(self.web, settings, durable=["shop.*"], **options)))
        self.runs = []

    def task(self, name="book", **options):
        def book(account, number=0):
            self.runs.append((account, number))
            if number == "fail":
                raise OSError("down")
            return number

        return self.app.task(book, name=f"shop.{name}", shared=False, **options)

    def call(self, *args, name="book", **options):
        return self.web.send_task(f"shop.{name}", args, **options)

    def work(self, tenant="default"):
        outbox = self.outbox
        while True:
            unblock_and_relay(outbox.store, outbox.runtime, [tenant])
            queues = {"", *outbox.store.maintenance.due_queues()}
            if not sum(outbox.run_slice(tenant, queue=queue).claimed for queue in queues):
                return

    def row(self, result):
        return self.effects.find_one({"event_id": result.id})

    @property
    def effects(self):
        return self.outbox.store.database["trigger_effects"]


@contextmanager
def services(settings):
    """Yield a function that takes the options of `install`."""
    with ExitStack() as stack:
        yield lambda **options: Services(stack, settings, **options)
