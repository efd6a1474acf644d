"""Make a command of the harness fail."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.harness.on_mongo import MongoHarness


@contextmanager
def failing(harness: MongoHarness, command: str, times: int, data: dict[str, Any]) -> Iterator[None]:
    admin = harness.database.client.admin
    settings = {"failCommands": [command], **data}
    admin.command("configureFailPoint", "failCommand", mode={"times": times}, data=settings)
    try:
        yield
    finally:
        admin.command("configureFailPoint", "failCommand", mode="off")
