"""An application, and one sample of everything that commands and pages show."""

from celery import Celery, chord

from outbox_core import DefinitiveError, DurableTask, Limit, Match, install
from tests.harness.lifecycle import begun, tell_many
from tests.harness.surroundings import as_observed

QUEUE = "celery"
COPIED = "copy-00000"
"""The documents that contain this text are the ones that `history` multiplies."""


def build():
    app = Celery("shop", broker="memory://", backend="outbox", task_cls=DurableTask, set_as_current=False)
    install(app)

    def succeed(*_, **__):
        return 1

    def fail(*_):
        raise DefinitiveError("declined")

    def approve(self, signal="approval"):
        self.output.write("checking")
        self.step.run("check", int)
        return self.step.wait_for(signal)

    for name in ("receipt", "remind", "bulk", "notify"):
        app.task(succeed, name=name, shared=False)
    app.task(succeed, name="limited", limit=Limit("mail", concurrency=2), shared=False)
    app.task(succeed, name="confirm", on=Match(types=["order.placed"]), shared=False)
    app.task(succeed, name="track", on=Match(types=["page.viewed"]), shared=False)
    app.task(fail, name="charge", shared=False)
    app.task(approve, name="approve", bind=True, shared=False)
    return app


def store_samples(app):
    """Store and run the work that the commands select, and then the work that is multiplied."""
    outbox = app.outbox
    outbox.declare_subscriptions()
    _store_selected(app)
    _run(outbox)
    _store_copied(app)
    _run(outbox)


def _store_selected(app):
    outbox = app.outbox
    tasks = app.tasks
    for number in range(1, 9):
        tasks["receipt"].apply_async((f"order{number}",), task_id=f"done-{number}")
        tasks["charge"].apply_async(task_id=f"failed-{number}", tags={"user": 42})
        tasks["remind"].apply_async(task_id=f"later-{number}", countdown=86_400, tags={"user": 42})
    tasks["approve"].apply_async(task_id="suspended", tags={"user": 42, "plan": "pro"})
    for task_id in ("woken-1", "woken-2"):
        tasks["approve"].apply_async(("review",), task_id=task_id)
    tasks["limited"].apply_async(countdown=86_400)
    members = [tasks["receipt"].s().set(task_id=f"member-{number}") for number in range(3)]
    chord(members, tasks["receipt"].s().set(task_id="body"), app=app, task_id="group").delay()
    outbox.schedule_task("yearly", tasks["remind"].s(), every="300d")
    for tenant in ("default", "acme", "leaving"):
        outbox.subscribe(tenant, "own", "notify", types=["order.placed"])
        for number in range(1, 4):
            event_id = f"{tenant}-{number}"
            outbox.publish("order.placed", {"order": event_id}, tenant=tenant, event_id=event_id, subject=event_id)
    tasks["remind"].apply_async(tenant="acme", countdown=86_400)
    store = outbox.tenant("default")
    as_observed(store).consumers.dead_letter(
        begun(store), tell_many(store, 2)[0], read=0, attempts=10, failure_class="KeyError"
    )


def _store_copied(app):
    outbox = app.outbox
    bulk = app.tasks["bulk"]
    bulk.apply_async(task_id=f"finished-{COPIED}", tags={"plan": "pro"})
    bulk.apply_async(task_id=f"scheduled-{COPIED}", countdown=86_400)
    bulk.apply_async(task_id=f"waiting-{COPIED}", queue="backlog")
    outbox.publish("page.viewed", {}, event_id=f"event-{COPIED}", subject=f"page-{COPIED}")
    tenant = f"tenant-{COPIED}"
    outbox.subscribe(tenant, "theirs", "bulk", types=["user.joined"])
    outbox.publish("user.joined", {}, tenant=tenant, event_id=f"joined-{COPIED}")


def _run(outbox):
    for tenant in list(outbox.tenants()):
        outbox.drain_tenant(tenant)
        for queue in ("", QUEUE) * 3:
            outbox.run_slice(tenant, queue=queue)
