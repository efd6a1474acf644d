"""`celery flower` in Chromium, as it is deployed: with logins, read-only, behind a proxy, and without a broker."""

import json
import re
import threading
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest
from playwright.sync_api import expect, sync_playwright

from outbox_core.dev.servers import HOST, port_is_open
from tests.cluster.proxy import Proxy, ProxyThread, Side
from tests.flower.browsing import confirm, look, row
from tests.flower.kit_browser import CHROMIUM, pytestmark  # noqa: F401 - marks
from tests.tasks.conftest import deploy  # noqa: F401 - a fixture
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

# ruff: noqa: F811

BASIC = "--basic-auth=ann:pw"
LOGIN = {"username": "ann", "password": "pw"}


@pytest.fixture
def browser():
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as chromium:
        yield chromium


def start_flower(shop, *options, port=None, **variables):
    port = port or free_ports(1)[0]
    shop.app.outbox.ensure_schema()
    shop.celery(
        "flower", f"--address={HOST}", f"--port={port}", *options, ready=lambda: port_is_open(port), **variables
    )
    return f"http://{HOST}:{port}"


@contextmanager
def serving(answer):
    """Serve `answer(method, path, headers, body)`, which returns a status, headers and a body."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, headers, body = answer(self.command, self.path, self.headers, sent)
            self.send_response(status)
            for name, value in headers:
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET  # noqa: N815 - the name that the server calls

        def log_message(self, *_args):
            pass

    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://{HOST}:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def run_a_scheduled_call(page, shop, operator):
    """From the tab's first page, see a new call arrive in the list, run it now, and see it succeed."""
    page.get_by_role("navigation", name="Outbox").get_by_role("link", name="Work", exact=True).click()
    expect(page.locator(".outbox-card").first).to_have_css("padding", "16px")
    shop.add.apply_async((1, 2), task_id="one", countdown=3_600)
    row(page, "Tasks", "one").get_by_role("link").click()
    page.get_by_role("link", name="Run now").click()
    confirm(page, "1 made due.")
    page.get_by_role("link", name="Continue").click()
    expect(page.locator("header .badge")).to_have_text("succeeded")
    assert [action.by for action in shop.app.outbox.task("one").explanation.asked] == [operator]


def test_basic_authentication(deploy, browser):
    shop = deploy()
    shop.worker()
    url = start_flower(shop, BASIC)
    stranger = browser.new_page(http_credentials={**LOGIN, "password": "wrong"})
    assert stranger.goto(f"{url}/outbox").status == 401
    page = browser.new_page()
    page.goto(url.replace("//", "//ann:pw@") + "/outbox")
    run_a_scheduled_call(page, shop, "ann")


def test_oauth(deploy, browser):
    emails = ["eve@elsewhere.example", "bo@example.com"]

    def provider(_method, path, _headers, _body):
        query = dict(parse_qsl(urlsplit(path).query))
        if path.startswith("/v1/authorize"):
            back = urlencode({"code": "code", "state": query["state"]})
            return 302, [("Location", f"{query['redirect_uri']}?{back}")], b""
        answer = {"access_token": "token"} if path == "/v1/token" else {"email": emails.pop(0), "email_verified": True}
        return 200, [], json.dumps(answer).encode()

    shop = deploy()
    shop.worker()
    (port,) = free_ports(1)
    options = ["--auth=.*@example.com", "--auth-provider=flower.views.auth.OktaLoginHandler", "--oauth2-key=key"]
    options += ["--oauth2-secret=secret", f"--oauth2-redirect-uri=http://{HOST}:{port}/login"]
    with serving(provider) as provider_url:
        url = start_flower(shop, *options, port=port, FLOWER_OAUTH2_OKTA_BASE_URL=provider_url)
        assert browser.new_page().goto(f"{url}/outbox").status == 403
        page = browser.new_page()
        page.goto(f"{url}/outbox")
        page.get_by_role("link", name="Outbox", exact=True).click()
        run_a_scheduled_call(page, shop, "bo@example.com")


def test_read_only(deploy, browser):
    shop = deploy()
    writable, read_only = start_flower(shop, BASIC), start_flower(shop, BASIC, "--read-only")
    shop.add.apply_async((1, 2), task_id="one", countdown=3_600)
    page = browser.new_page(http_credentials=LOGIN)
    for path in ("tasks", "task?id=one", "pauses", "action?do=cancel-tasks&id=one"):
        page.goto(f"{read_only}/outbox/{path}")
        expect(page.get_by_text("Read-only", exact=True)).to_be_visible()
        expect(page.locator("a[href*='/action'], form[action*='/action'] button")).to_have_count(0)
    page.goto(f"{writable}/outbox/action?do=cancel-tasks&id=one")
    page.get_by_label("Reason").fill("a mistake")
    fields = page.evaluate("Object.fromEntries(new FormData(document.querySelector('form[method=post]')))")
    assert page.request.post(f"{read_only}/outbox/action", form=fields).status == 403
    assert shop.app.outbox.task("one").task.state == "scheduled"


