"""The workflow of a job: wait for approval, translate each line, and bill the tenant."""

import httpx
from celery import group, shared_task
from config.celery import outbox
from django.conf import settings
from django.db import OperationalError, transaction
from django.db.models import F

from jobs.models import Job, Line, Status, Tenant
from outbox_core import Limit, RetryLater, StepTimeoutError

translator = Limit("translator", concurrency=2)


@shared_task(bind=True, autoretry_for=(OperationalError,), retry_backoff=5)
def process_job(self, job_id):
    if self.step.run("is-done", is_done, job_id):
        return
    try:
        approved = self.step.wait_for("decision", timeout="3d")
    except StepTimeoutError:
        if self.step.run("expire", expire, job_id):
            return
        # The user decided at the last moment, and the signal has yet to arrive.
        approved = self.step.wait_for("decision")
    if not approved:
        return
    line_ids = self.step.run("list-lines", list_lines, job_id)
    self.step.call("translate", group(translate_line.s(line_id) for line_id in line_ids))
    with transaction.atomic():
        outbox.run_once("bill", bill, job_id)


def is_done(job_id):
    return Job.objects.filter(id=job_id, status=Status.DONE).exists()


def expire(job_id):
    """Return whether the job has expired. A repeated call gives the same answer."""
    undecided = Job.objects.filter(id=job_id).exclude(status__in=[Status.TRANSLATING, Status.REJECTED])
    return bool(undecided.update(status=Status.EXPIRED))


def list_lines(job_id):
    return list(Line.objects.filter(job_id=job_id).values_list("id", flat=True))


def bill(job_id):
    job = Job.objects.get(id=job_id)
    Tenant.objects.filter(id=job.tenant_id).update(billed_cents=F("billed_cents") + job.price_cents)
    job.status = Status.DONE
    job.save(update_fields=["status"])
    outbox.publish("job.done", {"price_cents": job.price_cents}, subject=job.id)


@shared_task(bind=True, limit=translator, autoretry_for=(httpx.HTTPError, OperationalError), retry_backoff=True)
def translate_line(self, line_id):
    line = Line.objects.get(id=line_id)
    response = httpx.post(settings.TRANSLATOR_URL, json={"text": line.text}, timeout=60)
    if response.status_code == httpx.codes.TOO_MANY_REQUESTS:
        self.hold_limit(response.headers.get("Retry-After"))
        raise RetryLater(0)
    response.raise_for_status()
    line.translation = response.json()["translation"]
    line.save(update_fields=["translation"])


@shared_task(autoretry_for=(OperationalError,), retry_backoff=True, max_retries=None)
def mark_failed(job_id):
    Job.objects.filter(id=job_id, status__in=[Status.WAITING, Status.TRANSLATING]).update(status=Status.FAILED)
