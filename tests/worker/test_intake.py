"""A broker message whose call cannot be stored yet is not run outside its limit or key."""

from unittest.mock import Mock

import pytest

from outbox_core import ConfigurationError, TransientError
from outbox_core.worker.celery import pool_process


@pytest.mark.parametrize("error", [TransientError, ConfigurationError])
def test_messages_wait_while_the_store_cannot_be_used(monkeypatch, caplog, error):
    monkeypatch.setattr(pool_process, "store_received", Mock(side_effect=error("no server")))
    assert pool_process.POOL_CALLS["store_messages"](Mock(), ["message"]) == []
    assert "messages wait in the broker, because they cannot be stored: no server" in caplog.text
