"""Run the examples of docs/events/bots.md against a real replica set."""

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
    from collections.abc import Iterator

    from pymongo.database import Database

    from outbox_core.dev import EmbeddedMongo

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/events/bots.md").read_text("utf-8")
LIFECYCLE = (ROOT / "docs/events/lifecycle.md").read_text("utf-8")
SUBSCRIBE = "from shop.orders import outbox, subscribe; outbox.ensure_schema(); subscribe()\n"

WORK = """
from shop.orders import outbox
from outbox_core.common.handlers import load_bots
load_bots(outbox.settings.bots)
outbox.drain_tenant("acme")
outbox.run_slice("acme")
"""


class Shop:
    """A folder with the documented files, and their database."""

    def __init__(self, folder: Path, mongo: EmbeddedMongo, database: Database[dict[str, Any]]) -> None:
        self.database = database
        self._folder = folder
        self._environment = {
            **{name: text for name, text in os.environ.items() if not name.startswith("OUTBOX_")},
            "OUTBOX_MONGO_URL": mongo.url,
            "OUTBOX_MONGO_DB": database.name,
            "OUTBOX_BROKER_URL": "redis://127.0.0.1:1/0",
            "OUTBOX_BOTS": "shop.bots",
            "PYTHONPATH": str(ROOT),
        }
        (folder / "receipt.txt").write_text("Order {number}", "utf-8")
        for name, block in re.findall(
            r"^```python\n# (\S+\.py)\n(.*?)^```$", GUIDE + LIFECYCLE, re.DOTALL | re.MULTILINE
        ):
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text(block, "utf-8")

    def python(self, source: str) -> str:
        return self._run("-c", source)

    def command(self, words: str) -> str:
        main = "from outbox_core.cli import main; main()"
        return self._run("-c", main, *words.split()[1:])

    def _run(self, *arguments: str) -> str:
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self._folder,
            env=self._environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.fixture
def shop(tmp_path: Path, mongo_server: EmbeddedMongo, database_name: str) -> Iterator[Shop]:
    with MongoClient[dict[str, Any]](mongo_server.url, tz_aware=True) as client:
        yield Shop(tmp_path, mongo_server, client[database_name])
        client.drop_database(database_name)


def test_the_guide_takes_an_order_to_its_receipt(shop: Shop) -> None:
    shop.python(SUBSCRIBE)
    shop.python("from shop.orders import place_order; place_order('17')")
    said = shop.python(WORK)
    (row,) = shop.database["trigger_effects"].find()
    assert said == f"Order 17, idempotency key {row['_id']}\n"
    assert (row["state"], row["outcome"], row["sub_id"]) == ("done", "delivered", "receipts")
    assert said in GUIDE
    assert shop.python(WORK) == ""


@pytest.mark.long
def test_the_command_makes_the_same_subscription(shop: Shop) -> None:
    shop.python(SUBSCRIBE)
    (shown,) = re.findall(r"^outbox subscriptions add .+", GUIDE, re.MULTILINE)
    shop.python("from shop.orders import outbox; outbox.unsubscribe('acme', 'receipts')")
    assert "receipts matches events" in shop.command(shown)
    shop.python("from shop.orders import place_order; place_order('18')")
    assert "Order 18" in shop.python(WORK)


@pytest.mark.long
def test_subscriptions_are_declared_again_at_each_deployment_and_checked_against_a_bot_that_is_known(
    shop: Shop,
) -> None:
    shop.python(SUBSCRIBE)
    (first,) = shop.database["trigger_subscriptions"].find()
    shop.python("import shop.bots\n" + SUBSCRIBE)
    assert list(shop.database["trigger_subscriptions"].find()) == [first]
    said = shop.python(
        "import shop.bots\n"
        "from shop.orders import outbox\n"
        "from outbox_core import InvalidInputError\n"
        "try:\n"
        "    outbox.subscribe('acme', 'second', 'send-receipt', vars={'templat': 'x'}, args_var='order')\n"
        "except InvalidInputError as error:\n"
        "    print(error)\n"
    )
    assert said.startswith("bot 'send-receipt' takes (run, order, template): ")
    assert said.count("\n") == 1
    assert shop.database["trigger_subscriptions"].count_documents({}) == 1


@pytest.mark.long
def test_an_application_that_imports_ours_keeps_its_own_celery_app(shop: Shop) -> None:
    said = shop.python(
        "from celery import Celery, current_app, shared_task\n"
        "app = Celery('shop')\n"
        "@shared_task(name='shop.hello')\n"
        "def hello(): ...\n"
        "from tasks import outbox\n"
        "print(current_app.main, hello.app.main, type(outbox).__name__)\n"
    )
    assert said == "shop shop Outbox\n"


@pytest.mark.long
def test_a_string_given_as_a_list_of_terms_is_refused(shop: Shop) -> None:
    said = shop.python(
        SUBSCRIBE + "from outbox_core.errors import InvalidInputError\n"
        "for terms in ('order', ['order', 7]):\n"
        "    try:\n"
        "        outbox.subscribe('acme', 'second', 'send-receipt', types=terms)\n"
        "    except InvalidInputError as error:\n"
        "        print(error)\n"
    )
    assert said.splitlines() == [
        "match: types takes a list of strings, not 'order'",
        "match: types takes a list of strings, not ('order', 7)",
    ]
    assert shop.database["trigger_subscriptions"].count_documents({}) == 1


@pytest.mark.long
@pytest.mark.promise("L27")
def test_the_cache_of_the_lifecycle_guide_is_filled_before_its_block_begins(shop: Shop) -> None:
    cards = (
        'boards = outbox.boards("acme"); boards.create_board("b", ["new"]); boards.create_card("b", "A", card_id="c1")'
    )
    shop.python(SUBSCRIBE)
    assert shop.python(f"from shop.orders import outbox; {cards}; import cache") == "['c1']\n"
