"""The Outbox tab's pages about tasks, in a real Flower application on MongoDB."""

import html
import json
import re
import threading
from datetime import UTC, datetime, timedelta

import pytest
from celery import chain
from celery.schedules import crontab

from outbox_core import DurableTask
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import WorkerReport
from outbox_core.engine.store.unblocking import unblock
from outbox_core.flower import display
from outbox_core.tasks.canvas import batches
from tests.flower.pages import BASIC, EVENT_PAGES, MARKUP, form_of, links, listed, loaded, post, submit
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("O13")


@pytest.fixture
def outbox(app):
    return app.outbox


@pytest.fixture
def celery_app(app):
    return app


@pytest.fixture
def client(flower):
    return flower(**BASIC)


@pytest.fixture
def send(outbox):
    def enqueue(task_id, name="shop.charge", tenant="default", due=timedelta(0), queue="", **kwargs):
        message = json.dumps({"args": [], "kwargs": kwargs})
        outbox.enqueue(NewTask(tenant_id=tenant, task_id=task_id, bot_id=name, message=message, due=due, queue=queue))

    return enqueue


def states(outbox):
    return {task.task_id: task.state for task in outbox.find_tasks() if task.name.startswith("shop.")}


def report(outbox, *queues):
    about = {"default_queue": "celery", "tasks": ["shop.charge"], "pool": "prefork", "concurrency": 4, "running": 0}
    outbox.store.workers.record(WorkerReport(worker_id="w", name="shop@web-1", queues=queues, **about))


def test_the_event_pages_are_in_the_menu_only_with_a_subscription_or_consumer(client, outbox, send):
    def menu():
        return [page for page in EVENT_PAGES if f'href="/outbox{page}"' in client.get("/outbox/pauses").text]

    send("a")
    assert menu() == []
    for page in ("", "/tasks", "/task?id=a", "/workers", "/schedules", "/pauses", "/action?do=cancel-tasks"):
        text = re.sub(r"<[^>]+>", " ", loaded(client, f"/outbox{page}"))
        assert re.findall(r"(?i)\b(?:effect|bot|claim|dead.letter)\w*", text) == [], page
    outbox.subscribe("acme", "s", "mail")
    wait_until(lambda: menu() == ["/events"])


def test_cancelling_names_the_call_that_holds_further_members(client, outbox, monkeypatch):
    monkeypatch.setattr(batches, "BATCH", 1)
    calls = [
        NewTask(tenant_id="default", task_id=one, bot_id="shop.charge", message="{}", follows=True) for one in "ab"
    ]
    outbox.enqueue_many(batches.in_batches(outbox.runtime.entropy, StoredQueue(), calls))
    page = submit(client, form_of(client, "/outbox/action?do=cancel-tasks&name=shop.charge"))
    assert "1 cancelled, 1 failed" in page
    assert "outbox.store_calls holds tasks that may match (1)" in page


@pytest.mark.quick
def test_each_count_opens_the_tasks_that_it_counts(client, send):
    send("a")
    send("b", queue="mail")
    send("c", "shop.ship", queue="mail")
    send("d", "shop.ship", due=timedelta(days=1))
    counts = re.findall(r'aria-label="(\d+) \w+"\s+href="([^"]+)"', loaded(client, "/outbox"))
    found = [(int(count), listed(loaded(client, html.unescape(url)))) for count, url in counts]
    assert found == [(2, ["a", "b"]), (1, ["c"]), (1, ["d"]), (2, ["b", "c"]), (1, ["a"]), (1, ["d"])]


def test_only_work_that_waits_for_its_key_is_listed_and_cancelled_as_blocked(client, outbox, celery_app, send):
    @celery_app.task(name="shop.post", base=DurableTask, shared=False)
    def post_entry(): ...

    post_entry.apply_async(task_id="first", ordering_key="account")
    post_entry.apply_async(task_id="second", ordering_key="account")
    unblock(outbox.tenant("default").effects, outbox.runtime.hints)
    send("free")
    page = loaded(client, "/outbox/tasks?state=blocked")
    assert listed(page) == ["second"]
    assert [task.task_id for task in outbox.find_tasks("free", "second", state="blocked")] == ["second"]
    submit(client, form_of(client, *links(page, "Cancel")))
    assert states(outbox) == {"free": "waiting", "first": "waiting", "second": "cancelled"}


def test_the_first_page_warns_about_missing_workers(client, outbox, send):
    send("a")
    send("b", queue="mail")
    assert "No worker is running" in loaded(client, "/outbox")
    report(outbox, "celery")
    assert re.findall(r"No worker (?:is|consumes the queue <strong>)(\w*)", loaded(client, "/outbox")) == ["mail"]
    assert "shop@web-1" in loaded(client, "/outbox/workers")


