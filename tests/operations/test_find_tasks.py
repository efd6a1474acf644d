"""Listing, searching and changing tasks by filter, on both stores."""

import json
from datetime import timedelta

import pytest

from outbox_core import InvalidInputError
from outbox_core.errors import EffectNotFoundError
from outbox_core.operations.tasks import query, reading
from outbox_core.tasks.states import TaskState
from tests.operations.rows import DAY, OPERATOR, ids, outbox_on, row
from tests.stores.profiling import profiled


@pytest.fixture
def every_state(harness, put):
    """A task's id begins with its state."""
    later = harness.now() + DAY
    put("waiting")
    put("waiting-for-key", state="blocked", not_before=later, ordering_key="#task|k", position=1)
    put("scheduled", not_before=later)
    put("running", state="claimed", claim_id="c", claimed_by="w", claimed_at=harness.now(), not_before=later)
    put("retrying", retries=1, not_before=later)
    put("retrying-after-crash", attempts=1)
    put("suspended", waits_for="wait_for:ok", retries=1, not_before=later)
    put("paused", state="paused")
    put("failed", state="failed", attempts=1, last_error="OSError: down")
    put("succeeded", state="done", outcome="delivered")
    put("cancelled", state="done", outcome="revoked")


@pytest.mark.usefixtures("every_state")
def test_the_filter_of_each_state_agrees_with_the_state_that_is_shown(outbox):
    everything = list(outbox.find_tasks())
    assert len(everything) == 11
    assert all(task.task_id.startswith(task.state) for task in everything)
    for state in TaskState:
        assert ids(outbox.find_tasks(state=state)) == ids(task for task in everything if task.state is state)


