"""The guide to output, with its own code, a real worker, uvicorn and Chromium."""

import re
import shutil
import sys
from pathlib import Path

import httpx
import pytest

from tests.manual.answer_service import MARKUP
from tests.manual.programs import ROOT, programs_of
from tests.manual.streams import answer_with
from tests.tasks.deployment import deployment, free_ports

pytestmark = pytest.mark.long

GUIDE = "docs/how-to/output.md"
CHROMIUM = shutil.which("chromium")
WITHIN_S = 60
BROWSERS_RETRY_MS = 3_000
OUTLINE = f"Outline: {MARKUP}"


class Site:
    def __init__(self, shop):
        self.shop = shop
        (self.port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self.port}"
        (page,) = re.findall(r"```html\n(.*?)```", (ROOT / GUIDE).read_text("utf-8"), re.DOTALL)
        (shop.folder / "answer.html").write_text(page, "utf-8")
        (shop.folder / "answers.py").write_text(programs_of(GUIDE)[0], "utf-8")
        shutil.copy(Path(__file__).with_name("answer_service.py"), shop.folder / "service.py")
        shop.use_default_limits()
        shop.environment["CELERY_BROKER_URL"] = shop.redis.url
        argv = [sys.executable, "-m", "celery", "-A", "answers", "worker", "-lINFO", "-c2"]
        self.worker = shop.start(argv, " ready.")
        self.start_web()

    def start_web(self):
        argv = [sys.executable, "-m", "uvicorn", "answers:api", f"--port={self.port}"]
        self.web = self.shop.start(argv, "Uvicorn running")

    def open_gate(self, name):
        (self.shop.folder / name).touch()

    def ask(self, question):
        """Start a run as user 42, and return the address of its page."""
        headers = {"Cookie": "user=42"}
        response = httpx.post(f"{self.url}/runs", params={"question": question}, headers=headers, timeout=WITHIN_S)
        return self.url + response.headers["location"]


@pytest.fixture(scope="module")
def site(tmp_path_factory, mongo_server):
    with deployment(tmp_path_factory.mktemp("answers"), mongo_server) as shop:
        yield Site(shop)


@pytest.fixture
def page(site):
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - slow to import

    if CHROMIUM is None:
        pytest.skip("chromium is not installed")
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = browser.new_page(viewport={"width": 700, "height": 300})
        page.set_default_timeout(WITHIN_S * 1_000)
        page.context.add_cookies([{"name": "user", "value": "42", "url": site.url}])
        yield page


def await_text(page, *paragraphs):
    """Wait until the page has exactly these paragraphs, of which the last is the status."""
    shown = "JSON.stringify([...document.querySelectorAll('p')].map(one => one.textContent))"
    page.wait_for_function(f"wanted => {shown} === JSON.stringify(wanted)", arg=list(paragraphs))


def read(run, user=42, last_event_id=None):
    headers = {"Cookie": f"user={user}"} | ({} if last_event_id is None else {"Last-Event-ID": last_event_id})
    return httpx.get(f"{run}output", headers=headers, timeout=WITHIN_S)


def offsets(response):
    return [int(one) for one in re.findall(r"^id: (\d+)$", response.text, re.MULTILINE)]


def test_the_page_survives_a_retry_a_reload_a_lost_connection_and_error_statuses(site, page):
    requests = []
    page.on("request", lambda request: "/output" in request.url and requests.append(request))
    page.goto(site.ask("Count to five"))
    await_text(page, OUTLINE, "A wrong start", "Writing…")
    site.open_gate("fail")
    await_text(page, OUTLINE, "One, two, ", "Writing…")

    page.reload()
    site.open_gate("reloaded")
    await_text(page, OUTLINE, "One, two, three, ", "Writing…")

    site.web.kill()
    await_text(page, OUTLINE, "One, two, three, ", "Reconnecting…")
    site.open_gate("dropped")
    site.start_web()
    await_text(page, OUTLINE, "One, two, three, four, ", "Writing…")
    assert requests[-1].all_headers()["last-event-id"] == "7"

    statuses = answer_with(page, 502, 404, 500)
    site.web.kill()
    site.start_web()
    with page.expect_response(lambda response: response.ok and response.url.endswith("/output?after=8")):
        site.open_gate("finish")
    assert not statuses
    await_text(page, OUTLINE, "One, two, three, four, five.", "Done.")
    page.screenshot(path=site.shop.folder / "output.png")
    sent = len(requests)
    page.wait_for_timeout(BROWSERS_RETRY_MS * 1.5)
    assert (len(requests), page.title(), page.locator("img").count()) == (sent, "Answer", 0)
    assert "OutboxWarning" not in site.worker.log.read_text()


def test_the_page_shows_that_a_run_has_failed_and_nothing_to_another_user(site, page):
    page.goto(site.ask("refuse"))
    await_text(page, "Refusing", "Sorry", "The answer is incomplete.")
    page.context.add_cookies([{"name": "user", "value": "4", "url": site.url}])
    page.reload()
    await_text(page, "Not available. Try a reload.")


def test_the_page_waits_for_a_stream_that_fails_at_first(site, page):
    answer_with(page, 500, 500)
    page.goto(site.ask("refuse"))
    await_text(page, "Refusing", "Sorry", "The answer is incomplete.")


def test_the_endpoint_checks_the_user_and_the_last_event_id(site):
    run = site.ask("refuse")
    assert offsets(read(run)) == [1, 2]
    assert offsets(read(run, last_event_id="1")) == [2]
    assert read(run, last_event_id="999").text == 'event: end\ndata: "FAILURE"\n\n'
    assert [read(run, last_event_id=bad).status_code for bad in ("x", "-1", "1.5", "2" * 10, "9" * 30)] == [422] * 5
    assert read(run, user=4).status_code == 404
    assert read(f"{site.url}/runs/no-uuid/").status_code == 422
    assert "Traceback" not in site.web.log.read_text()