@pytest.mark.long
def test_no_page_waits_for_a_slow_count(client, outbox, send, monkeypatch):
    send("a")
    finish = threading.Event()
    for name in ("task_summary", "overview", "tenants"):
        monkeypatch.setattr(type(outbox), name, lambda *_, **__: finish.wait(60))
    monkeypatch.setattr("outbox_core.flower.base._WAIT_S", 0.05)
    monkeypatch.setattr("outbox_core.flower.base._MENU_WAIT_S", 0.05)
    try:
        assert "Counting…" in client.get("/outbox", timeout=30).text
        assert listed(client.get("/outbox/tasks", timeout=30).text) == ["a"]
    finally:
        finish.set()


@pytest.mark.parametrize(
    ("page", "read"),
    [
        ("tasks?name=charge", "outbox_core.Outbox.task_names"),
        ("schedules", "outbox_core.flower.schedule_pages.failing_schedules"),
    ],
)
def test_a_page_reloads_until_it_has_its_counts(flower, monkeypatch, page, read):
    client = flower(auto_refresh=False)
    finish = threading.Event()
    monkeypatch.setattr(read, lambda _: finish.wait(60) and [])
    monkeypatch.setattr("outbox_core.flower.base._WAIT_S", 0)
    try:
        assert 'data-refresh="1"' in client.get(f"/outbox/{page}").text
    finally:
        finish.set()
    assert 'data-refresh="0"' in loaded(client, f"/outbox/{page}")


@pytest.mark.quick
def test_a_search_finds_arguments_and_ids(client, send):
    send("17", order=3)
    send("a", order=17)
    send("b", order=170)
    page = loaded(client, "/outbox/tasks?search=17")
    assert (listed(page), links(page, "17")[0]) == (["17", "a"], "/outbox/task?id=17")
    assert client.get("/outbox/tasks?search=b").headers["location"] == "/outbox/task?id=b"
    assert "No  tasks match" in loaded(client, "/outbox/tasks?search=absent")


def test_a_search_that_stops_early_continues_by_itself_and_then_by_a_link(client, send, monkeypatch, mongo_harness):
    monkeypatch.setattr("outbox_core.operations.tasks.query.SEARCH_S", 0)
    monkeypatch.setattr("outbox_core.operations.tasks.reading.FIRST_READ_SIZE", 3)
    for number in range(5):
        send(f"t{number}", order=number)
        mongo_harness.change(
            "trigger_effects", f"default|#task|t{number}", updated_at=datetime(2020, 1, 1 + number, tzinfo=UTC)
        )
    whole = loaded(client, "/outbox/tasks?search=order=0")
    assert (listed(whole), links(whole, "Continue the search")) == (["t0"], [])
    monkeypatch.setattr("outbox_core.flower.listing._SEARCH_S", 0)
    first = loaded(client, "/outbox/tasks?search=order=0")
    assert (listed(first), "Searched 3 tasks" in first) == ([], True)
    assert listed(loaded(client, *links(first, "Continue the search"))) == ["t0"]


@pytest.mark.parametrize("typed", ["shop.chrage", "charge"])
@pytest.mark.quick
def test_a_misspelt_name_gets_a_suggestion(client, send, typed):
    send("a")
    assert links(loaded(client, f"/outbox/tasks?name={typed}"), "shop.charge") == ["/outbox/tasks?name=shop.charge"]


def test_a_tenant_is_shown_and_needed_only_if_there_are_others(client, send):
    send("a")
    assert "Tenant" not in loaded(client, "/outbox/tasks")
    send("a", "shop.ship", tenant="acme")
    assert client.get("/outbox/task?id=a").status_code == 400
    assert "<h1>shop.ship</h1>" in loaded(client, "/outbox/task?id=a&tenant=acme")
    assert "<td>acme</td>" in loaded(client, "/outbox/tasks?tenant=acme")


@pytest.mark.quick
def test_arguments_stay_text_without_secrets(client, send):
    send("a", note=f"{MARKUP} \u202egpj.exe \u200f\u2066", password="hunter2", db="redis://u:hunter2@host")  # noqa: S106
    for path in ("tasks", "task?id=a", "action?do=cancel-tasks&id=a"):
        page = loaded(client, f"/outbox/{path}")
        assert [text for text in (MARKUP, "hunter2", "\u202e", "\u200f", "\u2066") if text in page] == []
        assert html.escape(MARKUP) + r" \u202egpj.exe \u200f\u2066" in page


@pytest.mark.parametrize(
    ("caption", "done", "state"), [("Run now", "made due", "waiting"), ("Cancel", "cancelled", "cancelled")]
)
def test_a_bulk_change_covers_only_the_previewed_matches(client, outbox, send, caption, done, state):
    later = timedelta(days=1)
    for task_id, note in (("a", "x\u202e"), ("b", "x\u202e"), ("c", "x")):
        send(task_id, due=later, note=note)
    form = form_of(client, *links(loaded(client, "/outbox/tasks?search=x\u202e&since=1h&queue=celery"), caption))
    wait_until(lambda: outbox.store.maintenance.now() > datetime.fromisoformat(form["as_of"]))
    send("d", due=later, note="x\u202e")
    for invalid in ({"why": ""}, {"as_of": ""}, {"as_of": "soon"}, {"rate": "0"}, {"state": "x"}):
        assert post(client, form | invalid).status_code == 400
    assert (form["total"], f"2 {done}." in submit(client, form)) == ("2", True)
    assert states(outbox) == {"a": state, "b": state, "c": "scheduled", "d": "scheduled"}


