"""`outbox tasks again` runs succeeded tasks again as new calls."""

import pytest
from celery import chord
from celery.app.task import Context

from outbox_core import InvalidInputError, Match
from outbox_core.tasks.headers import custom_headers

pytestmark = pytest.mark.promise("E65")

FIXED = {"by": "ada", "why": "fixed"}


@pytest.fixture
def runs(app, kit):
    """Thirty events of one ordering key have run. The list has the later runs."""
    seen = []
    options = {"on": Match(types=["read"]), "ordering_key": lambda _event: "meter"}
    app.task(name="bill", **options)(lambda event: seen.append(event["data"]["number"]))
    for number in range(30):
        kit.publish("read", {"number": number}, event_id=f"e{number}")
    kit.run_to_the_end()
    seen.clear()
    return seen


def test_an_interrupted_command_continues_in_order_and_another_reason_runs_each_once_more(kit, runs):
    query = kit.outbox.find_tasks(subscription="bill")
    reports = []
    stopped = query.change("again", **FIXED, rate=10, progress=reports.append, stopping=lambda: bool(reports))
    assert (stopped.settled, stopped.ended) == (10, False)
    kit.run_to_the_end()
    rest = query.change("again", **FIXED, rate=10, progress=lambda _: kit.run_to_the_end())
    assert (rest.settled, rest.taken) == (20, 10)
    assert runs == list(range(30))
    assert query.change("again", by="ada", why="fixed properly", dry_run=True).settled == 30
    assert query.change("again", by="ada", why="fixed properly").settled == 30
    kit.run_to_the_end()
    assert runs == list(range(30)) * 2


def test_the_command_counts_asks_and_audits(kit, runs, cli):
    command = ("tasks", "again", "--search=number=17")
    assert "1 task would be called again" in cli(*command, "--dry-run")
    assert "--why" in cli(*command, "--yes", code=2)
    assert "add --yes" in cli(*command, "--why=fixed", code=2)
    assert "that are succeeded" in cli(*command, "--state=failed", "--why=fixed", "--yes", code=2)
    assert "1 task called again" in cli(*command, "--why=fixed", "--yes")
    (copy,) = kit.outbox.find_tasks(state="waiting", event="e17")
    assert (copy.subscription, copy.event_id) == ("bill", "e17")
    (record,) = kit.outbox.tenant(copy.tenant_id).audit.rows(code="effect:called-again")
    assert (record.why, record.detail["new_id"]) == ("fixed", copy.task_id)
    kit.run_to_the_end()
    assert "another --why" in cli(*command, "--why=fixed", "--yes")
    kit.run_to_the_end()
    assert runs == [17]
    assert kit.outbox.audit(copy.tenant_id).proven


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("size", [1, 600_000])
def test_a_copy_has_its_arguments_but_no_canvas_or_expiry(app, kit, serializer, size, monkeypatch):
    monkeypatch.setattr("celery._state._tls.current_app", app)  # An unpickled signature belongs to the current app.
    app.conf.accept_content = ["json", "pickle"]
    seen = []
    note = app.task(name="note", serializer=serializer, concurrency=1)(lambda *texts: seen.append(texts))
    texts = ("a" * (size // 60),) * 60
    (note.si(*texts).set(task_id="step", expires=60) | note.si("b" * size)).delay()
    chord([note.si("c" * size).set(task_id="member"), note.si("other")], note.si("body")).delay()
    kit.run_for("1h")
    assert [task.error for task in kit.outbox.find_tasks()] == [""] * 5
    seen.clear()
    assert kit.outbox.find_tasks("step", "member").change("again", **FIXED).settled == 2
    kit.run_to_the_end()
    assert sorted(seen) == [texts, ("c" * size,)]
    assert [task.state for task in kit.outbox.find_tasks()] == ["succeeded"] * 7
    assert not kit.effects(bot_id="outbox.fail_canvas")


def test_an_erased_task_is_reported_and_the_others_run(kit, echo):
    erased = echo.delay(1)
    echo.delay(2)
    kit.run_to_the_end()
    kit.outbox.find_tasks(erased.id).change("erase", **FIXED)
    query = kit.outbox.find_tasks(name="echo")
    with pytest.raises(InvalidInputError, match="new_id"):
        query.change("again", **FIXED, new_id="one")
    report = query.change("again", **FIXED)
    assert (report.settled, report.failed) == (1, 1)


def test_no_attribute_of_celerys_request_is_copied_as_a_header():
    attributes = {name: "value" for name in dir(Context) if not name.startswith("__")}
    assert custom_headers({**attributes, "shop": "north"}) == {"shop": "north"}
