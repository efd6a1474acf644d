"""Cascading deletes and row-level security on the observed table."""

import pickle
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.checks.installed import doctors_checks, installed
from tests.observers.postgres.deployment import Deployment, postgres_server

PROJECTS = "CREATE TABLE projects (id text PRIMARY KEY); ALTER TABLE tasks ADD project text REFERENCES projects"
SECURED = "ALTER TABLE tasks ENABLE ROW LEVEL SECURITY"
OF_TENANT = "tenant_id = current_setting('outbox.tenant', true)"
SUITABLE = f"{SECURED}; CREATE POLICY own ON tasks USING ({OF_TENANT})"
DOCTOR_WITH_MODELS = """
import pickle, sys
import django
from django.conf import settings
from django.db import models
from tests.checks.installed import doctors_checks, installed

settings.configure(INSTALLED_APPS=["django.contrib.contenttypes"])
django.setup()

class Task(models.Model):
    parent = models.ForeignKey("self", getattr(models, sys.argv[2]))

    class Meta:
        app_label = "contenttypes"
        db_table = sys.argv[1]

with installed(pickle.load(sys.stdin.buffer)) as app:
    print(doctors_checks(app.outbox))
"""


@pytest.fixture(scope="module")
def server():
    with postgres_server() as started:
        yield started


@pytest.fixture
def pg(server):
    with ExitStack() as stack:
        yield Deployment(server, stack)


@pytest.mark.parametrize(
    ("statement", "says"),
    [
        (f"{PROJECTS} ON DELETE CASCADE", "tasks_project_fkey"),
        (SECURED, "row-level security"),
        (f"{SECURED}; CREATE POLICY own ON tasks USING (tenant_id = current_setting('app.tenant'))", "the role app"),
        (f"{SECURED}; CREATE POLICY own ON tasks USING ({OF_TENANT} AND deleted_at IS NULL)", "the role app"),
        (f"{SECURED}; CREATE POLICY own ON tasks TO postgres USING (true)", "the role app"),
        (f"{SUITABLE}; CREATE POLICY few ON tasks AS RESTRICTIVE USING (id < 'm')", "the role app"),
    ],
)
def test_unobserved_deletes_fires(pg, statement, says):
    pg.sql(statement)
    found = doctors_checks(pg.outbox)
    assert (found.status, says in found.text, "[unobserved-deletes:tasks]" in found.text) == ("warning", True, True)
    with installed(pg.outbox.settings, strict=True) as app:
        assert doctors_checks(app.outbox).status == "error"


@pytest.mark.parametrize(
    "statement",
    [
        PROJECTS,
        "CREATE TABLE notes (tenant_id text, id text, FOREIGN KEY (tenant_id, id) REFERENCES tasks ON DELETE CASCADE)",
        SUITABLE,
        f"{SUITABLE}; CREATE POLICY other ON tasks USING (tenant_id = current_setting('app.tenant', true))",
        f"{SECURED}; CREATE POLICY own ON tasks TO app USING (true)",
    ],
)
def test_unobserved_deletes_passes(pg, statement):
    pg.sql(statement)
    with installed(pg.outbox.settings) as app:
        assert doctors_checks(app.outbox) is None


def doctor_with_model(pg, table, on_delete):
    """Django can be configured only once in a process."""
    command = [sys.executable, "-c", DOCTOR_WITH_MODELS, table, on_delete]
    done = subprocess.run(command, input=pickle.dumps(pg.outbox.settings), capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode().strip()


def test_unobserved_deletes_fires_for_a_cascade_of_django(pg):
    found = doctor_with_model(pg, "tasks", "CASCADE")
    assert "contenttypes.Task.parent has on_delete=CASCADE" in found
    assert "[unobserved-deletes:tasks]" in found


@pytest.mark.parametrize(("table", "on_delete"), [("tasks", "PROTECT"), ("notes", "CASCADE")])
def test_unobserved_deletes_passes_for_other_foreign_keys_of_django(pg, table, on_delete):
    assert doctor_with_model(pg, table, on_delete) == "None"
