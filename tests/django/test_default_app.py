"""Nothing creates Celery's default app, which would own the shared tasks in every thread but the first."""

import subprocess

import pytest

from tests.acceptance.stack import ROOT
from tests.django.conftest import PYTHON

pytestmark = pytest.mark.long

PROGRAM = """
import importlib
import pkgutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import django
from celery import Celery, shared_task
from django.conf import settings
from django.core import checks
from django.test import override_settings

import outbox_core
from outbox_core import DurableTask, install

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(INSTALLED_APPS=["outbox_core.django"], DATABASES={"default": database})
django.setup()
assert "effect_outbox.E002" in [message.id for message in checks.run_checks()]
with override_settings(OUTBOX_MONGO_DB="other"):
    pass
for module in pkgutil.walk_packages(outbox_core.__path__, "outbox_core."):
    with suppress(ImportError, outbox_core.ConfigurationError):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)

app = Celery("shop", broker="memory://")
install(app, durable=["shop.*"])

@shared_task(name="shop.ship")
def ship(): ...

with ThreadPoolExecutor(1) as requests:
    print(requests.submit(lambda: (ship.app.main, isinstance(ship, DurableTask))).result())
"""


def test_a_shared_task_is_durable_in_a_thread_if_the_app_is_created_after_django_has_started():
    done = subprocess.run([PYTHON, "-c", PROGRAM], cwd=ROOT, capture_output=True, text=True, check=False, timeout=100)
    assert done.stdout.strip() == "('shop', True)", done.stderr[-3000:]
