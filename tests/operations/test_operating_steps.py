"""What operators see of steps, waits and signals, and what their commands do to them."""

import html
import json
from datetime import timedelta

import pytest
from celery import group

from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.operations.health.doctor import Doctor
from tests.flower.pages import BASIC, MARKUP, loaded, serving, submit
from tests.operations.flows import start
from tests.tasks.canvas.shop import OPERATOR
from tests.tasks.flows import Flows

pytestmark = pytest.mark.promise("T13")
EFFECTS = "trigger_effects"
HUSH = "hunter2-hunter2"


@pytest.fixture
def flows(app):
    return Flows(app)


def explained(cli, result, *words):
    return cli("explain", "--tenant", "default", "task", result.id, *words)


def shown(cli, flows, result, *words):
    return cli("effects", "show", "--tenant", "default", flows.effect_id(result.id), *words)


def test_signal_resumes_a_task_and_a_repeated_id_adds_nothing(flows, cli):
    result = start(flows, lambda self: [self.step.wait_for("go") for _ in range(2)])
    for _ in range(2):
        sent = cli("tasks", "signal", result.id, "go", '{"by": "ann"}', "--id", "one", "--json")
    assert sent == {"task_id": result.id, "name": "go", "signal_id": "one"}
    assert "is stored" in cli("tasks", "signal", result.id, "go", "--tenant", "default")
    flows.work()
    assert flows.result(result) == [{"by": "ann"}, None]
    assert "has finished" in cli("tasks", "signal", result.id, "go", code=2)


def test_signal_refuses_bad_input_and_writes_nothing(flows, cli):
    result = start(flows, lambda self: self.step.wait_for("go"))
    for value in (HUSH, "", "[" * 100_000):
        said = cli("tasks", "signal", result.id, "go", value, code=2)
        assert (said.count("\n"), "the value is not JSON" in said, HUSH in said) == (1, True, False)
    assert "the signal's value" in cli("tasks", "signal", result.id, "go", "NaN", code=2)
    assert "a signal's name" in cli("tasks", "signal", result.id, "", code=2)
    assert "there is no task" in cli("tasks", "signal", "absent", "go", code=1)
    assert "tenant other has no task" in cli("tasks", "signal", result.id, "go", "--tenant", "other", code=1)
    assert "signals" not in flows.row(result)


def eventful(flows, **options):
    """Start a task that has steps of each kind, a signal left over and an error from before its wait."""

    def decline():
        error = ValueError(f"declined\nby redis://user:{HUSH}@host")
        error.card = HUSH
        raise error

    def flow(self):
        self.step.run("charge", lambda: {"id": "paid-17", "password": HUSH, "note": MARKUP})
        if not self.request.retries:
            raise self.retry(exc=OSError("stale"), countdown=0)
        self.step.sleep("none", 0)
        self.step.wait_for("first")
        try:
            self.step.run("charge", decline)
        except ValueError:
            self.step.wait_for(MARKUP)

    result = start(flows, flow, **options)
    flows.app.outbox.signal(result.id, "first", "taken-17")
    flows.app.outbox.signal(result.id, "other", {"n": "left-17", "token": HUSH}, signal_id="spare")
    flows.work()
    return result


def test_explain_shows_steps_signals_and_the_wait(flows, cli):
    result = eventful(flows)
    found = flows.app.outbox.explain("default", task=result.id)
    assert [(step.label, step.kind, step.failure or step.value) for step in found.steps] == [
        ("charge", "run", json.dumps({"id": "paid-17", "password": "***", "note": MARKUP})),
        ("none", "sleep", ""),
        ("first", "wait_for", '"taken-17"'),
        ("charge #2", "run", "caught ValueError: declined by redis://***@host"),
    ]
    assert found.row.text == f"waiting for the signal {MARKUP!r}, with no timeout"
    assert (found.row.due_at, found.wait.until, found.row.tries[-1].text) == (None, None, "suspended")
    text = explained(cli, result)
    assert "finished steps (4):" in text
    assert 'not used yet, with their values (1):\n  other (id spare): {"n": "left-17", "token": "***"}\n' in text
    document = explained(cli, result, "--json")
    rest = {"signal_names": [MARKUP], "calls": [], "held_at": "", "next_try": None}
    assert document["wait"] == {"kind": "wait_for", "name": MARKUP, "until": None, "children": [], **rest}
    assert HUSH not in text + json.dumps(document)


