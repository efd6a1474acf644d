"""The Outbox tab's routes and permissions, in a real Flower application on MongoDB."""

import html
import re
from contextlib import closing
from datetime import timedelta

import pytest
from celery import Celery
from flower.urls import settings
from tornado.httputil import HTTPServerRequest
from tornado.web import create_signed_value

from outbox_core import install
from outbox_core.common.limits import Limits
from outbox_core.engine.model.effect import NewTask
from outbox_core.settings import Settings
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.flower.pages import (
    BASIC,
    LISTS,
    MARKUP,
    PAGES,
    TOKEN,
    final_response,
    form_of,
    links,
    loaded,
    post,
    serving,
    submit,
)
from tests.harness.lifecycle import begun, tell_many
from tests.harness.surroundings import as_observed
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("O13")
ROUTES = [
    "/subscription?id=s&tenant=acme",
    *PAGES,
    "/backfill?id=a",
    "/task?id=a",
    "/members?id=a",
    "/event?id=a",
    "/effect?id=a|b|c",
    "/delivery?id=a|b|c",
    "/static/outbox.css",
    "/static/outbox.js",
]
PAUSE = {"do": "pause", "kind": "tenant", "tenant": "acme", "why": "a <b> & c"}


def shape(url):
    """Return a link without what only sorts or filters the pages of tasks, which have hundreds of combinations."""
    url = re.sub(r"[?&]scope=\w+", "", url)
    return re.sub(r"(/outbox(?:/tasks)?)\?.*|(do=\w+-tasks)&(?!id=).*", r"\1\2", url)


def test_every_page_renders_when_empty_and_flower_links_to_the_tab(flower):
    client = flower()
    assert all("Read-only" in loaded(client, f"/outbox{page}") for page in PAGES)
    assert 'href="/outbox"' in client.get("/tasks").text


def test_every_link_keeps_the_prefix_and_every_value_is_redacted_text(flower, app, fail, mongo_harness):
    fail("acme")
    store, message = mongo_harness.acme, '{"args": ["hunter2"], "argsrepr": "hidden", "kwargs": {"odd": "\\ud800"}}'
    as_observed(store).consumers.dead_letter(
        begun(store), tell_many(store, 2)[0], read=0, attempts=10, failure_class="KeyError"
    )
    app.outbox.enqueue(NewTask(tenant_id="acme", task_id="t", bot_id="task", message=message))
    app.outbox.pause_subscription("acme", "s", by=MARKUP, why=MARKUP)
    client, waiting, seen = flower(url_prefix="ops/flower", **BASIC), {"/ops/flower/outbox"}, {}
    while waiting:
        url = waiting.pop()
        seen[url] = loaded(client, url)
        links = {html.unescape(link) for link in re.findall(r'(?:href|src)="([^"]*outbox[^"]*)"', seen[url])}
        by_shape = {shape(link): link for link in sorted(links)}
        waiting |= {by_shape[new] for new in by_shape.keys() - map(shape, [*seen, *waiting])}
    assert {url.split("?")[0] for url in seen} == {
        f"/ops/flower/outbox{r.split('?')[0]}" for r in ROUTES if r not in {"/progress", "/members?id=a"}
    }
    assert [url for url, text in seen.items() if MARKUP in text or "hunter2" in text] == []
    assert any(html.escape(MARKUP) in text and "in bot" in text for text in seen.values())
    assert client.get("/outbox").status_code == 404


@pytest.mark.parametrize(("options", "statuses"), [(BASIC, {401}), ({"auth": ".*@example.com"}, {302, 403})])
def test_every_route_needs_a_login(flower, options, statuses):
    client = flower(**options)
    for auth in (None, ("ann", "wrong")):
        responses = [client.request(verb, f"/outbox{route}", auth=auth) for route in ROUTES for verb in ("GET", "POST")]
        assert {response.status_code for response in responses} == statuses


@pytest.mark.parametrize(
    "headers",
    [{"Host": "flower.example"}, {"Host": "127.0.0.1.example"}, {"X-Forwarded-For": "203.0.113.7"}],
    ids=["public name", "name like an address", "proxy on this machine"],
)
def test_without_a_login_no_route_answers_a_request_that_is_not_local(flower, headers):
    client = flower()
    client.headers.update(headers)
    responses = [client.request(verb, f"/outbox{route}") for route in ROUTES for verb in ("GET", "POST")]
    assert {response.status_code for response in responses} == {403}
    assert all("OUTBOX_FLOWER_WITHOUT_LOGIN=on" in response.text for response in responses)


def test_without_a_login_a_remote_peer_cannot_claim_a_local_host(flower, monkeypatch):
    client = flower()
    assert [client.get("/outbox", headers={"Host": host}).status_code for host in ("localhost:1", "[::1]")] == [200] * 2
    monkeypatch.setattr(
        HTTPServerRequest, "remote_ip", property(lambda _: "203.0.113.7", lambda *_: None), raising=False
    )
    assert client.get("/outbox").status_code == 403


