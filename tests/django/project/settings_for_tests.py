"""The example's settings, changed by the Python statements in EXTRA_SETTINGS."""

import os
from importlib.util import find_spec

from config.settings import *  # noqa: F403

from outbox_core import settings as _outbox

_outbox.DEFAULT_MONGO_URL = os.environ["DEFAULT_MONGO_URL"]
_TASKS = "django.tasks" if find_spec("django.tasks") else "django_tasks"
TASKS = {
    "default": {"BACKEND": "outbox_core.django.backend.OutboxBackend", "QUEUES": ["default", "mail"]},
    "dummy": {"BACKEND": f"{_TASKS}.backends.dummy.DummyBackend"},
}
SILENCED_SYSTEM_CHECKS = ["effect_outbox.W001"]  # The tests need both drivers.
CELERY_IMPORTS = ["jobs"]
exec(os.environ.get("EXTRA_SETTINGS", ""))  # noqa: S102