WAITS = {
    "sleeping in step 'nap' until {until}": lambda self, _: self.step.sleep("nap", "3d"),
    "waiting for the signal 'go', until its timeout at {until}": lambda self, _: self.step.wait_for("go", "3d"),
    "waiting for the call 'all' of 5 tasks: {children} and 2 more": lambda self, flows: self.step.call(
        "all", group(flows.value.s(number).set(countdown=3600) for number in range(5))
    ),
}


@pytest.mark.parametrize("says", WAITS)
def test_each_wait_is_described_and_cannot_be_run_now(flows, says):
    result = start(flows, lambda self: WAITS[says](self, flows))
    row = flows.row(result)
    found = flows.app.outbox.explain("default", task=result.id)
    children = ", ".join(row["steps"]["0"].get("children", ())[:3])
    assert found.row.text == says.format(until=f"{row['not_before']:%Y-%m-%d %H:%M:%SZ}", children=children)
    assert found.steps == ()
    assert flows.app.outbox.run_now(row["_id"], **OPERATOR) is False
    assert flows.row(result) == row
    assert flows.app.outbox.explain("default", task=result.id).asked == ()


def test_a_woken_and_a_cancelled_task_no_longer_read_as_waiting(flows, cli):
    result = eventful(flows)
    flows.app.outbox.signal(result.id, MARKUP)
    status = flows.app.outbox.explain("default", task=result.id).row.text
    assert (status.startswith("due since"), "suspended in step" in status, "stale" in status) == (True, True, False)
    flows.app.outbox.cancel(flows.effect_id(result.id), **OPERATOR)
    document = explained(cli, result, "--json")
    assert (document["wait"], document["row"]["text"].split(",")[0]) == (None, "cancelled by an operator")


def test_no_command_prints_the_due_time_of_a_wait_without_a_timeout(flows, cli):
    result = start(flows, lambda self: self.step.wait_for("go"))
    year = f"{flows.row(result)['not_before'].year}-"
    listing = cli("effects", "list", "--tenant", "default")
    assert "pending (wait_for:go)" in listing
    assert "no timeout" in listing
    (listed,) = cli("effects", "list", "--tenant", "default", "--state", "pending", "--json")["effects"]
    assert (listed["not_before"], listed["waits_for"]) == (None, "wait_for:go")
    assert cli("stats", "--tenant", "default", "--json")["next_due"] is None
    assert f" {year}" not in listing + shown(cli, flows, result) + explained(cli, result)
    flows.app.outbox.cancel(flows.effect_id(result.id), **OPERATOR)
    assert shown(cli, flows, result, "--json")["effect"]["not_before"] is None


@pytest.mark.parametrize("option", ["argsrepr", "kwargsrepr"])
def test_a_call_that_hides_its_arguments_hides_its_values(flows, cli, option):
    result = eventful(flows, **{option: "(redacted)"})
    outbox = flows.app.outbox
    outbox.run_in_transaction("default", lambda _: outbox.signal(result.id, "other", HUSH))
    outbox.tenant("default").effects.unblock()
    (delivery,) = (row for row in outbox.effects("pending").rows if row["bot_id"] == "outbox.signal")
    texts = [explained(cli, result), explained(cli, result, "--json"), shown(cli, flows, result, "--json")]
    texts.append(cli("effects", "show", "--tenant", "default", delivery["_id"]))
    cli("restored", "--why", "test")
    texts += [cli("dead", "show", flows.effect_id(result.id), *words) for words in ((), ("--json",))]
    assert [value for value in (HUSH, "paid-17", "taken-17", "left-17") if value in json.dumps(texts)] == []


