"""A Celery app with the libraries and hooks that applications rely on. Each notes what it sees."""

import json
import os
from contextlib import asynccontextmanager
from pathlib import Path

import django
import flask
import sentry_sdk
from celery import signals
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.transport import Transport
from tenant_schemas_celery.app import CeleryApp
from tenant_schemas_celery.task import TenantTask

from outbox_core import install


def note(name, kind, value=None):
    with Path(os.environ["NOTES"]).open("a") as notes:
        notes.write(json.dumps([name, kind, value]) + "\n")


class NotingTransport(Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) and "task" in event.get("tags", {}):
            note(event["tags"]["task"], "sentry", event["exception"]["values"][-1]["type"])


class Base(TenantTask):
    def __call__(self, *args, **kwargs):
        with site.app_context():
            flask.g.task = self.name
            try:
                return super().__call__(*args, **kwargs)
            except Exception as error:
                if "has_run" in flask.g:
                    note(self.name, "raised", type(error).__name__)
                raise

    def apply_async(self, *args, **options):
        note(self.name, "apply_async")
        return super().apply_async(*args, **{**options, "serializer": "pickle"})


def connect(signal):
    def receiver(sender, **_):
        if job := sender.request.get("job"):
            note(job, "signal", signal.name)

    signal.connect(receiver, weak=False)


@signals.before_task_publish.connect
def open_job(sender, headers, body, **_):
    headers.setdefault("job", body[1]["task"]["task"] if sender.endswith("starmap") else sender)
    headers["site"] = "europe"


@asynccontextmanager
async def lifespan():
    yield "client"


sentry_sdk.init(
    dsn="http://key@sentry.invalid/1",
    transport=NotingTransport,
    default_integrations=False,
    integrations=[CeleryIntegration(), DedupeIntegration()],
)
trace.set_tracer_provider(TracerProvider())
CeleryInstrumentor().instrument()
for each in (signals.task_prerun, signals.task_success, signals.task_failure, signals.task_postrun):
    connect(each)

site = flask.Flask("site")
app = CeleryApp("ways", backend="outbox")
app.conf.accept_content = ["json", "pickle"]
outbox = install(app, durable=["*"], periodic=True, lifespan=lifespan)
django.setup()
