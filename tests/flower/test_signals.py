"""A task's page covers the signals that wait behind its window."""

from outbox_core import DurableTask
from tests.tasks.signals.windows import limit_window


def test_a_task_page_shows_the_oldest_signals_and_counts_all(app, client, monkeypatch):
    limit_window(monkeypatch, 4)

    @app.task(name="waiting", base=DurableTask, shared=False)
    def waiting():
        pass

    task = waiting.delay()
    for number in range(30):
        app.outbox.signal(task.id, "add", {"token": "hush-hush"}, signal_id=f"signal-{number}")
    page = client.get(f"/outbox/task?id={task.id}").text
    assert "The first 20 of 30 signals are shown." in page
    assert ["signal-19" in page, "signal-20" in page, "hush" in page] == [True, False, False]
