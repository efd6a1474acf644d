"""`ingest_github` accepts no delivery that nobody has authenticated."""

import json
from contextlib import closing

import pytest
from celery import Celery

from outbox_core import ConfigurationError, InvalidInputError, Outbox
from outbox_core.testing import OutboxTest
from tests.deliveries import issue_payload
from tests.harness.apps import installed

DELIVERY = ({"X-GitHub-Event": "issues", "X-GitHub-Delivery": "1"}, json.dumps(issue_payload()).encode())


def test_without_a_secret_a_delivery_is_stored_only_if_the_caller_has_verified_it():
    with closing(Outbox.local()) as outbox:
        with pytest.raises(ConfigurationError, match=r"OUTBOX_GITHUB_SECRET.*verified=True"):
            outbox.ingest_github("acme", *DELIVERY)
        assert outbox.ingest_github("acme", *DELIVERY, verified=True).fresh


def test_a_secret_that_is_set_is_checked_even_if_the_caller_has_verified_the_delivery(app_settings, monkeypatch):
    app = Celery(set_as_current=False)
    with installed(app, app_settings):
        monkeypatch.setenv("OUTBOX_GITHUB_SECRET", "of the webhook")
        with OutboxTest(app=app), pytest.raises(InvalidInputError, match=r"(?i)signature"):
            app.outbox.ingest_github("acme", *DELIVERY, verified=True)
