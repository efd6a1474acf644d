"""Database backends other than Django's own for PostgreSQL."""

from contextlib import nullcontext

import pytest

from outbox_core.dev import EmbeddedMongo

TOKENS = """
import os
from django.db import connections
from outbox_core.django.apps import installed_app

backend = type(connections["default"])
original = backend.get_connection_params
logins = iter([os.environ["PGUSER"], "renewed"])
backend.get_connection_params = lambda self: {**original(self), "user": next(logins)}
for _ in range(2):
    print(installed_app().outbox.postgres.database.connect().rows("SELECT current_user AS name"))
"""

ON_MONGO = """
import sys
import warnings
from contextlib import suppress
import django
from celery import Celery
from django.conf import settings
from outbox_core import OutboxWarning, install
from outbox_core.testing import OutboxTest

settings.configure(DATABASES={"default": {"ENGINE": "django_mongodb_backend", "HOST": sys.argv[1], "NAME": "site"}})
django.setup()
from django_mongodb_backend.transaction import atomic

app = Celery()
outbox = install(app, durable=["ship"])
outbox.ensure_schema()

@app.task(name="ship")
def ship(): ...

for name in ("committed", "undone"):
    with suppress(AssertionError), atomic():
        ship.apply_async(task_id=name)
        outbox.publish("placed", event_id=name)
        assert name == "committed"
outbox.drain_tenant("default")

warnings.simplefilter("error", OutboxWarning)
with OutboxTest(app=app), atomic():
    ship.delay()
"""


def test_the_relay_asks_the_backend_for_each_login(shop):
    shop.sql("CREATE ROLE renewed LOGIN")
    printed = shop.shell(TOKENS, settings="DATABASES['default']['USER'] = 'nobody'")
    assert f"[{{'name': '{shop.address['user']}'}}]\n[{{'name': 'renewed'}}]" in printed


@pytest.mark.parametrize("is_same", [True, False])
def test_atomic_of_the_mongodb_backend_is_joined_on_the_same_cluster(shop, mongo_server, tmp_path, is_same):
    with nullcontext(mongo_server) if is_same else EmbeddedMongo(tmp_path) as site:
        printed = shop.python("-c", ON_MONGO, site.url, DJANGO_SETTINGS_MODULE="", OUTBOX_MONGO_URL=mongo_server.url)
    for collection in ("trigger_effects", "board_events"):
        stored = {"committed", "undone"} & set(shop.mongo[collection].distinct("event_id"))
        assert stored == ({"committed"} if is_same else {"committed", "undone"})
    assert ("[call-outside-transaction:" in printed) != is_same