@pytest.mark.parametrize("seconds", [0, 60])
def test_pages_have_every_match_once_and_the_latest_change_first(harness, outbox, put, monkeypatch, seconds):
    monkeypatch.setattr(reading, "FIRST_READ_SIZE", 3)
    monkeypatch.setattr(query, "SEARCH_S", seconds)
    start = harness.now() - DAY
    times = [start + timedelta(milliseconds=number // 3) for number in range(40)]
    for number, at in enumerate(times):
        queue = (None, "mail", "mail#limit:n0", "mail2", "#limit:n0")[number % 5]
        state = ("pending", "failed")[number % 2]
        put(
            number,
            100 + number % 4,
            tenant=f"t{number % 3}",
            name=f"n{number % 7}",
            queue=queue,
            state=state,
            updated_at=at,
        )
    for filters, matches in [
        ({}, lambda _: True),
        ({"name": "n3"}, lambda number: number % 7 == 3),
        ({"tenant": "t1", "state": "failed"}, lambda number: number % 3 == 1 and number % 2),
        ({"queue": "mail"}, lambda number: number % 5 in {1, 2}),
        ({"queue": "celery"}, lambda number: number % 5 in {0, 4}),
        ({"search": "102"}, lambda number: number % 4 == 2),
        ({"since": times[6], "until": times[20]}, lambda number: 6 <= number <= 20),
    ]:
        tasks = outbox.find_tasks(**filters)
        pages = [tasks.page(limit=4)]
        while pages[-1].next_after:
            pages.append(tasks.page(limit=4, after=pages[-1].next_after))
        found = [int(task.task_id) for page in pages for task in page.tasks]
        assert sorted(found) == [number for number in range(40) if matches(number)]
        assert [times[number] for number in found] == sorted((times[number] for number in found), reverse=True)
        assert all(page.stopped_early or len(page.tasks) == 4 for page in pages[:-1])


def test_a_search_that_stops_early_says_how_far_it_looked(harness, outbox, put, monkeypatch):
    monkeypatch.setattr(reading, "FIRST_READ_SIZE", 5)
    monkeypatch.setattr(query, "SEARCH_S", 0)
    start = harness.now() - DAY
    for number in range(8):
        put(number, 100 + number, updated_at=start + timedelta(seconds=number))
    tasks = outbox.find_tasks(search="100")
    first = tasks.page()
    assert (first.tasks, first.looked, first.stopped_early) == ([], 5, True)
    second = tasks.page(after=first.next_after)
    assert (ids(second.tasks), second.looked, second.stopped_early, second.next_after) == (["0"], 3, False, "")


def test_a_search_matches_the_arguments_as_they_are_shown(outbox, put):
    put("number", 17)
    put("longer", 170, 2017, "a17f")
    put("named", kwargs={"order": "17", "user": "Müller"})
    put("nested", {"order": 17}, "№17")
    put("secret", kwargs={"password": "hunter22", "note": "a.*b"})
    put("hidden", message=json.dumps({"args": [17], "kwargs": {}, "argsrepr": "(card,)"}))
    for search, expected in {
        "17": ["named", "nested", "number"],
        "order=17": ["named", "nested"],
        "№17": ["nested"],
        "MÜLLER 17": ["named"],
        "hunter22": [],
        "a.*b": ["secret"],
        ".*": ["secret"],
    }.items():
        assert ids(outbox.find_tasks(search=search)) == expected, search
    (task,) = outbox.find_tasks("secret")
    assert task.arguments == 'password="***", note="a.*b"'


def test_a_number_does_not_match_a_part_of_another_value(outbox, put):
    put("time", "2026-03-04T20:12:03Z", "12:30", "08:00:12.12+12:00", "08:00:00 +1200")
    put("date", "2026-12-04", "2026/03/12", "12/03/2026", "12.03.2026")
    put("decimal", 12.5, 0.12, 1e-12)
    put("uuid", "0b9c41de-1200-4abc-8def-0123456789ab")
    whole = [12, "order-12", "user:12", "/orders/12/3", "12.pdf", "11,12", "at 20:12 for 12."]
    for number, value in enumerate(whole):
        put(number, value)
    for search, expected in {
        "12": [str(number) for number in range(len(whole))],
        "1200": [],
        "2026": [],
        "12:30": ["time"],
        "2026-12": ["date"],
        "12.5": ["decimal"],
    }.items():
        assert ids(outbox.find_tasks(search=search)) == expected, search


@pytest.mark.parametrize("value", ["user:7:42", "invoice-42.2026.pdf", "20:15:03,42,paid", 42.0, "42.00"])
def test_a_number_matches_in_a_value_that_resembles_a_time_or_decimal(outbox, put, value):
    put("whole", value)
    put("part", 42.05, -42.5, "42.0.1", "7:42", "20:15:03.42")
    assert ids(outbox.find_tasks(search="42")) == ["whole"]
    assert ids(outbox.find_tasks(search="0")) == []


def test_the_outboxs_own_tasks_are_listed_only_by_name_or_if_they_failed(outbox, put):
    put("check", name="outbox.chord_check")
    put("failed", name="outbox.publish", state="failed")
    put("map", name="outbox.map")
    assert ids(outbox.find_tasks()) == ["failed", "map"]
    assert ids(outbox.find_tasks(name="outbox.chord_check")) == ["check"]


def test_an_id_needs_its_tenant_only_if_several_have_it(outbox, put):
    put("own", tenant="a")
    put("shared", tenant="a")
    put("shared", tenant="b")
    assert [task.tenant_id for task in outbox.find_tasks("own", "b|#task|shared")] == ["a", "b"]
    assert [task.tenant_id for task in outbox.find_tasks("shared", tenant="b")] == ["b"]
    with pytest.raises(InvalidInputError, match="name the tenant"):
        outbox.find_tasks("shared")
    with pytest.raises(EffectNotFoundError):
        outbox.find_tasks("own", tenant="b")


@pytest.mark.parametrize("terms", [{"name": ""}, {"search": " "}, {"state": "pending"}, {"queue": 1}, {"tenant": ""}])
def test_an_empty_or_invalid_term_is_refused_instead_of_matching_everything(outbox, terms):
    with pytest.raises(InvalidInputError):
        outbox.find_tasks(**terms)


@pytest.mark.promise("O12")
@pytest.mark.usefixtures("every_state")
@pytest.mark.parametrize(
    ("action", "state", "changed"),
    [
        ("retry", None, "failed"),
        ("run", None, "retrying scheduled"),
        ("cancel", None, "paused retrying retrying-after-crash running scheduled suspended waiting waiting-for-key"),
        ("cancel", "failed", "failed"),
        ("terminate", "running", "running"),
        ("terminate", None, "paused retrying retrying-after-crash running scheduled suspended waiting waiting-for-key"),
    ],
)
def test_an_action_changes_and_audits_exactly_what_its_preview_counted(harness, outbox, action, state, changed):
    tasks = outbox.find_tasks(state=state)
    preview = tasks.change(action, **OPERATOR, dry_run=True)
    assert not harness.raw("run_audit")
    report = tasks.change(action, **OPERATOR, as_of=preview.until)
    assert (preview.settled, report.settled, report.taken) == (len(changed.split()), len(changed.split()), 0)
    audited = sorted((one["subject"], one["by"], one["why"]) for one in harness.raw("run_audit"))
    assert audited == [(f"default|#task|{task_id}", "ann", "test") for task_id in changed.split()]


def test_tasks_called_after_the_preview_are_left_alone(harness, outbox, put):
    for number in range(7):
        put(number, tenant=f"t{number % 2}")
    tasks = outbox.find_tasks(name="shop.ship")
    preview = tasks.change("cancel", **OPERATOR, dry_run=True)
    put("later", created_at=preview.until, updated_at=preview.until)
    reports = []
    options = {**OPERATOR, "rate": 3, "as_of": preview.until, "progress": reports.append}
    stopped = tasks.change("cancel", **options, stopping=lambda: bool(reports))
    assert (stopped.settled, stopped.ended) == (3, False)
    assert tasks.change("cancel", **OPERATOR, as_of=preview.until).settled == 4
    assert ids(outbox.find_tasks(state="waiting")) == ["later"]
    assert len(harness.raw("run_audit")) == 7


def test_a_page_and_a_filter_of_dead_letters_read_few_keys(mongo_harness):
    outbox = outbox_on(mongo_harness)
    now = mongo_harness.now()
    rows = (
        row(now - timedelta(seconds=number), number, state=("pending", "failed", "done")[number % 3], error_class="E")
        for number in range(6_000)
    )
    mongo_harness.database["trigger_effects"].insert_many(rows)
    found = []
    with profiled(mongo_harness.database, found):
        assert len(outbox.find_tasks().page(limit=10).tasks) == 10
    assert sum(one.get("keysExamined", 0) for one in found) < 1_100
    assert sum(one.get("docsExamined", 0) for one in found) < 30
    found = []
    with profiled(mongo_harness.database, found):
        assert not outbox.find_tasks(name="absent", tenant="default").page().tasks
    assert not sum(one.get("docsExamined", 0) for one in found)
    found = []
    with profiled(mongo_harness.database, found):
        assert not outbox.dead_letters(bot="absent").page().letters
        assert not outbox.dead_letters(error_class="Absent").page().letters
    assert sum(one.get("keysExamined", 0) for one in found) < 20


def test_a_filter_by_step_does_not_read_the_tasks_that_have_ended(mongo_harness):
    outbox = outbox_on(mongo_harness)
    now = mongo_harness.now()
    rows = (
        row(now - timedelta(seconds=number), number, state="done" if number % 100 else "pending", waits_for="sleep:nap")
        for number in range(2_000)
    )
    mongo_harness.database["trigger_effects"].insert_many(rows)
    found = []
    with profiled(mongo_harness.database, found):
        query = outbox.find_tasks(step="nap")
        assert len(list(query)) == 20
        assert query.change("run", by="ada", why="test", accept_changes=True, dry_run=True).settled == 20
    assert sum(one.get("keysExamined", 0) for one in found) < 200
    assert sum(one.get("docsExamined", 0) for one in found) < 100
