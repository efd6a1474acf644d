"""Selecting tasks by their tags, on both stores."""

from datetime import timedelta
from functools import partial
from itertools import cycle, islice

import pytest

from outbox_core import InvalidInputError
from outbox_core.operations.tasks.searching import parse_tags
from outbox_core.schema.steps import MongoSchema
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.store.tag_indexes import TAG_INDEXES
from tests.harness.workers import report
from tests.operations.rows import DAY, DONE, FAILED, OPERATOR, USER, given, ids, inherited, keys_read, outbox_on, row


def sample_calls(now):
    return [
        row(now, "top", **given(user="42", plan="pro")),
        row(now, "child", **inherited(user="42", plan="pro"), **FAILED),
        row(now, "free", name="shop.bill", **given(user="42", plan="free"), **DONE),
        row(now, "acme", tenant="acme", **given(user="42")),
        row(now, "other", **given(user="420", plan="pro"), **FAILED),
        row(now, "untagged", **FAILED),
    ]


@pytest.fixture
def calls(harness):
    for call in sample_calls(harness.now()):
        harness.put_raw("trigger_effects", call)


SELECTIONS = [
    ({"tags": USER}, ["acme", "child", "free", "top"]),
    ({"tags": USER, "top": True}, ["acme", "free", "top"]),
    ({"tags": {"plan": "pro", "user": "42"}}, ["child", "top"]),
    ({"tags": {"plan": "pro", "user": "42"}, "top": True}, ["top"]),
    ({"tags": USER, "state": "failed"}, ["child"]),
    ({"tags": USER, "state": "waiting"}, ["acme", "top"]),
    ({"tags": USER, "state": "succeeded"}, ["free"]),
    ({"tags": USER, "error": "OSError"}, ["child"]),
    ({"tags": USER, "tenant": "acme"}, ["acme"]),
    ({"tags": USER, "name": "shop.bill", "kind": "all"}, ["free"]),
    ({"tags": USER, "search": "other"}, []),
    ({"tags": USER, "kind": "bot"}, []),
    ({"tags": {"user": 4}}, []),
]


@pytest.mark.usefixtures("calls")
def test_tags_combine_with_the_other_terms(outbox):
    for terms, expected in SELECTIONS:
        assert ids(outbox.find_tasks(**terms)) == expected, terms
    for tags, failed in [(USER, 1), ({"plan": "pro"}, 2), ({"plan": "pro", "user": 420}, 1)]:
        assert [group.failed for group in outbox.find_tasks(tags=tags).errors().groups] == [failed]


def test_tags_select_the_same_before_their_index_is_built(mongo_harness):
    find = outbox_on(mongo_harness).find_tasks
    mongo_harness.database["trigger_effects"].insert_many(sample_calls(mongo_harness.now()))
    for index in TAG_INDEXES:
        mongo_harness.database["trigger_effects"].drop_index(index)
    try:
        for terms, expected in SELECTIONS:
            assert ids(find(**terms)) == expected, terms
        assert find(tags=USER).change("cancel", **OPERATOR, dry_run=True).settled == 2
    finally:
        mongo_harness.store.part(MongoSchema).ensure_schema()


@pytest.mark.usefixtures("calls")
def test_a_change_by_tag_spares_other_users_and_tenants(outbox):
    assert outbox.find_tasks(tags=USER, tenant="default").change("cancel", **OPERATOR).settled == 1
    assert ids(outbox.find_tasks(state="cancelled")) == ["top"]
    assert outbox.find_tasks(tags=USER).change("retry", **OPERATOR).settled == 1
    assert ids(outbox.find_tasks(state="failed")) == ["other", "untagged"]


@pytest.mark.parametrize("count", [3, 250])
def test_a_cancellation_by_tag_finds_the_calls_whose_state_changes_meanwhile(mongo_harness, count):
    find = outbox_on(mongo_harness).find_tasks
    now = mongo_harness.now()
    effects = mongo_harness.database["trigger_effects"]
    running = {"state": "claimed", "claim_id": "c", "claimed_by": "w", "claimed_at": now, "not_before": now + DAY}
    waiting = [row(now, f"w{number:03}", **given(user="42")) for number in range(count)]
    effects.insert_many([row(now - DAY, "running", **given(user="42"), **running), *waiting])

    def change_states(_report):
        changed = {"updated_at": mongo_harness.now()}
        suspended = {"state": "pending", "waits_for": "wait_for:ok", **changed}
        effects.update_one({"state": "claimed"}, {"$set": suspended})
        effects.update_one({"event_id": "w249", "state": "pending"}, {"$set": {"state": "paused", **changed}})

    report = find(tags=USER).change("cancel", **OPERATOR, progress=change_states)
    assert (report.settled, report.taken) == (count + 1, 0)
    left = effects.find({"state": {"$ne": "done"}, "tags": "user=42"})
    assert [(one["event_id"], one["revoked"]) for one in left] == [("running", True)]  # A worker drops it.


