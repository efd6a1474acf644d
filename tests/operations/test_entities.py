"""What operators see of a workflow that receives signals, replaces itself, or has very many steps."""

from datetime import timedelta

import pytest

from outbox_core.operations.tasks import latest_steps
from tests.flower.pages import BASIC, MARKUP, form_of, links, loaded, serving, submit, text_of, tree
from tests.operations.flows import start
from tests.tasks.canvas.shop import OPERATOR

pytestmark = pytest.mark.promise("T13")
HUSH = "hunter2-hunter2"


def restarting(self):
    signal = self.step.receive("next", ["add", MARKUP])
    if signal.value != "last":
        self.step.run("apply", int)
        raise self.replace(self.s())


@pytest.mark.long
def test_the_last_ten_replaced_calls_are_listed_until_an_erasure(flows, cli):
    result = start(flows, restarting)
    assert "replaced_calls" not in flows.row(result)
    for _ in range(12):
        flows.app.outbox.signal(result.id, "add")
    flows.work()
    replaced = flows.app.outbox.task(result.id).replaced
    assert [(call.number, call.name, call.steps) for call in replaced] == [(n, "flow", 2) for n in range(12, 2, -1)]
    text = cli("tasks", "show", result.id)
    assert "earlier calls with this id" in text
    assert f"waiting for the signal 'add' or '{MARKUP}'" in text
    flows.app.outbox.signal(result.id, "add", "last")
    flows.work()
    flows.app.outbox.find_tasks(result.id).change("erase", **OPERATOR)
    assert "replaced_calls" not in flows.row(result)


@pytest.mark.long
def test_flower_has_a_form_for_each_signal_and_the_times_of_replaced_calls(app, timed, kit):
    result = start(timed, restarting)
    url = f"/outbox/task?id={result.id}"
    with serving(app, **BASIC) as client:
        for minutes in (1, 2):
            kit.advance(timedelta(minutes=minutes))
            submit(client, form_of(client, *links(loaded(client, url), "Send add")))
            timed.work()
        page = loaded(client, url)
    assert MARKUP not in page
    assert [f"Send {MARKUP}" in text_of(page), f"waits for 'add' or '{MARKUP}'" in text_of(page)] == [True, True]
    assert "Earlier calls with this id" in page
    durations = [call.replaced_at - call.called_at for call in app.outbox.task(result.id).replaced]
    assert durations == [timedelta(minutes=2), timedelta(minutes=1)]


def test_received_signals_replies_and_starts_are_shown_without_secrets(timed, cli, echo):
    def flow(self):
        signal = self.step.receive("next", "add")
        self.step.reply(signal, {"total": 3, "password": HUSH})
        self.step.reply("other", error="sold out")
        self.step.receive("look", "remove", timeout=0)
        self.step.call("mail", echo.s().set(task_id="mail-1"), wait=False)
        raise KeyError("sku")

    result = start(timed, flow)
    timed.app.outbox.signal(result.id, "add", {"sku": 7, "token": HUSH}, signal_id="first")
    timed.work()
    timed.app.outbox.signal(result.id, "add", "kept", signal_id="second")
    detail = timed.app.outbox.task(result.id)
    assert [(step.label, step.note, step.value) for step in detail.explanation.steps] == [
        ("next", "signal 'add'", '{"sku": 7, "token": "***"}'),
        ("reply to first", "", '{"total": 3, "password": "***"}'),
        ("reply to other", "refused", '"sold out"'),
        ("look", "timed out", ""),
        ("mail", "started", '"mail-1"'),
    ]
    assert detail.status.endswith("; 1 signal is unread")
    text = cli("tasks", "show", result.id)
    assert 'add (id second): "kept"' in text
    assert HUSH not in text + cli("effects", "show", "--tenant", "default", timed.effect_id(result.id))


@pytest.mark.long
def test_only_the_latest_steps_are_shown_and_an_earlier_secret_stays_hidden(app, timed, cli, monkeypatch):
    monkeypatch.setattr(latest_steps, "SHOWN_STEPS", 30)

    def flow(self):
        self.step.run("begin", int)
        token = self.step.run("fetch token", lambda: HUSH)
        for _ in range(60):
            self.step.run("read", int)
            self.step.run("write", lambda: f"used {token}")
        self.step.set_progress(f"used {token}")
        return f"used {token}"

    result = start(timed, flow)
    explanation = app.outbox.task(result.id).explanation
    assert (explanation.earlier_steps, len(explanation.steps), explanation.steps[0].label) == (92, 30, "read #46")
    text = cli("tasks", "show", result.id)
    assert ["finished steps (122)" in text, "102 earlier ones" in text, HUSH in text] == [True, True, False]
    assert len(cli("effects", "show", result.id, "--json")["effect"]["steps"]) == 122
    with serving(app, **BASIC) as client:
        rows = tree(client, f"/outbox/task?id={result.id}&steps=all")
        assert HUSH not in loaded(client, f"/outbox/task?id={result.id}")
    assert rows[1:3] == ["  The first 92 steps are not shown.", "  read #46 run succeeded 0"]
    assert len(rows) == 32
