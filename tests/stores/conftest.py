"""Fixtures that several files of this folder share."""

import pytest
from pymongo import MongoClient

from outbox_core.dev import EmbeddedMongo
from tests.stores.authenticated import AuthenticatedMongo


@pytest.fixture
def admin(tmp_path, monkeypatch):
    """An administrator's client. The environment names the user `app`, who has only readWrite."""
    with EmbeddedMongo(tmp_path) as mongo, MongoClient(mongo.url) as client:
        client.admin.command({"createUser": "root", "pwd": "root", "roles": ["root"]})
        client.outbox.command({"createUser": "app", "pwd": "app", "roles": ["readWrite"]})
    with AuthenticatedMongo(tmp_path) as mongo, MongoClient(mongo.url.replace("//", "//root:root@")) as client:
        monkeypatch.setenv("OUTBOX_MONGO_URL", mongo.url.replace("//", "//app:app@") + "&authSource=outbox")
        yield client