@pytest.mark.parametrize(("option", "steps"), [({}, 1), ({"from_start": "on"}, 0)])
@pytest.mark.quick
def test_a_retry_keeps_steps_unless_it_is_from_the_start(client, outbox, send, mongo_harness, option, steps):
    send("a")
    step = {"name": "pick", "kind": "run", "value": '{"args": [1]}'}
    mongo_harness.change("trigger_effects", "default|#task|a", state="failed", steps={"0": step})
    assert "1 retried." in submit(
        client, form_of(client, *links(loaded(client, "/outbox/task?id=a"), "Retry")) | option
    )
    assert (states(outbox), len(outbox.task("a").explanation.steps)) == ({"a": "waiting"}, steps)


def test_cancelling_a_failed_call_does_not_count_as_a_retry(client, outbox, failed_call):
    submit(client, form_of(client, "/outbox/action?do=discard-all"))
    task = outbox.task(failed_call.task_id).task
    assert (task.state, task.retries) == ("cancelled", 0)


def test_the_timeline_of_a_failed_task_ends_with_its_failure(client, send, mongo_harness):
    send("a")
    step = {"name": "pick", "kind": "run", "value": '{"args": [1]}'}
    mongo_harness.change("trigger_effects", "default|#task|a", state="failed", steps={"0": step}, last_error="no box")
    last = re.search(r"after the last finished step</td>.*?</tr>", loaded(client, "/outbox/task?id=a"), re.DOTALL)[0]
    assert ("no box" in last, "failed" in last) == (True, True)


def test_the_link_in_flowers_own_menu_keeps_the_tenant(client):
    assert 'href="/outbox?tenant=acme" class="nav-link active"' in loaded(client, "/outbox/tasks?tenant=acme")


def test_only_an_operator_is_offered_the_actions_that_apply(flower, client, send):
    send("a")
    offered = [re.findall(r"do=(\w+)-tasks", loaded(one, "/outbox/task?id=a")) for one in (client, flower())]
    assert offered == [["cancel"], []]
    assert "<form method" not in loaded(client, "/outbox/action?do=retry-tasks&id=a")


def test_a_step_that_is_not_stored_opens_its_chain(client, celery_app):
    @celery_app.task(name="shop.step", base=DurableTask, shared=False)
    def step(*_): ...

    chain(step.s().set(task_id="first"), step.s().set(task_id="second")).delay()
    page = loaded(client, client.get("/outbox/tasks?search=second").headers["location"])
    assert ("not started" in page, "not stored" in page) == (True, False)
    assert re.findall(r'class="outbox-stuck".*?title="(\w+)"', page, re.DOTALL) == ["first"]  # No worker is running.


def test_a_step_that_is_not_due_is_not_called_stuck(client, celery_app):
    @celery_app.task(name="shop.step", base=DurableTask, shared=False)
    def step(*_): ...

    chain(step.s().set(task_id="first", countdown=3600), step.s()).delay()
    page = loaded(client, "/outbox/task?id=first")
    assert "the rest waits for this" in page
    assert "stuck here" not in page


def test_schedules_come_from_beat_and_from_the_store(client, celery_app, outbox):
    celery_app.conf.beat_schedule = {
        "tick": {"task": "outbox.sweep_tick", "schedule": 5},
        "nightly": {"task": "shop.export", "schedule": crontab(30, [2, 14]), "kwargs": {"token": "hunter2"}},
        "often": {"task": "shop.poll", "schedule": 300, "args": ["hunter2"], "options": {"argsrepr": "(hidden)"}},
    }
    outbox.schedule("acme", "weekly", "0 6 * * mon")
    page = loaded(client, "/outbox/schedules")
    assert [text for text in ("30 2,14 * * * (UTC)", "every 5m", "0 6 * * mon") if text not in page] == []
    assert [text for text in ("sweep_tick", "hunter2") if text in page] == []


def test_bad_input_gets_an_error_page(client):
    invalid = ["tasks?state=x", "tasks?after=x", "tasks?since=soon", "tasks?tenant=a|b", f"tasks?search={'x' * 201}"]
    invalid += ["task", "task?id=a|b", "action?do=drop-tasks", "action?do=run-tasks&id=a&name=b", "workers?after=x"]
    assert {path: client.get(f"/outbox/{path}").status_code for path in invalid} == dict.fromkeys(invalid, 400)
    assert {client.get(f"/outbox/{path}").status_code for path in ("task?id=a", "action?do=run-tasks&id=a")} == {404}


@pytest.mark.parametrize(("minutes", "text"), [(-10, "10 min ago"), (180, "in 3 h")])
def test_a_time_is_relative_with_the_exact_time_in_its_title(minutes, text):
    moment = datetime.now(UTC) + timedelta(minutes=minutes)
    assert display.when(moment).endswith(f'title="{moment:%Y-%m-%d %H:%M:%S} UTC">{text}</time>')
