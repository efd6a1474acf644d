import pytest

from tests.operations.rows import outbox_on, row
from tests.tasks.conftest import app, cli, deploy, echo, flows, kit, timed, work  # noqa: F401 - fixtures


@pytest.fixture
def outbox(harness):
    return outbox_on(harness)


@pytest.fixture
def put(harness):
    now = harness.now()
    return lambda *args, **fields: harness.put_raw("trigger_effects", row(now, *args, **fields))
