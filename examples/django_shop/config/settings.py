"""For development only. PGHOST, PGPORT, PGUSER and PGPASSWORD choose the PostgreSQL server."""

import os

DEBUG = True
SECRET_KEY = "example"  # noqa: S105 - nothing is signed
ROOT_URLCONF = "orders.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"

INSTALLED_APPS = ["outbox_core.django", "orders"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ.get("PGDATABASE", "shop"),
        "ATOMIC_REQUESTS": True,
    }
}
TASKS = {"default": {"BACKEND": "outbox_core.django.backend.OutboxBackend"}}

OUTBOX_MONGO_DB = os.environ.get("OUTBOX_MONGO_DB", "shop")