def test_a_url_prefix_behind_a_proxy(deploy, browser):
    shop = deploy()
    shop.worker()
    flower = urlsplit(start_flower(shop, BASIC, "--url-prefix=ops/flower"))
    outside = []

    def proxy(method, path, headers, body):
        if not path.startswith("/ops/flower/"):
            outside.append(path)
            return 404, [], b""
        with closing(HTTPConnection(flower.hostname, flower.port)) as connection:
            connection.request(method, path, body or None, {**headers, "X-Forwarded-For": "203.0.113.7"})
            answer = connection.getresponse()
            return answer.status, answer.getheaders(), answer.read()

    with serving(proxy) as url, closing(browser.new_page(http_credentials=LOGIN)) as page:
        page.goto(f"{url}/ops/flower/")
        page.get_by_role("link", name="Outbox", exact=True).click()
        run_a_scheduled_call(page, shop, "ann")
        assert page.url.startswith(f"{url}/ops/flower/outbox/task")
    assert set(outside) <= {"/favicon.ico"}


def test_an_app_without_a_broker(deploy, browser):
    shop = deploy(broker="outbox://")
    shop.worker()
    page = browser.new_page(http_credentials=LOGIN)
    page.goto(start_flower(shop, BASIC))
    expect(page).to_have_url(re.compile("/outbox$"))
    run_a_scheduled_call(page, shop, "ann")


def test_terminating_all_of_a_tag_stops_running_and_waiting_calls(deploy, browser):
    shop = deploy()
    outbox = shop.app.outbox
    shop.worker()
    for countdown in (0, 0, 0, 0, 3_600):
        shop.sleep.apply_async([120], countdown=countdown, tags={"customer": "ann"})
    other = shop.add.apply_async((1, 2), countdown=3_600, tags={"customer": "bob"})
    wait_until(lambda: list(outbox.find_tasks(state="running")))
    page = browser.new_page(http_credentials=LOGIN)
    page.goto(f"{start_flower(shop, BASIC)}/outbox/tasks?tag=customer=ann")
    page.get_by_role("link", name="Terminate").click()
    expect(page.locator("dd strong")).to_have_text("5")
    confirm(page, "5 terminated.")
    assert [task.state for task in outbox.find_tasks(tags={"customer": "ann"})] == ["cancelled"] * 5
    assert outbox.task(other.id).task.state == "scheduled"


@pytest.fixture
def stallable(deploy, mongo_server, browser):
    """Yield a deployment, the proxy between its Flower and MongoDB, and a page that asks for the reason of a pause."""
    with ProxyThread() as thread, closing(Proxy(thread, lambda: urlsplit(mongo_server.url).port)) as proxy:
        shop = deploy()
        shop.use_default_limits()
        url = start_flower(shop, BASIC, OUTBOX_MONGO_URL=f"mongodb://{proxy.address}/?directConnection=true")
        page = browser.new_page(http_credentials=LOGIN)
        page.goto(f"{url}/outbox/action?do=pause&name=shop.add")
        yield shop.app.outbox, proxy, page


def test_an_action_during_a_stall_may_have_been_applied_and_then_is(stallable):
    outbox, proxy, page = stallable
    with proxy.hanging():
        confirm(page, re.compile("It may have been applied"))
        look(page, "stalled")
    expect(page.get_by_role("status")).to_have_text("Paused.")
    assert len(outbox.paused()) == 1


def test_an_action_that_cannot_begin_changes_nothing_later(stallable):
    outbox, proxy, page = stallable
    with proxy.hanging():
        confirm(page, re.compile("It may have been applied"))
        expect(page.get_by_role("alert")).to_contain_text("Nothing was changed")
    page.get_by_role("link", name="Continue").click()
    assert outbox.paused() == []


@pytest.mark.parametrize(("side", "outcome"), [(Side.REQUEST, "not applied"), (Side.REPLY, "applied")])
def test_after_an_outage_at_its_commit_the_audit_log_tells_the_outcome(stallable, side, outcome):
    outbox, proxy, page = stallable
    with proxy.cutting("commitTransaction", side, times=100_000):
        confirm(page, re.compile("It may have been applied"))
        expect(page.get_by_role("status")).to_have_text(f"The audit log shows that it was {outcome}.", timeout=90_000)
    assert len(outbox.paused()) == (side is Side.REPLY)
