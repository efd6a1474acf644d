"""Every view needs a login, and reaches jobs only through the user's tenant."""

from uuid import uuid4, uuid5

from config.celery import outbox
from django import forms
from django.db import transaction
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_POST

from jobs.models import Line, Status, Tenant
from jobs.tasks import mark_failed, process_job

CENTS_PER_WORD = 5


class JobForm(forms.Form):
    token = forms.UUIDField(initial=uuid4, widget=forms.HiddenInput)
    text = forms.CharField(max_length=2000, widget=forms.Textarea)


def tenant_of(request):
    return get_object_or_404(Tenant, member__user=request.user)


def index(request):
    tenant = tenant_of(request)
    form = JobForm(request.POST or None)
    if form.is_valid():
        return redirect(submit(tenant, **form.cleaned_data))
    jobs = tenant.jobs.order_by("-created_at")
    return render(request, "jobs/index.html", {"tenant": tenant, "form": form, "jobs": jobs})


@transaction.atomic
def submit(tenant, token, text):
    job_id = uuid5(token, f"{tenant.id}:{text}")  # The same if the form is sent twice.
    price_cents = CENTS_PER_WORD * len(text.split())
    job, created = tenant.jobs.get_or_create(id=job_id, defaults={"price_cents": price_cents})
    if created:
        Line.objects.bulk_create(Line(job=job, text=line) for line in text.splitlines() if line.strip())
        process_job.apply_async((job.id,), task_id=job.task_id, tenant=tenant.id, link_error=mark_failed.si(job.id))
    return job


def detail(request, job_id):
    job = get_object_or_404(tenant_of(request).jobs, id=job_id)
    lines = job.lines.all()
    translated = sum(1 for line in lines if line.translation)
    return render(request, "jobs/detail.html", {"job": job, "lines": lines, "translated": translated})


@require_POST
@transaction.atomic
def decide(request, job_id, approved):
    job = get_object_or_404(tenant_of(request).jobs.select_for_update(), id=job_id)
    if job.status == Status.WAITING:
        job.status = Status.TRANSLATING if approved else Status.REJECTED
        job.save(update_fields=["status"])
        outbox.signal(job.task_id, "decision", approved, tenant=job.tenant_id)
    return redirect(job)