def test_a_login_or_the_setting_opens_the_tab_to_any_host(app, flower, monkeypatch):
    public = {"Host": "flower.example"}
    assert flower(**BASIC).get("/outbox/tasks", headers=public).status_code == 200
    monkeypatch.setenv("OUTBOX_FLOWER_WITHOUT_LOGIN", "on")
    settings = Settings(mongo_url=app.outbox.settings.mongo_url, mongo_db=app.outbox.settings.mongo_db, hints=False)
    opened = Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    with closing(install(opened, settings)), serving(opened) as client:
        assert client.get("/outbox/tasks", headers=public).status_code == 200
        assert post(client, PAUSE, headers=public).status_code == 403


@pytest.mark.parametrize(
    ("options", "dev", "request_options", "operator"),
    [
        (BASIC, "", {}, "ann"),
        ({"auth": ".*@example.com"}, "", {}, "bo@example.com"),
        ({}, "1", {}, "(outbox dev)"),
        ({}, "", {}, None),
        ({}, "", {"auth": ("ann", "unchecked")}, None),
        ({**BASIC, "read_only": True}, "1", {}, None),
        ({"address": ""}, "1", {}, None),
        ({}, "1", {"headers": {"Host": "example.com"}}, None),
    ],
)
def test_a_change_needs_an_operator_a_token_and_a_post(
    flower, mongo_harness, monkeypatch, options, dev, request_options, operator
):
    monkeypatch.setenv("OUTBOX_DEV_FLOWER", dev)
    monkeypatch.setenv("FLOWER_UNAUTHENTICATED_API", "true")
    client = flower(**options)
    client.cookies["user"] = create_signed_value(settings["cookie_secret"], "user", "bo@example.com").decode()
    assert "access-control-allow-origin" not in client.get("/outbox/action", params={**PAUSE, "_xsrf": TOKEN}).headers
    assert [post(client, {**PAUSE, "_xsrf": bad}, **request_options).status_code for bad in ("", "b" * 32)] == [403] * 2
    assert mongo_harness.raw("run_audit") == []
    response = post(client, {**PAUSE, "by": "someone else"}, **request_options)
    if operator is None:
        assert (response.status_code, mongo_harness.raw("pauses")) == (403, [])
    else:
        assert "Paused." in loaded(client, response.headers["location"])
        assert [(row["by"][-len(operator) :], row["why"]) for row in mongo_harness.raw("run_audit")] == [
            (operator, PAUSE["why"])
        ]


@pytest.mark.parametrize(
    ("verb", "done", "state"), [("replay", "retried", "pending"), ("discard", "cancelled", "done:discarded")]
)
def test_a_bulk_action_covers_only_what_was_previewed(flower, fail, mongo_harness, verb, done, state):
    client = flower(**BASIC)
    fail("acme", 3)
    fail("other")
    form = form_of(client, f"/outbox/action?do={verb}-all&tenant=acme&bot=mail")
    fail("acme")
    for invalid in ({"why": ""}, {"until": ""}, {"rate": "0"}):
        assert post(client, form | invalid).status_code == 400
    assert (form["total"], f"3 {done}." in submit(client, form)) == ("3", True)
    assert [one.part(MongoAdministeredEffects).counts() for one in (mongo_harness.acme, mongo_harness.other)] == [
        {state: 3, "failed": 1},
        {"failed": 1},
    ]


def test_a_bulk_action_shows_progress_and_can_be_stopped(flower, fail, mongo_harness):
    client = flower(**BASIC)
    fail("acme", 60)
    assert "Next page" in loaded(client, "/outbox/dead")
    progress = post(client, form_of(client, "/outbox/action?do=replay-all") | {"rate": 1}).headers["location"]
    wait_until(lambda: re.search(r"[1-9] of 60", client.get(progress).text))
    client.post(progress, data={"_xsrf": TOKEN})
    assert "Stopped: " in loaded(client, progress)
    assert mongo_harness.acme.part(MongoAdministeredEffects).counts().keys() == {"pending", "failed"}


def test_a_form_acts_once_also_in_another_flower_unless_it_is_changed(flower, app, monkeypatch):
    monkeypatch.setattr("outbox_core.flower.forms._DOUBLE_CLICK_S", 0)
    client, other = flower(**BASIC), flower(**BASIC)
    form = form_of(client, "/outbox/action?do=pause&kind=tenant&tenant=acme")
    assert "Paused." in submit(client, form)
    app.outbox.resume_tenant("acme", by="bob", why="it is over")
    assert ["had already been submitted" in submit(one, form) for one in (client, other)] == [True, True]
    assert app.outbox.paused() == []
    assert "Paused." in submit(client, form | {"why": "another reason"})
    assert len(app.outbox.paused()) == 1


