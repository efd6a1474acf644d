"""A Django project with its own Celery app and Sentry, loaded by the workers of test_host_application.py."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import sentry_sdk
from celery import Celery, shared_task, signals

from outbox_core import bot, observer

FOLDER = Path(os.environ["OUTBOX_TEST_FOLDER"])
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": FOLDER / "db.sqlite3"}}

os.environ.setdefault("DJANGO_SETTINGS_MODULE", __name__)
app = Celery("shop") if "CELERY_BROKER_URL" in os.environ else None


def record(name, line):
    with (FOLDER / name).open("a") as file:
        file.write(f"{line}\n")


class FileTransport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) and "exception" in event:
            error = event["exception"]["values"][-1]
            own = [frame["function"] for frame in error["stacktrace"]["frames"] if frame["module"] == __name__]
            tags = [name for name in event.get("tags", {}) if name.startswith("run-")]
            record("sentry", f"{error['type']} {own[-1]} {len(tags)}")


sentry_sdk.init(transport=FileTransport())


@signals.task_postrun.connect
def after_task(task, state, **_):
    if not task.name.startswith("outbox."):
        record("postrun", f"{task.name} {state}")


@shared_task(name="shop.mail", ignore_result=True)
def mail():
    pass


@bot("send")
def send(_run):
    @shared_task(name="shop.late", ignore_result=True)
    def defined_after_start():
        pass

    defined_after_start.delay()
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: mail.apply_async(queue="mail")).result()
    return mail.delay()


@observer("notify", start="beginning")
def notify(_observation):
    mail.apply_async(queue="observed")


@bot("query")
def query(_run):
    from django.db import connection  # noqa: PLC0415 - after the settings

    record("connections", "open" if connection.connection else "closed")
    connection.ensure_connection()


@bot("exits")
def exits(run):
    sentry_sdk.set_tag(f"run-{run.event.seq}", "yes")
    sys.exit("no template")
