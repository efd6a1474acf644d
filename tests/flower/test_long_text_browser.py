"""Every page fits a desktop and a phone, however long its names, arguments, tags and errors are."""

import re
from urllib.parse import parse_qs, urlencode, urlsplit

from playwright.sync_api import expect

from outbox_core.flower import _ROUTES
from tests.flower.everything import Everything
from tests.flower.kit_browser import PHONES, documents, look, page, pytestmark  # noqa: F401 - fixtures and marks

WORD = "".join(f"Wm{number}x" for number in range(120))

OUT_OF_VIEW = """() => [...document.querySelectorAll(".outbox, .outbox :not(.outbox-axis *, svg *, .visually-hidden)")]
    .filter((one) => one.getBoundingClientRect().right > innerWidth + 1
        || (one.matches("td, th:not(.outbox-axis), .outbox-card, .outbox-table") && one.clientWidth
            && one.scrollWidth > one.clientWidth + 1))
    .map((one) => one.outerHTML.slice(0, 120)).slice(0, 3)"""


def kind_of(url):
    """Return what distinguishes a page from those that look the same."""
    parts = urlsplit(url)
    query = {name: values[0][:12] for name, values in parse_qs(parts.query).items()}
    is_item = parts.path.endswith("/task") and not re.match(r"[0-9a-f]{8}-", query["id"])
    filters = sorted(query.keys() & {"tag", "error_at", "key_digest"})
    return "-".join([parts.path[1:].replace("/", "-"), query.get("do", ""), query["id"] if is_item else "", *filters])


def test_every_page_fits_with_long_values(page, documents):  # noqa: F811
    everything = Everything(documents, WORD)
    waiting = ["/outbox", "/outbox/task?id=chat", "/outbox/task?id=booked", "/outbox/tasks?state=scheduled"]
    waiting += [f"/outbox/task?id={task_id}" for task_id in ("limited", "paused", "done", "one")]
    waiting += [f"/outbox/backfill?id={everything.name}&tenant={everything.tenant}&since=7d", "/outbox/progress"]
    (delivery,) = everything.outbox.dead_letters(kind="delivery").page().letters
    waiting.append(f"/outbox/delivery?{urlencode({'id': delivery.letter_id})}")
    seen, problems = set(), {}
    while waiting:
        url = waiting.pop(0)
        if kind_of(url) in seen:
            continue
        seen.add(kind_of(url))
        assert page.goto(url).status == 200, url
        expect(page.locator("#outbox")).not_to_have_attribute("data-refresh", "1")
        for device, size in (("desktop", {"width": 1_400, "height": 900}), ("phone", PHONES[1])):
            page.set_viewport_size(size)
            if hidden := page.evaluate(OUT_OF_VIEW):
                problems[kind_of(url), device] = hidden
            else:
                look(page, f"long-{kind_of(url)}-{device}")
            if "/action" in url and device == "desktop" and page.locator(".outbox-narrow button").count():
                assert page.locator(".outbox-narrow dl").bounding_box()["height"] < size["height"] / 2, url
        waiting += page.evaluate("[...document.querySelectorAll('.outbox a')].map((one) => one.getAttribute('href'))")
    assert not problems, str(problems)
    paths = {f"outbox{path.replace('/', '-')}-" for path in _ROUTES if "static" not in path}
    assert {path for path in paths if not any(kind.startswith(path) for kind in seen)} == set()
