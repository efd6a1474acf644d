"""Lists and counts that answer however many tasks have finished."""

import os
import shlex
import signal
import sys
from datetime import timedelta

import pytest

from outbox_core.cli.paging import task_page
from outbox_core.operations import stats
from outbox_core.operations.tasks import query, reading
from outbox_core.operations.tasks.query import TaskQuery
from outbox_core.schema.steps import MongoSchema
from tests.operations.rows import DAY, DONE, ids, keys_read, outbox_on, row

AWKWARD = 'note=it\'s $(a) "b" = c'


@pytest.fixture
def short_reads(monkeypatch):
    monkeypatch.setattr(reading, "FIRST_READ_SIZE", 3)
    monkeypatch.setattr(query, "SEARCH_S", 0)


@pytest.fixture
def history(app, echo, kit):
    """Thirty calls, of which every tenth has the argument "rare" and a tag."""
    key, _, value = AWKWARD.partition("=")
    for number in range(30):
        word, options = ("common", {}) if number % 10 else ("rare", {"tags": {key: value}})
        echo.apply_async((word,), task_id=f"t{number}", countdown=3_600, **options)
        kit.advance(timedelta(seconds=1))
    return app


def listed(document):
    return [task["task_id"] for task in document["tasks"]]


@pytest.mark.usefixtures("history", "short_reads")
def test_a_list_continues_until_it_has_a_page(cli):
    first = cli("tasks", "list", "--search", "rare", "--limit", "2", "--json")
    assert (listed(first), first["stopped_early"]) == (["t20", "t10"], False)
    last = cli("tasks", "list", "--search", "rare", "--after", first["next_after"], "--json")
    assert (listed(last), last["next_after"]) == (["t0"], None)
    assert cli("tasks", "list", "--search", "missing") == "no tasks found\n"


@pytest.mark.usefixtures("history", "short_reads")
def test_ctrl_c_shows_what_was_found_and_how_to_continue(cli, monkeypatch):
    read_page = TaskQuery.page

    def interrupted_after_a_match(self, **options):
        page = read_page(self, **options)
        if ids(page.tasks) == ["t20"]:
            os.kill(os.getpid(), signal.SIGINT)
        return page

    monkeypatch.setattr(TaskQuery, "page", interrupted_after_a_match)
    *table, notice, command = cli("tasks", "list", "--search", "rare", code=1).splitlines()
    assert table[-1].startswith("t20")
    assert notice.startswith("stopped after looking at")
    assert listed(cli(*shlex.split(command)[1:], "--json")) == ["t10", "t0"]


@pytest.mark.usefixtures("short_reads")
@pytest.mark.parametrize(("is_terminal", "hidden"), [(True, False), (True, True), (False, False)])
def test_only_a_terminal_gets_a_progress_bar(history, capsys, monkeypatch, is_terminal, hidden):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    assert len(task_page(history.outbox.find_tasks(search="rare"), "", 20, hidden=hidden).tasks) == 3
    shown = capsys.readouterr().err
    assert ("search" in shown) == bool(shown) == (is_terminal and not hidden)


@pytest.mark.usefixtures("history")
def test_the_command_for_the_next_page_keeps_the_tags(cli):
    command = cli("tasks", "list", "--tag", AWKWARD, "--top", "--limit", "2").splitlines()[-1]
    assert "--top" in command
    assert listed(cli(*shlex.split(command)[1:], "--json")) == ["t0"]


@pytest.mark.usefixtures("history")
def test_commands_select_by_tag_and_refuse_bad_ones(cli):
    for options in (["--top"], ["--tag", "user"], ["--tag", "user="], ["--tag", "a=1", "--tag", "a=2"]):
        refusal = cli("tasks", "cancel", *options, "--why", "test", "--yes", code=2)
        assert len(refusal.splitlines()) == 1
        assert "tag" in refusal
    assert cli("tasks", "cancel", "--tag", AWKWARD, "--why", "test", "--yes", "--json")["changed"] == 3
    assert sorted(listed(cli("tasks", "list", "--state", "cancelled", "--json"))) == ["t0", "t10", "t20"]


def test_pages_of_a_name_have_its_done_and_unfinished_tasks_in_order(harness, outbox, put):
    start = harness.now() - DAY
    for number in range(12):
        put(number, name="rare", updated_at=start + timedelta(seconds=number), **(DONE if number % 3 else {}))
        put(f"other-{number}", **DONE)
    tasks = outbox.find_tasks(name="rare")
    pages = [tasks.page(limit=5)]
    while pages[-1].next_after:
        pages.append(tasks.page(limit=5, after=pages[-1].next_after))
    assert [int(task.task_id) for page in pages for task in page.tasks] == list(range(12))[::-1]


@pytest.mark.parametrize(("others", "most_keys"), [(DONE, 20), ({}, 100)], ids=["history", "backlog"])
def test_a_name_is_found_without_reading_other_tasks_once_its_index_is_built(mongo_harness, others, most_keys):
    now = mongo_harness.now()
    effects = mongo_harness.database["trigger_effects"]
    effects.insert_many([row(now - DAY, "old", name="rare", **DONE), *(row(now, n, **others) for n in range(500))])
    tasks = outbox_on(mongo_harness).find_tasks(name="rare")
    found, keys = keys_read(mongo_harness, lambda: ids(tasks))
    assert found == ["old"]
    assert keys < most_keys
    effects.drop_index("done_by_name")
    try:
        assert ids(tasks) == ["old"]
    finally:
        mongo_harness.store.part(MongoSchema).ensure_schema()


def test_stats_count_only_the_latest_done_calls_and_all_others(harness, put, monkeypatch):
    now = harness.now()
    put("old", state="done", outcome="revoked", done_at=now - DAY)
    for number in range(4):
        put(f"done-{number}", done_at=now, **DONE)
        put(f"waiting-{number}")
    whole = stats.tenant_stats(harness.store.tenant("default"))
    assert (whole.rows, whole.exact) == ({"pending": 4, "done:delivered": 4, "done:revoked": 1}, True)
    monkeypatch.setattr(stats, "MAX_DONE", 3)
    bounded = stats.tenant_stats(harness.store.tenant("default"))
    assert (bounded.rows, bounded.exact) == ({"pending": 4, "done:delivered": 3}, False)


def test_stats_say_which_counts_are_lower_bounds(history, cli, monkeypatch):
    history.outbox.find_tasks(search="rare").change("cancel", by="ann", why="test")
    assert ("at least" in cli("stats"), cli("stats", "--json")["exact"]) == (False, True)
    monkeypatch.setattr(stats, "MAX_DONE", 2)
    (bounded,) = [line for line in cli("stats").splitlines() if "at least" in line]
    assert bounded.startswith("calls done:")
    assert bounded.endswith("at least 2")
    assert cli("stats", "--json")["exact"] is False
