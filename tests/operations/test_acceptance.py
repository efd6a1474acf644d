"""Before changes are accepted, a count says what the tasks will run."""

import pytest

from tests.workflows.releases import OPERATOR, Service

pytestmark = [
    pytest.mark.promise("T17"),
    pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning"),
    pytest.mark.parametrize("flows", ["memory"], indirect=True),
]


def held(flows, code):
    """Return a service whose call waits for a review, has that signal and another, and is held by the new code."""
    service = Service(flows)
    service.start(lambda step: step.wait_for("review"))
    service.release(code)
    service.signal("review")
    service.signal("cancel")
    return service


def test_it_names_the_next_step_and_the_signals_and_does_not_say_that_the_wait_is_skipped(flows, cli):
    service = held(flows, lambda step: (step.run("fraud", int), step.wait_for("review")))
    output = " ".join(cli("tasks", "run", "one", "--accept-changes", "--dry-run").split())
    assert (
        "1 call of process will go on with step 'fraud', and will return to the wait 'review' only if the new code "
        "still reaches it; there are unread signals named 'cancel', 'review'"
    ) in output
    service.change("run", accept_changes=True)
    assert service.state == "succeeded"


def test_it_says_that_a_task_will_end_without_its_wait(flows):
    query = held(flows, lambda _: None).outbox.find_tasks(stopped=True)
    (warning,) = query.change("run", **OPERATOR, accept_changes=True, dry_run=True).warnings
    assert "will end without returning to the wait 'review'" in warning
    assert warning.endswith("this run will not read them")


def test_a_retry_that_accepts_changes_names_the_signals_too(flows):
    service = Service(flows)
    service.start(lambda step: (step.wait_for("review"), 1 / 0))
    service.signal("cancel")
    service.signal("review")
    query = service.outbox.find_tasks("one")
    assert query.change("retry", **OPERATOR, dry_run=True).warnings == ()
    (warning,) = query.change("retry", **OPERATOR, accept_changes=True, dry_run=True).warnings
    assert "unread signals named 'cancel'," in warning
