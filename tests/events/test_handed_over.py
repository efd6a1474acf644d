"""Recognizing the stored work that a handover has cancelled."""

import pytest

from outbox_core.engine.model.stored import StoredEffect
from outbox_core.subscriptions.moving import was_handed_over


@pytest.mark.parametrize(
    ("why", "is_handed_over"), [("the task no longer subscribes to its event", True), ("it is obsolete", False)]
)
def test_stored_work_is_recognized_by_the_reason_of_its_cancellation(why, is_handed_over):
    history = [{"edge": "cancel", "by": "outbox", "why": why}]
    work = StoredEffect({"_id": "acme|placed|mail", "state": "done", "outcome": "cancelled", "history": history})
    assert was_handed_over(work) is is_handed_over
