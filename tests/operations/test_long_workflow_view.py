"""The view of a long workflow decodes only the pages of steps that have its calls."""

import pytest

from outbox_core import DurableTask
from outbox_core.engine.workflows.store import pages
from outbox_core.operations.tasks import latest_steps

pytestmark = pytest.mark.long


def test_a_call_in_an_early_page_is_named_without_decoding_the_other_pages(app, echo, kit, monkeypatch):
    @app.task(bind=True, base=DurableTask, shared=False)
    def long(self):
        for number in range(250):
            if number == 10:
                self.step.call("early", echo.s(1))
            self.step.run("one", int)
        self.step.wait_for("go")

    result = long.delay()
    kit.drain_and_run_all()
    read = []
    original = pages._read_pages
    monkeypatch.setattr(pages, "_read_pages", lambda chunks, ranges: read.extend(ranges) or original(chunks, ranges))
    monkeypatch.setattr(latest_steps, "SHOWN_STEPS", 30)
    assert [node.step for node in app.outbox.workflow(result.id).nodes if node.step] == ["early"]
    assert len({one.page_id for one in read}) == 1
