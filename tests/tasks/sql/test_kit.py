"""The test kit runs the calls that an application's SQL transactions commit."""

import pytest
from celery import Celery
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from outbox_core import DurableTask, install
from outbox_core.errors import ConfigurationError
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


def test_a_session_needs_the_url(connection):
    app, note, _ = build()
    with OutboxTest(app=app), pytest.raises(ConfigurationError, match="OUTBOX_POSTGRES_URL"):
        note.apply_async([1], session=connection)
