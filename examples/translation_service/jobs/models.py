from django.conf import settings
from django.db import models
from django.urls import reverse


class Tenant(models.Model):
    id = models.SlugField(primary_key=True)
    billed_cents = models.PositiveBigIntegerField(default=0)

    def __str__(self):
        return self.id


class Member(models.Model):
    user = models.OneToOneField(settings.AUTH_USER_MODEL, models.CASCADE)
    tenant = models.ForeignKey(Tenant, models.CASCADE)

    def __str__(self):
        return f"{self.user} of {self.tenant}"


class Status(models.TextChoices):
    WAITING = "waiting", "Waiting for approval"
    TRANSLATING = "translating", "Translating"
    DONE = "done", "Done"
    REJECTED = "rejected", "Rejected"
    EXPIRED = "expired", "Not approved in time"
    FAILED = "failed", "Failed, and not billed"


class Job(models.Model):
    id = models.UUIDField(primary_key=True)
    tenant = models.ForeignKey(Tenant, models.PROTECT, related_name="jobs")
    price_cents = models.PositiveIntegerField()
    status = models.CharField(max_length=20, choices=Status, default=Status.WAITING)
    created_at = models.DateTimeField(auto_now_add=True)

    def __str__(self):
        return f"Job {self.id.hex[:8]}"

    def get_absolute_url(self):
        return reverse("detail", args=[self.id])

    @property
    def task_id(self):
        return f"job-{self.id}"


class Line(models.Model):
    job = models.ForeignKey(Job, models.CASCADE, related_name="lines")
    text = models.TextField()
    translation = models.TextField(blank=True)

    class Meta:
        ordering = ["id"]

    def __str__(self):
        return self.text
