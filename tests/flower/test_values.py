"""A value that a page has cut can be opened in full, without its secrets."""

import html

import pytest

from outbox_core import DurableTask
from tests.flower.pages import MARKUP, PAGE, links, loaded

pytestmark = pytest.mark.promise("O13")


def long(name, size=300):
    return {"password": "hunter2", "text": f"{MARKUP} {'word ' * (size // 5)} end of {name}", "note": "ok"}


def opened(client):
    pages = [loaded(client, url) for url in links(loaded(client, PAGE), "Show in full")]
    assert [text for text in ("hunter2", MARKUP) if text in "".join(pages)] == []
    return html.unescape("".join(pages))


@pytest.mark.long_variants
@pytest.mark.parametrize("size", [25_000, 400_000], ids=["in the task", "in chunks"])
def test_arguments_steps_signals_and_progress(documents, client, size):
    def code(step):
        step.set_progress(long("progress")["text"])
        step.run("fetch", long, "step", size)
        step.wait_for("never")

    documents.start(code, order=long("arguments", size))
    documents.outbox.signal("one", "other", long("signal"))
    text = opened(client)
    assert [name for name in ("progress", "step", "arguments", "signal") if f"end of {name}" not in text] == []


@pytest.mark.long
def test_questions_and_errors(documents, client):
    def fail(name):
        raise KeyError(long(name)["text"])

    def code(step):
        step.reply(step.receive("asked", ["quote"]), long("reply"))
        try:
            step.run("try", fail, "caught")
        except KeyError:
            step.run("again", fail, "error")

    documents.start(code)
    documents.outbox.ask("one", "quote", long("question"))
    documents.kit.drain_and_run_all()
    text = opened(client)
    assert [name for name in ("question", "reply", "caught", "error") if f"end of {name}" not in text] == []


@pytest.mark.long
def test_what_argsrepr_hides_stays_hidden(app, kit, client):
    @app.task(name="private", base=DurableTask, bind=True, shared=False)
    def task(self, value):
        self.step.run("copy", dict, value)
        self.step.wait_for("never")

    task.apply_async([long("private")], task_id="one", argsrepr="(hidden)")
    kit.drain_and_run_all()
    app.outbox.signal("one", "other", long("private"), signal_id="s")
    for query in ("part=arguments", "part=step&name=copy", "part=signal&name=s", "part=result", "part=other"):
        assert "end of private" not in client.get(f"/outbox/value?id=one&{query}").text


@pytest.mark.long
def test_a_schedules_arguments(documents, client):
    documents.outbox.schedule_task("daily", documents.translate.s(long("schedule")), every=3_600)
    page = loaded(client, "/outbox/value?schedule=daily")
    assert ("end of schedule" in page, "hunter2" in page) == (True, False)
