from django.db import models
from django_tenants.models import DomainMixin, TenantMixin


class Customer(TenantMixin):
    auto_create_schema = False


class Domain(DomainMixin):
    pass


class Booking(models.Model):  # noqa: DJ008 - it is never shown
    """Every schema has this table, so a write to the wrong one raises no error."""

    text = models.TextField()
