"""A secret in an operator's reason is masked before it is stored or logged."""

import pytest
from celery import Celery

from outbox_core import Limit
from outbox_core.observers.api import audit_fields
from outbox_core.schema.steps import STEPS
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest
from tests.harness.apps import installed

SETTINGS = Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
WHO = {"by": "ann", "why": "rotating password=hunter22 of https://shop:hunter22@mail.example"}
MASKED = "rotating password=*** of https://***@mail.example"


@pytest.fixture
def outbox():
    app = Celery("shop", broker="memory://", backend="outbox", set_as_current=False)
    with installed(app, SETTINGS, durable=["shop.*"]) as outbox, OutboxTest(app=app):

        @app.task(name="shop.mail", shared=False, limit=Limit("mail", concurrency=2))
        def mail(): ...

        mail.delay()
        yield outbox


@pytest.mark.parametrize(
    "act",
    [
        lambda outbox: outbox.pause_tasks("shop.mail", **WHO),
        lambda outbox: outbox.hold_limit("mail", "1h", **WHO),
        lambda outbox: outbox.set_limit("mail", concurrency=1, **WHO),
        lambda outbox: outbox.find_tasks(name="shop.mail").change("cancel", **WHO),
    ],
    ids=["pause", "hold", "override", "cancel"],
)
def test_no_document_or_log_line_has_the_secret(outbox, caplog, act):
    act(outbox)
    database = outbox.store.database
    stored = repr([list(database[name].find()) for name in {one.name for step in STEPS for one in step.collections}])
    assert MASKED in stored
    assert "hunter22" not in stored + caplog.text


def test_the_reason_for_a_change_of_a_consumer_or_a_row_is_masked():
    assert audit_fields(**WHO) == ("ann", MASKED)
