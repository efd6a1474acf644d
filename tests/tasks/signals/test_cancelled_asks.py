"""A call that is terminated during a step may have acted on a signal that still counts as unread."""

import pytest

from outbox_core import CallEndedError
from outbox_core.wiring import Wiring
from tests.workflows.releases import OPERATOR

pytestmark = pytest.mark.promise("T13")


@pytest.mark.parametrize("how", ["revoke", "cancel"])
@pytest.mark.parametrize("has_line", [False, True])
def test_an_ask_was_delivered_although_the_cancelled_call_has_left_its_signal(timed, kit, monkeypatch, how, has_line):
    outbox, settle = timed.app.outbox, Wiring._settle_in_test
    task = timed.flow(lambda task, _key: task.step.sleep("busy", 60), unique_key=str, unique_until="finished")
    task_id = task.delay("ann").id
    kit.run_for("1s")
    if has_line:
        outbox.run_in_transaction("default", lambda _: outbox.signal(task_id, "other"))

    def cancel_first(self):
        settle(self)
        outbox.revoke(task_id) if how == "revoke" else outbox.find_tasks(task_id).change("cancel", **OPERATOR)
        return settle(self)

    monkeypatch.setattr(Wiring, "_settle_in_test", cancel_first)
    with pytest.raises(CallEndedError, match=r"been cancelled|has not read") as ended:
        outbox.ask(task.s("ann"), "add")
    assert len(list(outbox.find_tasks(name="outbox.signal_entity", state="failed"))) == 1
    assert ended.value.was_delivered
