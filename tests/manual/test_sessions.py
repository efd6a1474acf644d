"""Run the session example of docs/events/tasks.md against a real replica set."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from pymongo import MongoClient

if TYPE_CHECKING:
    from outbox_core.dev import EmbeddedMongo

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs" / "events" / "tasks.md").read_text("utf-8")

PROGRAM = """
import checkout
from pymongo import MongoClient
checkout.outbox.ensure_schema()
with MongoClient({url!r}) as client:
    checkout.check_out(client, "17", "customer@example.com")
    def place(session):
        client[{shop!r}]["orders"].insert_one({{"_id": "18"}}, session=session)
        checkout.outbox.append("default", session=session, type="order", subject="18", event_id="order-18")
    with client.start_session() as session:
        session.with_transaction(place)
print(checkout.outbox.drain_tenant("default").reached_seq)
"""


@pytest.mark.promise("E02")
def test_the_guides_transaction_and_a_retrying_one_each_place_an_order_and_its_event(
    mongo_server: EmbeddedMongo, database_name: str, tmp_path: Path
) -> None:
    shop = f"{database_name}_shop"
    for name, block in re.findall(r"^```python\n# (\w+\.py)\n(.*?)^```$", GUIDE, re.DOTALL | re.MULTILINE):
        (tmp_path / name).write_text(block.replace('client["shop"]', f'client["{shop}"]'), "utf-8")
    environment = {name: text for name, text in os.environ.items() if not name.startswith("OUTBOX_")}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(url=mongo_server.url, shop=shop)],
        cwd=tmp_path,
        env={
            **environment,
            "PYTHONPATH": str(ROOT),
            "OUTBOX_MONGO_URL": mongo_server.url,
            "OUTBOX_MONGO_DB": database_name,
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "2\n"), done.stderr
    with MongoClient[dict[str, Any]](mongo_server.url) as client:
        assert [order["_id"] for order in client[shop]["orders"].find()] == ["17", "18"]
        events = client[database_name]["board_events"].find().sort("seq", 1)
        assert [event["subject"] for event in events] == ["17", "18"]
        client.drop_database(shop)
        client.drop_database(database_name)
