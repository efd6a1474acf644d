"""A secret argument in the name of a step or signal is masked wherever the name is shown."""

import re
from urllib.parse import urlencode

import pytest

from outbox_core import DurableTask, InvalidInputError, log_context
from outbox_core.errors import NoReplyYetError
from tests.flower.documents import OPERATOR
from tests.flower.pages import PAGE, final_response, links, loaded, tree
from tests.tasks.conftest import cli  # noqa: F401 - a fixture

# ruff: noqa: F811 - the fixture is imported

pytestmark = [pytest.mark.promise("O13"), pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")]

TOKEN, OTHER = "hunter-4horse-battery", "hunter-staple"
COMMANDS = [
    "tasks list",
    "tasks list --json",
    "tasks errors",
    "tasks check",
    "tasks run one --accept-changes --dry-run",
    "tasks retry one --dry-run",
    "tasks retry one --from-start --dry-run",
    "tasks cancel one --dry-run",
    "tasks output one",
    "dead list",
    "dead list --json",
    "effects list --tenant default",
    "effects list --tenant default --json",
    "metrics --once",
]
PAGES = ["", "/tasks", "/errors", "/workflows", "/dead", "/action?do=retry-tasks&id=one"]


@pytest.fixture
def shown(documents, client, cli):
    """Return what the commands and pages show, after checking that it has no part of a secret."""

    def read():
        rows = documents.kit.outbox.twin.storage.documents("trigger_effects").values()
        ids = [row["event_id"] for row in rows if row["bot_id"] in {"docs.process", "outbox.undo"}]
        of_tasks = [
            f"{command} {one}" for one in ids for command in ("tasks show", "tasks show --json", "effects show --json")
        ]
        texts = {command: str(cli(*command.split(), code=None)) for command in (*COMMANDS, *of_tasks)}
        texts |= {url: loaded(client, f"/outbox{url}") for url in (*PAGES, *(f"/task?id={one}" for one in ids))}
        assert [command for command, text in texts.items() if "Usage:" in text] == []
        leaks = {place: found[0] for place, text in texts.items() if (found := re.search(".{0,50}hunter", text))}
        assert not leaks, "\n".join(map(str, leaks.items()))
        return texts

    return read


def test_a_waiting_workflow(documents, shown):
    def code(step):
        step.add_undo(f"charge {TOKEN}", documents.translate.si(1))
        logged.append(step.run(f"charge {TOKEN}", lambda: documents.process.output.write(1) or log_context()["step"]))
        step.call(f"mail {TOKEN}", documents.translate.s(2))
        step.start(f"ship {TOKEN}", documents.translate.s(3).set(countdown=3600))
        step.sleep(f"rest {TOKEN}", "1h")
        step.receive(f"read {TOKEN}", [f"quote {TOKEN}"])
        step.wait_for(f"confirm {TOKEN}")

    logged = []
    documents.start(code, token=TOKEN)
    with pytest.raises(NoReplyYetError):
        documents.outbox.ask("one", f"quote {TOKEN}", timeout=0)
    documents.outbox.signal("one", f"other {TOKEN}")
    documents.change("one", "end-wait")
    texts = shown()
    assert set(logged) == {"charge ***"}
    assert 'step="confirm ***"' in texts["metrics --once"]
    assert "confirm ***" in texts["tasks list"]
    assert "charge ***" in texts["tasks show one"]


def test_a_held_workflow(documents, shown):
    documents.start(lambda step: step.wait_for(f"confirm {TOKEN}"), token=TOKEN)
    documents.release(lambda step: step.run(f"charge {TOKEN}", int))
    documents.change("one", "run")
    assert "charge ***" in shown()["tasks show one"]


def test_a_large_call(documents, shown):
    documents.start(lambda step: step.wait_for(f"confirm {TOKEN}"), token=TOKEN, text="word " * 80_000)
    assert "confirm ***" in shown()["tasks list"]


def test_a_workflow_that_is_being_undone(documents, shown):
    def code(step):
        step.add_undo(f"charge {TOKEN}", documents.translate.si(1).set(countdown=3600))
        step.run(f"charge {TOKEN}", int)
        step.wait_for("go")

    documents.start(code, token=TOKEN)
    documents.change("one", "cancel")
    assert 'step="charge ***"' in shown()["metrics --once"]


def test_a_failed_workflow_is_retried_with_the_names_that_are_shown(documents, shown):
    def code(step):
        step.run(f"reserve {TOKEN}", reserved.append, 1)
        try:
            step.run(f"charge {TOKEN}", documents.work, "card")
        except ConnectionError:
            step.run(f"tell {TOKEN}", int)
            raise

    reserved = []
    documents.broken.add("card")
    documents.start(code, token=TOKEN)
    assert "--despite 'tell ***'" in shown()["tasks show one"]
    query = documents.outbox.find_tasks("one")
    for options in ({"despite": ["tell ***"]}, {"despite": [f"tell {TOKEN}"]}, {"from_step": "reserve ***"}):
        assert query.change("retry", **OPERATOR, **options, dry_run=True).settled == 1
    documents.broken.clear()
    query.change("retry", **OPERATOR, from_step=f"reserve {TOKEN}")
    documents.kit.drain_and_run_all()
    assert (documents.state(), reserved) == ("succeeded", [1, 1])
    assert "reserve ***" in documents.outbox.task("one").explanation.asked[0].what


def test_a_called_workflow_has_its_own_secrets(app, documents, shown):
    @app.task(name="pay", base=DurableTask, bind=True, shared=False)
    def pay(self, token):
        self.step.call(f"mail {token}", documents.translate.s(1))
        try:
            self.step.run(f"charge {token}", {}.pop, "card")
        except KeyError:
            self.step.run(f"tell {token}", int)
            raise

    documents.start(lambda step: step.call("pay", pay.s(TOKEN)))
    assert "tell ***" in shown()["tasks show one"]


def test_steps_that_look_alike_are_not_confused(documents, client):
    def code(step):
        step.start(f"charge {TOKEN}", documents.translate.s(1).set(countdown=3600, task_id="slow"))
        step.start(f"charge {OTHER}", documents.translate.s(2).set(task_id="quick")).get()
        raise KeyError

    documents.start(code, tokens=[TOKEN, OTHER])
    rows = [row for row in tree(client) if "charge ***" in row or "docs.translate" in row]
    assert ["succeeded" in row for row in rows] == [False, False, True, True], rows
    report = documents.outbox.find_tasks("one").change("retry", **OPERATOR, from_step="charge ***")
    assert "several of its steps are shown as 'charge ***'" in "".join(report.failures.values())
    assert (
        final_response(
            client, "/outbox/value?" + urlencode({"id": "one", "part": "step", "name": "charge ***"})
        ).status_code
        == 404
    )


def test_a_signal_and_a_filter_need_the_real_name(documents, client, cli):
    name = "confirm the payment of the order with the token {}"
    documents.start(lambda step: step.wait_for(name.format(TOKEN)), token=TOKEN)
    (url,) = links(loaded(client, PAGE), "Send the signal")
    assert "is masked" in final_response(client, url).text
    assert "is masked" in cli("tasks", "signal", "one", name.format("***"), "--yes", code=None)
    with pytest.raises(InvalidInputError, match="is masked"):
        documents.outbox.find_tasks(step=name.format("***"))
    cli("tasks", "signal", "one", name.format(TOKEN))
    documents.kit.drain_and_run_all()
    assert documents.state() == "succeeded"
