"""Fixtures that several files of this folder share."""

import pytest

from tests.tasks.sending.broker_faults import TASKS
from tests.worker.silent_broker import append


@pytest.fixture
def prepare(deploy):
    def prepare(**conf):
        shop = deploy(**conf)
        shop.use_default_limits()
        append(shop, TASKS)
        return shop

    return prepare
