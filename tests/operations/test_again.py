"""`outbox tasks again` runs succeeded tasks again as new calls."""

import pytest
from celery import chord
from celery.app.task import Context

from outbox_core import InvalidInputError, Match
from outbox_core.engine.store.audit import MongoAuditLog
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


@pytest.mark.long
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


def test_the_copies_of_direct_calls_keep_the_order_of_their_key(app, kit):
    seen = []
    bill = app.task(name="bill", ordering_key=lambda _: "ada")(lambda number: seen.append(number))  # noqa: PLW0108 - a task needs a function
    numbers = [3, 0, 4, 1, 2]
    for number in numbers:
        bill.apply_async((number,), task_id=f"bill-{number}")
    kit.run_to_the_end()
    kit.outbox.find_tasks(name="bill").change("again", **FIXED)
    kit.run_to_the_end()
    assert seen == numbers * 2


@pytest.mark.long
def test_the_command_counts_asks_and_audits(kit, runs, cli):
    command = ("tasks", "again", "--search=number=17")
    assert "1 task would be called again" in cli(*command, "--dry-run")
    assert "--why" in cli(*command, "--yes", code=2)
    assert "add --yes" in cli(*command, "--why=fixed", code=2)
    assert "that are succeeded" in cli(*command, "--state=failed", "--why=fixed", "--yes", code=2)
    assert "1 task called again" in cli(*command, "--why=fixed", "--yes")
    (copy,) = kit.outbox.find_tasks(state="waiting", event="e17")
    assert (copy.subscription, copy.event_id) == ("bill", "e17")
    (record,) = kit.outbox.tenant(copy.tenant_id).part(MongoAuditLog).rows(code="effect:called-again")
    assert (record.why, record.detail["new_id"]) == ("fixed", copy.task_id)
    kit.run_to_the_end()
    assert "another --why" in cli(*command, "--why=fixed", "--yes")
    kit.run_to_the_end()
    assert runs == [17]
    assert kit.outbox.audit(copy.tenant_id).proven


@pytest.mark.long_variants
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


def test_an_event_shows_the_state_of_the_newest_copy(app, kit):
    divisors = [1, 0, 1]
    app.task(name="bill", on=Match(types=["read"]))(lambda _event: 1 / divisors.pop())
    kit.publish("read", event_id="e")
    kit.run_to_the_end()
    for state in ("failed", "succeeded"):
        kit.advance("1m")
        kit.outbox.find_tasks(name="bill").change("again", by="ada", why=state)
        assert kit.outbox.event("e").event.status == "bill (waiting)"
        kit.run_to_the_end()
        assert [event.status for event in kit.outbox.find_events()] == [f"bill ({state})"]


def test_a_replaced_subscriber_is_selected_by_the_name_of_its_replacement(app, kit, echo):
    app.task(name="bill", bind=True, on=Match(types=["read"]))(lambda self, _event: self.replace(echo.s(1)))
    kit.publish("read")
    kit.run_to_the_end()
    assert kit.outbox.find_tasks(name="bill").change("again", **FIXED).settled == 0
    assert kit.outbox.find_tasks(name="echo").change("again", **FIXED).settled == 1


def test_erasing_an_event_erases_the_copies_of_its_tasks(app, kit, echo, cli):
    app.task(name="bill", on=Match(types=["read"]))(lambda event: echo.delay(event["data"]).id)
    kit.publish("read", {"to": ["li@x.io"]})
    kit.run_to_the_end()
    assert kit.outbox.find_tasks(search="li@x.io").change("again", **FIXED).settled == 2
    kit.run_to_the_end()
    effects = kit.outbox.store.database["trigger_effects"]
    assert sum("li@x.io" in repr(effect) for effect in effects.find({})) == 5
    assert "related events that are not erased: 1" in cli("tasks", "erase", "--name=bill", "--dry-run")
    said = cli("events", "erase", "--search=to=li@x.io", "--why=asked", "--yes")
    assert said == "1 event erased\n"
    assert "li@x.io" not in repr(list(effects.find({})))
