"""The sender with customers' secrets in docs/events/webhooks.md delivers a workflow's event to its tenant only."""

import os
import subprocess
import sys

from tests.manual.programs import programs_of
from tests.webhook.servers import SECRET, Endpoints

APP = """
import os, sys, uuid
from datetime import UTC, datetime
from unittest.mock import patch
from celery import Celery
from pymongo import MongoClient
from outbox_core import install
from outbox_core.testing import OutboxTest

app = Celery("shop", broker="memory://")
outbox = install(app, durable=["shop.*"])
webhook_secrets = MongoClient(os.environ["OUTBOX_MONGO_URL"])[f"shop_{uuid.uuid4().hex}"].secrets

@app.task(name="shop.pay", bind=True)
def pay(self, number):
    self.step.run("publish", lambda: outbox.publish("order.paid", {"number": number}))
"""
SCENARIO = """
url, secret = sys.argv[1:]
with OutboxTest(app=app, start=datetime.now(UTC)) as test:
    with patch("secrets.token_bytes", return_value=base64.b64decode(secret.removeprefix("whsec_"))):
        assert add_webhook("acme", url) == secret
    assert add_webhook("acme", url) == secret
    results = [pay.apply_async((17,), tenant="acme"), pay.apply_async((18,), tenant="other")]
    test.run_to_the_end()
    assert [result.state for result in results] == ["SUCCESS", "SUCCESS"], [result.result for result in results]
    # The receiver has switched to `secret`, and the first row has the former one.
    webhook_secrets.update_one({}, {"$set": {"secret": "whsec_" + base64.b64encode(bytes(32)).decode()}})
    webhook_secrets.insert_one({"tenant": "acme", "name": "main", "secret": secret})
    pay.apply_async((19,), tenant="acme")
    test.run_to_the_end()
webhook_secrets.drop()
"""


def test_a_customer_gets_its_events_signed_with_each_of_its_secrets(tmp_path, mongo_server):
    sender, subscribing = programs_of("docs/events/webhooks.md")[:2]
    (tmp_path / "shop.py").write_text(f"{APP}\n{sender}\n{subscribing}\n{SCENARIO}")
    environment = {**os.environ, "OUTBOX_MONGO_URL": mongo_server.url, "OUTBOX_WEBHOOK_ALLOW_PRIVATE": "127.0.0.1"}
    with Endpoints().running() as endpoints:
        command = [sys.executable, "shop.py", endpoints.vars("acme")["url"], SECRET]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert endpoints.accepted("acme") == [17, 19]
