"""The guide's commands take one endpoint from its subscription through three outages."""

import re
import shlex
from pathlib import Path

from click.testing import CliRunner

from outbox_core import Outbox
from outbox_core.cli import outbox as commands

GUIDE = Path(__file__).parents[2] / "docs" / "events" / "webhooks.md"


def test_the_customer_gets_every_event_once(kit, endpoints, monkeypatch):
    monkeypatch.setenv("OUTBOX_BOTS", "outbox_core.webhook")
    monkeypatch.setattr(Outbox, "from_settings", lambda: kit.outbox)
    monkeypatch.setattr(kit.outbox, "close", lambda: None)
    text = GUIDE.read_text().replace("\\\n", "")
    text = text.replace("https://shop.example/hooks", endpoints.vars("former")["url"])
    text = text.replace("https://new.shop.example/hooks", endpoints.vars("new")["url"])
    blocks = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    subscribing, retrying, moving, backfilling, repeating = (block for block in blocks if "notify-shop" in block)

    def run(block):
        for command in re.findall(r"^outbox (.*)", block, re.MULTILINE):
            result = CliRunner().invoke(commands, shlex.split(command))
            assert result.exit_code == 0, result.output
        kit.run_to_the_end()

    def publish(number, status):
        endpoints.answers["former"] = (status, {})
        kit.publish("order.paid", {"number": number}, tenant="acme")
        kit.run_for("10m")
        endpoints.answers.clear()

    run(subscribing)
    publish(1, 204)
    publish(2, 500)
    kit.assert_dead("webhook")
    run(retrying)
    publish(3, 410)
    run(moving)
    run("outbox subscriptions disable --tenant acme notify-shop")
    publish(4, 204)
    assert endpoints.accepted("new") == [3]
    run(backfilling)
    assert (endpoints.accepted("former"), endpoints.accepted("new")) == ([1, 2], [3, 4])
    run(repeating)
    assert sorted(endpoints.accepted("new")[2:]) == [1, 2, 3, 4]
