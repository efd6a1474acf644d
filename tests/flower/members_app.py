"""An application whose subscribers publish further events."""

from celery import Celery

from outbox_core import DurableTask, Match, install

app = Celery("members", backend="outbox", task_cls=DurableTask, set_as_current=False)
outbox = install(app)


@app.task(name="members.welcome", on=Match(types=["member.joined"]))
def welcome(event):
    outbox.publish("mail.sent", {"template": "<b>welcome</b>"}, event_id=f"mail-for-{event['event_id']}")


@app.task(name="members.sync", on=Match(types=["member.joined"]), ordering_key=lambda event: event["subject"])
def sync(event):
    raise ValueError(f"the CRM has no {event['subject']}")
