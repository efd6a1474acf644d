import os

from celery import Celery

from outbox_core import install

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")

app = Celery("translations")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
outbox = install(app, durable=["jobs.*"])
