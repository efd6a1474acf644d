"""A call or a signal from a SQL transaction that has the id of another one."""

import pytest

from outbox_core import InvalidInputError, OutboxWarning


@pytest.mark.parametrize("prefix", ["", "x" * 300_000], ids=["small", "large"])
@pytest.mark.parametrize("is_relayed_together", [False, True])
def test_the_relay_reports_only_a_call_with_other_arguments(flows, connection, is_relayed_together, prefix, recwarn):
    def call_twice(task_id, first, second):
        for value, countdown in ((first, 600), (second, 700)):
            flows.value.apply_async((prefix + value,), task_id=task_id, countdown=countdown, session=connection)
            connection.commit()
            if not is_relayed_together:
                flows.work()
        flows.work()

    call_twice("one", "a", "a")
    assert not recwarn.list
    with pytest.warns(OutboxWarning, match="duplicate-differs:value"):
        call_twice("two", "a", "b")


def test_the_relay_reports_only_a_signal_with_another_value(flows, connection, recwarn):
    def signal(*values):
        for value in values:
            assert flows.app.outbox.signal("listener", "approved", value, signal_id="one", session=connection) is None
        connection.commit()
        flows.work()

    flows.flow(lambda task: task.step.wait_for("never")).apply_async(task_id="listener")
    signal(1, 1)
    assert not recwarn.list
    with pytest.warns(OutboxWarning, match="duplicate-differs:approved"):
        signal(2)


@pytest.mark.filterwarnings("ignore:.*duplicate-differs")
@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("is_relayed_together", [False, True])
def test_a_call_with_other_arguments_is_kept_and_its_result_raises(flows, connection, is_relayed_together, serializer):
    flows.app.conf.accept_content = ["json", "pickle"]
    results = []
    for value in "aab":
        results.append(flows.value.apply_async((value,), task_id="one", serializer=serializer, session=connection))
        connection.commit()
        if not is_relayed_together:
            flows.work()
    flows.work()
    assert [result.get(timeout=1) for result in results[:2]] == ["a", "a"]
    with pytest.raises(InvalidInputError, match="a call with other arguments has the task_id one"):
        results[2].get(timeout=1)
    flows.app.outbox.find_tasks(state="failed").change("retry", by="operator", why="it was wanted")
    flows.work()
    assert flows.ran("value") == ["a", "b"]
