"""What the acceptance tests share."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from outbox_core.dev import EmbeddedRedis
from tests.acceptance.stack import Stack, running_stack

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from outbox_core.dev import EmbeddedMongo


@pytest.fixture
def stack(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mongo_server: EmbeddedMongo,
    redis_server: EmbeddedRedis,
    database_name: str,
) -> Iterator[Stack]:
    """A deployment without a process yet, on a broker that is empty and stays."""
    with running_stack(
        tmp_path, monkeypatch, mongo_url=mongo_server.url, broker_url=redis_server.url, database=database_name
    ) as stack:
        yield stack


@pytest.fixture
def own_broker(tmp_path: Path) -> Iterator[EmbeddedRedis]:
    """A broker that the test may kill."""
    with EmbeddedRedis(tmp_path / "broker") as broker:
        yield broker


@pytest.fixture
def frail_stack(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mongo_server: EmbeddedMongo,
    own_broker: EmbeddedRedis,
    database_name: str,
) -> Iterator[Stack]:
    """A deployment on a broker of its own, whose workers open no change stream and only poll."""
    with running_stack(
        tmp_path,
        monkeypatch,
        mongo_url=mongo_server.url,
        broker_url=own_broker.url,
        database=database_name,
        OUTBOX_HINTS="off",
    ) as stack:
        yield stack
