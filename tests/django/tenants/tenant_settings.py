"""A project on django-tenants."""

import os

SECRET_KEY = "test"  # noqa: S105 - a test's
DATABASES = {"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": os.environ["PGDATABASE"]}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
INSTALLED_APPS = SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "customers", "outbox_core.django"]
TENANT_APPS = ["customers"]
TENANT_MODEL = "customers.Customer"
TENANT_DOMAIN_MODEL = "customers.Domain"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
