"""`examples/agent_service` passes its own tests, and works with real workers, uvicorn and Chromium."""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Barrier, Event, Thread

import httpx
import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from examples.agent_service.fake_model import FakeModel
from tests.manual.programs import ROOT, programs_of
from tests.manual.streams import answer_with
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

EXAMPLE = ROOT / "examples/agent_service"
CHROMIUM = shutil.which("chromium")
WITHIN_S = 90
WHOLE_RUN = 106 + 108 + 104
UNTIL_APPROVAL = 106 + 108
UNTIL_PAID = 106 + 102


def test_the_guide_shows_the_code_of_the_example():
    source = (EXAMPLE / "agent.py").read_text("utf-8")
    excerpts = [block for block in programs_of("docs/how-to/agent-service.md") if not block.startswith("# ")]
    parts = [part for block in excerpts for part in block.split("\n\n\n")]
    assert parts
    assert [part for part in parts if part not in source] == []


def test_its_own_tests_pass(tmp_path, mongo_server):
    folder = shutil.copytree(EXAMPLE, tmp_path / "example")
    fixture = f"\n@pytest.fixture\ndef outbox_mongo_url():\n    return {mongo_server.url!r}\n"
    with (folder / "test_agent.py").open("a") as tests:
        tests.write(fixture)
    environment = {name: text for name, text in os.environ.items() if not name.startswith(("OUTBOX_", "PYTEST_"))}
    environment["PYTHONPATH"] = str(ROOT)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:valkey", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "OutboxWarning" not in done.stdout


class Model(FakeModel):
    """Stops before a word or a tool while `may_continue` is clear, and answers two lookups only if they overlap."""

    def __init__(self):
        super().__init__()
        self.may_continue = Event()
        self.may_continue.set()
        self.stops_before = "paid,"
        self.lookups = Barrier(2, timeout=WITHIN_S)

    def pause(self, before):
        if before == self.stops_before:
            self.may_continue.wait(WITHIN_S)
        elif before.startswith("find_"):
            self.lookups.wait()


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.received.append((self.path, body, dict(self.headers)))
        self.send_response(204)
        self.end_headers()


class Service:
    def __init__(self, shop, stack):
        self.shop = shop
        self.model = serve(Model(), stack)
        stack.callback(self.model.may_continue.set)
        self.receiver = serve(ThreadingHTTPServer(("127.0.0.1", 0), Receiver), stack)
        self.receiver.received = []
        shop.environment.update(
            CELERY_BROKER_URL=shop.redis.url,
            AGENT_DB=shop.database.name,
            MODEL_URL=self.model.url,
            OUTBOX_WEBHOOK_ALLOW_PRIVATE="127.0.0.1",
        )
        self.start_worker()
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        shop.start([sys.executable, "-m", "uvicorn", "web:api", f"--port={port}"], "Uvicorn running", EXAMPLE)

    def start_worker(self):
        argv = [sys.executable, "-m", "celery", "-A", "agent", "worker", "-lINFO", "--pool=prefork", "-c3"]
        self.worker = self.shop.start(argv, " ready.", EXAMPLE)

    def post(self, path, customer="acme", user="ann", **body):
        headers = {"Cookie": f"customer={customer}; user={user}"}
        return httpx.post(self.url + path, json=body, headers=headers, timeout=WITHIN_S).raise_for_status().json()

    def add_webhook(self, customer):
        url = f"http://127.0.0.1:{self.receiver.server_port}/{customer}"
        return self.post("/webhooks", customer, url=url)["secret"]

    def runs_of(self, customer, user):
        words = ["tasks", "list", "--tenant", customer, "--tag", f"user={user}", "--top", "--json"]
        command = [Path(sys.executable).with_name("outbox"), *words]
        done = subprocess.run(command, env=self.shop.environment, capture_output=True, text=True, check=True)
        return {task["task_id"] for task in json.loads(done.stdout)["tasks"]}