def test_values_of_another_serializer_are_not_decoded(flows):
    flows.app.conf.accept_content = ["json", "pickle"]
    task = flows._task("flow", lambda self: self.step.run("one", lambda: HUSH), serializer="pickle")
    result = task.delay()
    flows.work()
    (step,) = flows.app.outbox.explain("default", task=result.id).steps
    assert (step.label, step.value) == ("one", "")


def test_many_steps_and_signals_are_summarized(flows, cli, mongo_harness):
    result = eventful(flows)
    step = {**flows.row(result)["steps"]["0"], "value": json.dumps({"args": ["x" * 1_000]})}
    steps = {str(at): {**step, "number": at + 1} for at in range(2_000)}
    signals = {str(at): {"signal_id": str(at), "name": "go", "value": "1"} for at in range(1_000)}
    mongo_harness.change(EFFECTS, flows.effect_id(result.id), steps=steps, signals=signals)
    text = explained(cli, result)
    assert "1980 earlier ones" in text
    assert "charge #2000 (run)" in text
    assert len(explained(cli, result, "--json")["steps"]) == 2_000
    texts = [text, shown(cli, flows, result)]
    cli("restored", "--why", "test")
    texts.append(cli("dead", "show", flows.effect_id(result.id)))
    assert max(map(len, texts)) < 10_000


ODD = [None, 7, "\x1b[2J", "[" * 5_000, '{"args": ["\\ud800"], "classes": []}', [7], {"0": 7}]
FIELDS = ("name", "kind", "at", "number", "value", "signal", "error", "until", "children", "signal_id")
DAMAGE = [
    # MongoDB refuses arrays in both `waits_for` and `updated_at`, because they share an index.
    *(dict.fromkeys(("steps", "signals", field), odd) for odd in ODD for field in ("waits_for", "updated_at")),
    *({name: {"0": dict.fromkeys(FIELDS, odd), "x": {"value": odd}} for name in ("steps", "signals")} for odd in ODD),
    {"waits_for": "call:x", "steps": {"0": {"name": "x", "children": ODD}, "1": {"kind": "sleep"}}},
    {"waits_for": "\x1b[2J", "updated_at": None},
    {"not_before": "soon"},
]


@pytest.mark.long
def test_damaged_fields_are_shown_as_text(flows, cli, mongo_harness):
    result = eventful(flows)
    row = flows.row(result)
    intact = {name: row[name] for name in ("steps", "signals", "waits_for", "updated_at")}
    for damage in DAMAGE:
        mongo_harness.change(EFFECTS, row["_id"], **{**intact, **damage})
        text = explained(cli, result) + shown(cli, flows, result) + cli("effects", "list", "--tenant", "default")
        assert "\x1b" not in text


def test_flower_shows_steps_as_text_and_offers_to_run_now(flows, app, monkeypatch):
    monkeypatch.setattr("outbox_core.flower.base._TIMEOUT_S", 60)
    result = eventful(flows)
    row = flows.row(result)
    with serving(app, **BASIC) as client:
        page = loaded(client, client.build_request("GET", "/outbox/effect", params={"id": row["_id"]}).url)
        listing = loaded(client, "/outbox/tasks?state=suspended")
        submit(client, {"do": "run", "id": row["_id"], "why": "test"})
    assert flows.row(result)["history"][-1]["edge"] == "run_now"
    expected = [
        "paid-17",
        "left-17",
        ">caught<",
        "ValueError",
        "with no timeout",
        ">Cancel<",
        ">End the wait<",
        html.escape(MARKUP),
    ]
    assert [text for text in expected if text not in page] == []
    assert "no timeout" in listing
    unwanted = [MARKUP, HUSH, f">{row['not_before'].year}-"]
    assert [text for text in unwanted if text in page + listing] == []


