"""The test kit runs the calls that an application's SQL transactions commit."""

from contextlib import nullcontext

import pytest
from celery import Celery
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from outbox_core import DurableTask, install
from outbox_core.errors import ConfigurationError, EffectNotFoundError, InvalidInputError
from outbox_core.settings import Settings
from outbox_core.testing import OutboxTest


def build(**settings):
    app = Celery("kit", broker="memory://", task_cls=DurableTask, set_as_current=False)
    install(app, Settings(**settings))
    seen = []

    @app.task(shared=False)
    def note(value):
        seen.append(value)

    return app, note, seen


def test_a_psycopg_connection(server, admin, connection):
    app, note, seen = build(postgres_url=server.url)
    with OutboxTest(app=app) as kit:
        with connection.transaction(), app.outbox.using(connection):
            note.delay("kept")
            with connection.transaction(force_rollback=True):
                note.delay("undone")
            assert kit.drain_and_run_all() == []
        admin.execute("INSERT INTO outbox.calls (payload) VALUES ('of another process')")
        kit.drain_and_run_all()
        with connection.transaction():
            note.apply_async(["never drained"], session=connection)
    assert seen == ["kept"]
    assert admin.execute("SELECT payload FROM outbox.calls").fetchall() == [("of another process",)]


@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize(("owners", "expected"), [(["globex"], []), (["globex", "default"], ["default"])])
def test_a_tenants_relayed_signal_does_not_reach_another_tenant(server, connection, owners, expected):
    app, _, seen = build(postgres_url=server.url)

    @app.task(bind=True, shared=False)
    def refund(self):
        self.step.wait_for("approved")
        seen.append(self.tenant)

    @app.task(shared=False)
    def approve():
        with connection.transaction():
            app.outbox.signal("refund-17", "approved", session=connection)

    with OutboxTest(app=app) as kit:
        for tenant in owners:
            refund.apply_async(task_id="refund-17", tenant=tenant)
        approve.apply_async(tenant="acme")
        with nullcontext() if expected else pytest.raises(EffectNotFoundError, match="refund-17"):
            kit.run_for("1m")
    assert seen == expected


@pytest.mark.usefixtures("admin")
def test_a_sqlalchemy_session(server):
    app, note, seen = build(postgres_url=server.url)
    engine = create_engine(server.url.replace("postgresql:", "postgresql+psycopg:"))
    with OutboxTest(app=app) as kit, Session(engine) as session:
        for value, end in (("undone", session.rollback), ("kept", session.commit)):
            session.begin()
            note.apply_async([value], session=session)
            end()
        kit.drain_and_run_all()
    engine.dispose()
    assert seen == ["kept"]


@pytest.mark.parametrize("schema", ["outbox", "of_the_fixture"])
def test_variables_that_are_set_after_install_apply_in_the_block(server, admin, connection, monkeypatch, schema):
    monkeypatch.delenv("OUTBOX_MONGO_URL", raising=False)
    app, note, seen = build()
    with OutboxTest(app=app) as kit:
        monkeypatch.setenv("OUTBOX_POSTGRES_URL", server.url)
        monkeypatch.setenv("OUTBOX_POSTGRES_SCHEMA", schema)
        with connection.transaction():
            note.apply_async(["kept"], session=connection)
        note.delay("revoked").revoke()
        kit.drain_and_run_all()
    assert seen == ["kept"]
    assert app.outbox.settings.postgres_url is None
    admin.execute(f"DROP SCHEMA {schema} CASCADE")


def test_entries_fire_although_only_postgresql_has_a_url(server, monkeypatch):
    monkeypatch.delenv("OUTBOX_MONGO_URL", raising=False)
    app, note, seen = build(postgres_url=server.url)
    install(app, periodic=True)
    app.conf.beat_schedule = {"hourly": {"task": note.name, "schedule": 3600, "args": ["fired"]}}
    with OutboxTest(app=app) as kit:
        kit.run_for("61m")
    assert "fired" in seen


def test_a_secret_that_is_set_after_install_is_verified(monkeypatch):
    app, _, _ = build()
    monkeypatch.setenv("OUTBOX_GITHUB_SECRET", "of the fixture")
    with OutboxTest(app=app), pytest.raises(InvalidInputError, match=r"(?i)signature"):
        app.outbox.ingest_github("acme", {"X-GitHub-Event": "ping", "X-GitHub-Delivery": "1"}, b"{}")


def test_a_session_needs_the_url(connection):
    app, note, _ = build()
    with OutboxTest(app=app), pytest.raises(ConfigurationError, match="OUTBOX_POSTGRES_URL"):
        note.apply_async([1], session=connection)
