"""`examples/board` with a real worker and two web processes."""

import shutil
import sys

import httpx
import pytest

from tests.acceptance.stack import ROOT
from tests.manual.streams import answer_with
from tests.tasks.deployment import deployment, free_ports

pytestmark = [pytest.mark.long, pytest.mark.promise("L27")]

EXAMPLE = ROOT / "examples/board"
CHROMIUM = shutil.which("chromium")


@pytest.fixture(scope="module")
def urls(tmp_path_factory, mongo_server):
    with deployment(tmp_path_factory.mktemp("board"), mongo_server) as shop:
        shop.use_default_limits()
        shop.environment["CELERY_BROKER_URL"] = shop.redis.url
        shop.start([sys.executable, "-m", "celery", "-A", "board", "worker", "-lINFO", "-c2"], " ready.", EXAMPLE)
        ports = free_ports(2)
        for port in ports:
            shop.start([sys.executable, "-m", "uvicorn", "board:web", f"--port={port}"], "Uvicorn running", EXAMPLE)
        yield [f"http://127.0.0.1:{port}" for port in ports]


def test_a_label_starts_the_task_and_both_web_processes_send_its_deletion(urls):
    with (
        httpx.stream("GET", f"{urls[0]}/events", timeout=30) as first,
        httpx.stream("GET", f"{urls[1]}/events", timeout=30) as second,
    ):
        streams = [first.iter_text(), second.iter_text()]
        assert [next(one) for one in streams] == ['event: reload\ndata: ""\n\n'] * 2
        httpx.post(f"{urls[0]}/cards/advert/shred", timeout=30).raise_for_status()
        assert [next(one) for one in streams] == ['event: deleted\ndata: "advert"\n\n'] * 2
    assert httpx.post(f"{urls[1]}/cards/advert/shred", timeout=30).status_code == 404


@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_a_card_that_one_browser_shreds_leaves_the_page_of_another(urls):
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - slow to import

    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        pages = [browser.new_page() for _ in urls]
        for page, url in zip(pages, urls, strict=True):
            answer_with(page, 502)
            page.goto(url)
            page.wait_for_selector("#letter")
        pages[0].click("#letter button")
        for page in pages:
            page.wait_for_selector("#letter", state="detached")
            assert page.inner_text("#invoice") == "invoice Shred"