def test_a_waiting_task_can_be_run_or_cancelled(flower, app):
    client = flower(**BASIC)
    app.outbox.enqueue(NewTask(tenant_id="acme", task_id="waits", bot_id="task", message="{}", due=timedelta(days=1)))
    for verb, result in (("run", "1 made due."), ("cancel", "1 cancelled."), ("cancel", "0 cancelled.")):
        assert post(client, {"do": verb, "why": "no id", "as_of": "2099-01-01"}).status_code == 400
        assert result in submit(client, {"do": verb, "id": "acme|#task|waits", "why": "test"})
    app.outbox.run_slice("acme")
    assert app.AsyncResult("waits").state == "REVOKED"


def test_subscriptions_are_paged_across_tenants(flower, app):
    for number in range(60):
        app.outbox.subscribe(f"t{number % 2}", f"sub{number}", "bot")
    client = flower()
    first = loaded(client, "/outbox/subscriptions")
    second = loaded(client, re.search(r'rel="next" href="([^"]+)', first)[1])
    assert sorted(map(int, re.findall(r">sub(\d+)</a>", first + second))) == list(range(60))


@pytest.mark.usefixtures("failed_call")
def test_a_declared_subscription_is_paused_and_resumed_from_the_list(app, flower):
    client = flower(**BASIC)
    for verb, expected in (("Pause", ["confirm"]), ("Resume", [])):
        (url,) = links(loaded(client, "/outbox/subscriptions"), verb)
        submit(client, form_of(client, url))
        assert [pause.scope.name for pause in app.outbox.paused()] == expected


def test_bad_input_gets_an_error_page(flower):
    client = flower()
    invalid = [
        "tasks?until=30",
        "dead?tenant=a|b",
        "effect",
    ]
    invalid += ["dead?after=@", "action?do=drop", "action?do=pause&kind=bot", "tasks?after=999999999999999|a||0"]
    assert {path: client.get(f"/outbox/{path}").status_code for path in invalid} == dict.fromkeys(invalid, 400)
    assert {client.get(f"/outbox/{page}?id=a|b|c").status_code for page in ("effect", "delivery")} == {404}


@pytest.mark.long
def test_without_mongodb_the_tab_says_so_and_flower_works():
    app, limits = Celery(broker="memory://", set_as_current=False), Limits(op_timeout=timedelta(seconds=0.1))
    unreachable = Settings(mongo_url=f"mongodb://user:hunter22@127.0.0.1:{free_ports(1)[0]}", limits=limits)
    with closing(install(app, unreachable)), serving(app) as client:
        for response in (final_response(client, f"/outbox{page}") for page in LISTS):
            assert (response.status_code, "MongoDB is unavailable" in response.text) == (503, True)
            assert "hunter22" not in response.text
        assert client.get("/tasks").status_code == 200


def test_a_confirmation_names_the_bot_and_warns_about_an_unknown_one(app, flower, fail):
    fail("acme")
    client, (letter,) = flower(**BASIC), app.outbox.dead_letters()
    assert "<dt>call</dt><dd>mail(" in loaded(client, f"/outbox/action?do=discard&id={letter.letter_id}")
    pages = [loaded(client, f"/outbox/action?do=pause&kind=bot&name={name}") for name in ("typo", "outbox.prune")]
    assert ["is known" in page for page in pages] == [True, False]


@pytest.mark.parametrize("depth", [900, 5_000])
def test_a_deeply_nested_call_of_an_earlier_release_has_a_page(app, depth):
    message = '{"kwargs":{},"args":' + "[" * depth + "]" * depth + "}"
    app.outbox.enqueue(NewTask(tenant_id="acme", task_id="deep", bot_id="echo", message=message))
    with serving(app) as client:
        assert "echo" in loaded(client, "/outbox/effect?id=acme|%23task|deep")


def test_counts_of_bots_agree_with_their_lists_and_an_empty_selection_changes_nothing(flower, fail):
    fail("acme", 3)
    fail("other", 2)
    client = flower(**BASIC)
    for page, expected in {"": [5, 3, 2], "?tenant=other": [2], "/errors": [5]}.items():
        counts = re.findall(r'aria-label="(\d+) \w+"\s+href="([^"]+)"', loaded(client, f"/outbox{page}"))
        listed = [loaded(client, html.unescape(url)).count('class="outbox-id"') for _, url in counts]
        assert [int(count) for count, _ in counts] == listed == expected
    assert loaded(client, "/outbox/tasks?kind=all&state=failed&name=mail&tenant=acme").count('class="outbox-id"') == 3
    assert post(client, {"do": "retry-tasks", "row": "", "as_of": "2099-01-01", "why": "test"}).status_code == 400
    one = re.search(r'name="row" value="([^"]+)', loaded(client, "/outbox/tasks"))[1]
    assert loaded(client, f"/outbox/tasks?row={one}").count('class="outbox-id"') == 1
    assert "0 cancelled." in submit(client, {"do": "cancel", "id": one, "why": "test"})
    form = form_of(client, f"/outbox/action?do=retry-tasks&row={one}&list=name%3Dmail")
    assert 'href="/outbox/tasks?name=mail" autofocus' in submit(client, form)