@pytest.mark.parametrize("by_id", [True, False])
@pytest.mark.parametrize("from_start", [True, False])
def test_a_replay_keeps_signals_and_keeps_steps_unless_from_start(flows, cli, by_id, from_start):
    def flow(self):
        return [self.step.run("charge", flows.do, "charge"), self.step.wait_for("go"), flows.do("ship")]

    flows.broken.add("ship")
    result = start(flows, flow)
    flows.app.outbox.signal(result.id, "go", "yes")
    flows.work()
    flows.broken.clear()
    effect_id = flows.effect_id(result.id)
    cli("dead", "replay", effect_id if by_id else "--all", "--why", "fixed", *["--from-start"] * from_start)
    flows.work()
    assert flows.result(result) == ["charge", "yes", "ship"]
    assert flows.ran("value").count("charge") == 1 + from_start
    (record,) = flows.app.outbox.tenant("default").part(MongoAuditLog).rows(subject=effect_id, limit=5)
    assert record.detail.get("from_start", 0) == from_start
    assert explained(cli, result).count("retried from the start") == from_start


def test_an_interrupted_replay_continues_from_the_start(flows, cli, monkeypatch):
    flows.broken.add("ship")
    start(flows, lambda _: flows.do("ship"))
    monkeypatch.setattr("outbox_core.operations.replay.RateLimiter.wait", lambda *_: False)
    assert cli("dead", "replay", "--all", "--why", "fixed", "--from-start", code=1).count(" --from-start\n") == 1
    assert "No such option" in cli("dead", "discard", "--all", "--why", "test", "--from-start", code=2)


@pytest.mark.promise("O10")
@pytest.mark.parametrize("from_start", [True, False])
def test_waiting_tasks_continue_after_a_restore_and_a_replay(flows, cli, mongo_harness, from_start):
    def flow(self, kind):
        self.step.run("before", flows.do, kind)
        if kind == "sleep":
            return self.step.sleep("nap", "1h")
        if kind == "call":
            return self.step.call("child", flows.value.s("child").set(countdown=3600))
        return self.step.wait_for("go")

    outbox = flows.app.outbox
    task = flows.flow(flow)
    results = [task.delay(kind) for kind in ("sleep", "call", "signal", "undelivered")]
    flows.work()
    outbox.run_in_transaction("default", lambda _: outbox.signal(results[3].id, "go", "early"))
    cli("restored", "--why", "test")
    assert flows.unfinished() == {"failed": 6}
    outbox.dead_letters().replay(from_start=from_start, **OPERATOR)
    flows.work()
    assert [flows.row(result)["state"] for result in results] == ["pending"] * 3 + ["done"]
    assert len(flows.runs) == (8 if from_start else 4)
    outbox.signal(results[2].id, "go", "late")
    mongo_harness.advance(timedelta(hours=1))
    nap = flows.row(results[0])["steps"]
    nap["1"]["until"] = mongo_harness.now() - timedelta(hours=1)
    mongo_harness.change(EFFECTS, flows.effect_id(results[0].id), steps=nap)
    flows.work()
    assert [flows.result(result) for result in results] == [None, "child", "late", "early"]


def test_waiting_and_built_in_tasks_raise_no_alarm(flows, cli, mongo_harness):
    outbox = flows.app.outbox
    bodies = [*WAITS.values(), lambda self, _: self.step.wait_for("go")]
    task = flows._task("flow", lambda self, index: bodies[index](self, flows))
    results = [task.delay(index) for index in range(len(bodies))]
    flows.work()
    mongo_harness.advance(timedelta(minutes=30))
    overview = outbox.overview()
    assert (overview.due_tenants, dict(overview.oldest_due), list(overview.conditions)) == (0, {}, [])
    assert not any(overview.due.values())
    outbox.run_in_transaction("default", lambda _: outbox.signal(results[3].id, "go"))
    outbox.cancel(flows.effect_id(results[2].id), **OPERATOR)
    for name in ("outbox.unknown", "outbox.store_result"):
        flows.app.tasks[name].delay("id", "{}")
    outbox.tenant("default").effects.unblock()
    assert {"outbox.signal", "outbox.revoke"} <= {row["bot_id"] for row in outbox.effects("pending").rows}
    checks = dict(Doctor(outbox, "worker", lambda _: []).results())
    assert [checks[name].status for name in ("bots", "alarms", "queues")] == ["ok"] * 3
    cli("audit")
