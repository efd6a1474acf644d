"""Run by pytest-django, in a process of their own."""

import os

import pytest
from cases import rolled_back
from config.celery import app
from django.db import transaction
from jobs import note, seen

from outbox_core import DurableTask
from outbox_core.testing import OutboxTest


@pytest.fixture(scope="session")
def outbox_mongo_url():
    return os.environ["DEFAULT_MONGO_URL"]


@pytest.mark.django_db
def test_the_kit():
    seen.clear()
    with OutboxTest(app=app) as kit:
        with rolled_back():
            note.delay("undone")
        with transaction.atomic():
            note.delay("kept")
        kit.drain_and_run_all()
    assert seen == ["kept"]


@pytest.mark.django_db(transaction=True)
def test_celerys_fixtures(celery_app, celery_worker):
    @celery_app.task(base=DurableTask, shared=False)
    def double(number):
        return 2 * number

    celery_worker.reload()
    with rolled_back():
        undone = double.delay(1)
    with transaction.atomic():
        kept = double.delay(2)
    assert (kept.get(20), undone.state) == (4, "PENDING")