@pytest.mark.parametrize(
    "terms", [{"top": True}, {"tags": {}}, {"tags": "user=42"}, {"tags": {"user": None}}, {"tags": {"^user": "42"}}]
)
def test_an_invalid_filter_is_refused(outbox, terms):
    with pytest.raises(InvalidInputError, match="tag"):
        outbox.find_tasks(**terms)


def test_ids_and_tags_are_not_combined(outbox):
    with pytest.raises(InvalidInputError, match="not both"):
        outbox.find_tasks("top", tags=USER)


def test_tags_are_read_from_text():
    assert parse_tags(["user=42", "query=a=b c", "user=42"]) == {"user": "42", "query": "a=b c"}
    assert parse_tags([]) is None
    for texts in (["user"], ["user=1", "user=2"]):
        with pytest.raises(InvalidInputError, match="tag: 'user'"):
            parse_tags(texts)


def test_a_page_for_one_tag_reads_under_200_keys(mongo_harness):
    start = mongo_harness.now() - DAY

    def call(number):
        tags = (given if number % 41 == 0 else inherited)(plan="pro", user=str(number % 70))
        state = {1: FAILED, 2: {"not_before": start + 9 * DAY}}.get(number % 50, DONE)
        return row(start + timedelta(seconds=number), number, **state, **(tags if number % 3 else {}))

    mongo_harness.database["trigger_effects"].insert_many(map(call, range(7_500)))
    find = outbox_on(mongo_harness).find_tasks
    common = {"tags": {"plan": "pro"}}
    cases = [common, {"tags": USER}, {**common, "top": True}]
    cases += [{**common, "state": state} for state in ("failed", "scheduled", "succeeded")]
    for terms in cases:
        first, keys = keys_read(mongo_harness, find(**terms).page)
        _, later_keys = keys_read(mongo_harness, lambda: find(**terms).page(after=first.next_after))  # noqa: B023
        assert len(first.tasks) == 50
        assert max(keys, later_keys) < 200, terms
    both, keys = keys_read(mongo_harness, find(tags={"plan": "pro", "user": 42}).page)
    assert len(both.tasks) == 50
    assert keys < 1_300  # The rarer tag is looked up, after a sample of each.


def fields_by_state(now):
    later = {"not_before": now + DAY}
    return {
        "waiting": [{}, {"state": "blocked", **later}],
        "scheduled": [later],
        "running": [{"state": "claimed", "claim_id": "c", "claimed_by": "w", "claimed_at": now, **later}],
        "retrying": [{"attempts": 1}, {"retries": 2, **later}, {"attempts": 1, "retries": 1}],
        "suspended": [{"waits_for": "wait_for:ok", **later}, {"waits_for": "sleep:nap", "retries": 1}],
        "paused": [{"state": "paused"}],
        "failed": [FAILED],
        "succeeded": [{**DONE, "outcome": outcome} for outcome in ("delivered", "ignored", "replaced", "relayed")],
        "raised": [{**DONE, "outcome": "raised"}],
        "cancelled": [{**DONE, "outcome": outcome} for outcome in ("cancelled", "revoked", "expired", "discarded")],
    }


@pytest.mark.parametrize("state", TaskState)
def test_a_page_for_one_tag_reads_under_200_keys_whether_its_state_is_rare_or_common(mongo_harness, state):
    now = mongo_harness.now()
    fields = fields_by_state(now)
    own = fields.pop(state)
    others = [one for kinds in fields.values() for one in kinds]
    cases = {"rare": (own, 120, 110 * len(others)), "common": (own, 300, len(others))}
    if len(own) > 1:
        cases |= {f"only-{number}-": ([kind], 300, 0) for number, kind in enumerate(own)}
    calls = []
    for tag, (kinds, matching, other) in cases.items():
        oldest_first = [*islice(cycle(kinds), matching), *islice(cycle(others), other)]
        for number, kind in enumerate(oldest_first):
            changed = now - DAY + timedelta(seconds=number)
            is_later = "not_before" in kind and kind.get("state") != "blocked"
            due = {"not_before": changed + 2 * DAY if is_later else changed}
            calls.append(row(now, f"{tag}{number}", **given(case=tag), **(kind | due), updated_at=changed))
    mongo_harness.database["trigger_effects"].insert_many(calls)
    for tag, (_, matching, _) in cases.items():
        query = outbox_on(mongo_harness).find_tasks(tags={"case": tag}, state=state, top=tag == "rare")
        first, keys = keys_read(mongo_harness, query.page)
        second, later_keys = keys_read(mongo_harness, partial(query.page, after=first.next_after))
        newest_first = [f"{tag}{number}" for number in reversed(range(matching))]
        assert [task.task_id for task in first.tasks] == newest_first[:50]
        assert not first.next_after or [task.task_id for task in second.tasks] == newest_first[50:100]
        assert max(keys, later_keys) < 200, tag


