"""Django projects on real PostgreSQL. Django is configured once in a process, so each command has its own."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from secrets import token_hex

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from pymongo import MongoClient

from tests.acceptance.stack import ROOT
from tests.observers.postgres.deployment import postgres_server

EXAMPLE = ROOT / "examples/django_shop"
PROJECT = Path(__file__).with_name("project")
PYTHON = os.environ.get("OUTBOX_TEST_DJANGO_PYTHON", sys.executable)


@pytest.fixture(scope="module")
def server():
    with postgres_server() as started:
        yield started


class Shop:
    """Its default MongoDB address is the test's server."""

    def __init__(self, server, mongo_url):
        self.name = f"shop_{token_hex(4)}"
        address = conninfo_to_dict(server.url)
        with psycopg.connect(server.url, autocommit=True) as admin:
            admin.execute(f"CREATE DATABASE {self.name}")
        self.address = {**address, "dbname": self.name}
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("OUTBOX_")},
            **{f"PG{name.upper()}": address[name] for name in ("host", "port", "user")},
            "PGDATABASE": self.name,
            "OUTBOX_MONGO_DB": self.name,
            "DEFAULT_MONGO_URL": mongo_url,
            "CELERY_BROKER_URL": "memory://",
            "DJANGO_SETTINGS_MODULE": "settings_for_tests",
            "PYTHONPATH": os.pathsep.join(map(str, (PROJECT, EXAMPLE, ROOT))),
        }

    def python(self, *words, settings="", code=0, **variables):
        environment = {**self.environment, "EXTRA_SETTINGS": settings, **variables}
        done = subprocess.run(
            [PYTHON, *words], cwd=EXAMPLE, env=environment, capture_output=True, text=True, check=False, timeout=100
        )
        assert done.returncode == code, (done.stdout + done.stderr)[-6000:]
        return done.stdout + done.stderr

    def manage(self, *words, **options):
        return self.python("manage.py", *words, **options)

    def shell(self, statements, **options):
        return self.manage("shell", "-v0", "-c", statements, **options)

    def sql(self, statement):
        with psycopg.connect(**self.address) as connection:
            cursor = connection.execute(statement)
            return [row[0] for row in cursor] if cursor.description else []


@pytest.fixture
def shop(server, mongo_server):
    shop = Shop(server, mongo_server.url)
    with closing(MongoClient(mongo_server.url)) as client:
        shop.mongo = client[shop.name]
        yield shop
        client.drop_database(shop.name)


@pytest.fixture
def sqlite(tmp_path):
    """Return settings for a project that has no PostgreSQL driver."""
    engine = "django.db.backends.sqlite3"
    databases = {alias: {"ENGINE": engine, "NAME": str(tmp_path / alias)} for alias in ("default", "other")}
    return f"DATABASES = {databases}; import sys; sys.modules.update(psycopg=None, psycopg2=None)"