def serve(server, stack):
    stack.enter_context(server)
    thread = Thread(target=server.serve_forever)
    thread.start()
    stack.callback(thread.join)
    stack.callback(server.shutdown)
    return server


@pytest.fixture
def service(deploy):
    with ExitStack() as stack:
        yield Service(deploy(), stack)


@pytest.fixture
def page():
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - slow to import

    if CHROMIUM is None:
        pytest.skip("chromium is not installed")
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page(viewport={"width": 760, "height": 340})
        page.set_default_timeout(WITHIN_S * 1_000)
        yield page


def ask(service, page):
    """Start a run in the browser, and return its id when the second reply has begun."""
    page.goto(service.url)
    page.get_by_role("button", name="Ask").click()
    page.get_by_text("It was").wait_for()
    return page.url.partition("?run=")[2]


def paragraphs(page):
    return [text.strip() for text in page.locator("main p").all_text_contents()]


def approve(service, page):
    """Approve the refund, and reload the page while the tool runs."""
    page.get_by_role("button", name="Approve").wait_for()
    service.model.stops_before = "refund"
    service.model.may_continue.clear()
    page.get_by_role("button", name="Approve").click()
    page.get_by_text("Approved.").wait_for()
    page.reload()
    page.get_by_text("Approved.").wait_for()
    assert page.get_by_role("button", name="Deny").is_hidden()
    service.model.stops_before = "paid,"
    service.model.may_continue.set()
    page.get_by_text("Done.").wait_for()
    assert paragraphs(page) == [
        "I will look up the order.",
        "It was paid, so I can refund it.",
        'Allow refund {"order":17}?',
        "Approved.",
        "I have refunded it.",
    ]


@pytest.mark.long
def test_each_run_is_billed_once_however_it_ends(service, page, tmp_path):
    secrets = {customer: service.add_webhook(customer) for customer in ("acme", "globex")}

    statuses = answer_with(page, 502, 503)
    approved = ask(service, page)
    assert not statuses
    page.get_by_role("button", name="Approve").wait_for()
    page.reload()
    page.get_by_role("button", name="Approve").wait_for()
    page.screenshot(path=tmp_path / "approval.png")
    assert "refund" not in service.model.tools.values()
    approve(service, page)

    service.model.may_continue.clear()
    cancelled = ask(service, page)
    page.get_by_role("button", name="Cancel").click()
    page.get_by_text("Stopped.").wait_for()
    assert paragraphs(page) == ["I will look up the order.", "It was"]
    wait_until(lambda: len(service.receiver.received) == 2, WITHIN_S)

    killed = ask(service, page)
    service.worker.kill()
    service.model.may_continue.set()
    service.start_worker()
    approve(service, page)

    late = service.post("/runs", "globex", "bob", text="Refund it", deadline_s=15)["id"]
    wait_until(lambda: len(service.receiver.received) == 4, WITHIN_S)

    expected = {approved: WHOLE_RUN, cancelled: UNTIL_PAID, killed: WHOLE_RUN, late: UNTIL_APPROVAL}
    assert {one["_id"]: one["tokens"] for one in service.shop.database["invoices"].find()} == expected
    assert Counter(service.model.tools.values()) == {"find_order": 4, "find_payment": 4, "refund": 2}
    delivered = {}
    for path, body, headers in service.receiver.received:
        customer, other = ("acme", "globex") if path == "/acme" else ("globex", "acme")
        event = Webhook(secrets[customer]).verify(body, headers)
        with pytest.raises(WebhookVerificationError):
            Webhook(secrets[other]).verify(body, headers)
        assert event["data"]["customer"] == customer
        delivered[event["subject"]] = event["data"]["tokens"]
    assert delivered == expected
    assert service.runs_of("acme", "ann") == {approved, cancelled, killed}
    assert service.runs_of("globex", "bob") == {late}
    assert len(service.receiver.received) == len(expected)
    assert not list(service.shop.app.outbox.find_tasks(state="failed"))
    assert [log.name for log in service.shop.folder.glob("*.log") if "OutboxWarning" in log.read_text()] == []