@pytest.mark.parametrize(("state", "sign"), [("waiting", -1), ("scheduled", 1)])
def test_the_pages_of_a_tag_have_each_waiting_or_scheduled_call_once_by_due_time(harness, outbox, state, sign):
    now = harness.now()
    due = {f"c{number}": now + sign * DAY * (1 + number % 3) for number in range(9)}
    for name, at in due.items():
        harness.put_raw("trigger_effects", row(now, name, **given(user="42"), not_before=at))
    query = outbox.find_tasks(tags=USER, state=state)
    pages = [query.page(limit=2)]
    while pages[-1].next_after:
        pages.append(query.page(limit=2, after=pages[-1].next_after))
    listed = [task.task_id for page in pages for task in page.tasks]
    assert listed == sorted(due, key=lambda name: (due[name], name), reverse=True)


@pytest.mark.parametrize("claims", [24, 25, 1_000])
@pytest.mark.parametrize("terms", [{}, {"state": "running"}, {"state": "waiting"}], ids=str)
def test_a_page_for_one_tag_reads_under_200_keys_beside_any_number_of_claims(mongo_harness, claims, terms):
    now = mongo_harness.now()
    (running,) = fields_by_state(now)["running"]
    calls = [row(now, number, **given(user="42"), **running) for number in range(claims)]
    calls += [row(now - DAY, f"waiting{number}", **given(user="42")) for number in range(200)]
    mongo_harness.database["trigger_effects"].insert_many(calls)
    page, keys = keys_read(mongo_harness, outbox_on(mongo_harness).find_tasks(tags=USER, **terms).page)
    states = [task.state for task in page.tasks]
    assert states.count("running") == (0 if terms.get("state") == "waiting" else min(claims, 50))
    assert len(states) == 50 or terms == {"state": "running"}
    assert keys < 200


@pytest.mark.parametrize(("claims", "listed"), [(24, 2), (25, 25)])
def test_only_a_tags_page_shows_prefetched_calls_as_running_and_only_among_many_claims(mongo_harness, claims, listed):
    now = mongo_harness.now()
    (running,) = fields_by_state(now)["running"]
    reader = outbox_on(mongo_harness)
    reader.store.workers.record(report("w", worker_id="w", concurrency=2, running=2))
    calls = [row(now, number, **given(user="42"), **running) for number in range(claims)]
    mongo_harness.database["trigger_effects"].insert_many(calls)
    assert len(reader.find_tasks(tags=USER, state="running").page().tasks) == listed
    assert len(reader.find_tasks(state="running").page().tasks) == 2
    assert reader.find_tasks(tags=USER).change("cancel", **OPERATOR, dry_run=True).settled == claims


def test_each_state_selects_its_tagged_tasks(harness, outbox):
    for state, kinds in fields_by_state(harness.now()).items():
        for number, kind in enumerate(kinds):
            harness.put_raw("trigger_effects", row(harness.now(), f"{state}{number}", **given(user="42"), **kind))
        assert ids(outbox.find_tasks(tags=USER, state=state)) == [f"{state}{number}" for number in range(len(kinds))]


def test_the_state_blocked_leaves_out_a_tags_other_waiting_calls(harness, outbox):
    for name, state in {"first": "pending", "second": "blocked"}.items():
        harness.put_raw("trigger_effects", row(harness.now(), name, **given(user="42"), state=state))
    assert ids(outbox.find_tasks(tags=USER, state="blocked")) == ["second"]


def test_an_untagged_call_has_no_key_in_the_index_of_tags(mongo_harness):
    effects = mongo_harness.database["trigger_effects"]
    effects.insert_many([row(mongo_harness.now(), "untagged"), row(mongo_harness.now(), "tagged", **given(user="42"))])
    assert {one["event_id"] for index in TAG_INDEXES for one in effects.find({}, hint=index)} == {"tagged"}
