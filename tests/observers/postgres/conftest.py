from contextlib import ExitStack

import pytest

from tests.observers.postgres.deployment import Deployment, postgres_server


@pytest.fixture(scope="session")
def server():
    with postgres_server() as started:
        yield started


@pytest.fixture
def pg(server):
    with ExitStack() as stack:
        yield Deployment(server, stack)
