"""An app whose outbox has MongoDB and PostgreSQL, and a relay and a worker in the test's own thread."""

from contextlib import ExitStack, closing

import psycopg
import pytest
from celery import Celery

from outbox_core import DurableTask, install
from outbox_core.settings import Settings
from outbox_core.tasks.sql.relay import Relay
from tests.observers.postgres.deployment import postgres_server
from tests.tasks.deployment import deployment, published
from tests.tasks.flows import Flows
from tests.tasks.sql.ledger import Ledger


@pytest.fixture(scope="session")
def server():
    with postgres_server() as started:
        yield started


@pytest.fixture
def admin(server):
    """A connection in autocommit mode, to a database without the outbox's schema."""
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute("DROP SCHEMA IF EXISTS outbox CASCADE")
        yield connection


@pytest.fixture
def connection(server, admin):  # noqa: ARG001 - it empties the database
    """The application's connection."""
    with closing(psycopg.connect(server.url)) as opened:
        yield opened


@pytest.fixture
def app(server, admin, mongo_server, mongo_harness):  # noqa: ARG001 - as above
    app = Celery("test", broker="memory://", backend="cache+memory://", task_cls=DurableTask, set_as_current=False)
    settings = Settings(mongo_url=mongo_server.url, mongo_db=mongo_harness.database.name, postgres_url=server.url)
    with closing(install(app, settings)) as outbox:
        outbox.require_postgres_schema()
        published(app)
        yield app


class RelayedFlows(Flows):
    def __init__(self, app):
        super().__init__(app)
        self.relay = Relay(app.outbox.postgres.calls, app.outbox.store, app.outbox.runtime)

    def work(self, tenant="default"):
        """Relay what has been committed, and run what is due."""
        while self.relay.move():
            pass
        super().work(tenant)


@pytest.fixture
def flows(app):
    return RelayedFlows(app)


@pytest.fixture
def ledger(app, admin, connection):
    return Ledger(app.outbox, admin, connection)


@pytest.fixture
def deploy(tmp_path, mongo_server, server, admin):  # noqa: ARG001 - as above
    """Prepare a broker and an application for real workers, with default limits."""

    def prepare(**options):
        shop = stack.enter_context(deployment(tmp_path, mongo_server, postgres_url=server.url, **options))
        shop.use_default_limits()
        return shop

    with ExitStack() as stack:
        yield prepare
