"""A signal to all the tasks of a filter."""

import pytest

from outbox_core import InvalidInputError
from outbox_core.operations.tasks.signals import Signaller
from tests.tasks.signals.windows import limit_window
from tests.workflows.releases import OPERATOR, Service

pytestmark = pytest.mark.promise("T17")

IDS = ("one", "two", "three")


@pytest.fixture
def service(flows):
    """Three tasks wait for "review" in a loop, and another waits for something else."""
    service = Service(flows)

    def code(step):
        task_id = service.task.request.id
        while True:
            service.do(step, "note", f"{task_id} {step.wait_for('review' if task_id in IDS else 'other')}")

    for task_id in (*IDS, "bystander"):
        service.start(code, task_id)
    return service


def send(service, value="yes", **options):
    return service.outbox.find_tasks(step="review").signal("review", value, **{**OPERATOR, **options})


def signalled(service):
    service.flows.work()
    return sorted(service.done)


def each(*values):
    return sorted(f"{task_id} {value}" for task_id in IDS for value in values)


def test_each_task_is_signalled_once_although_it_waits_again_during_the_command(service, monkeypatch):
    monkeypatch.setattr("outbox_core.operations.tasks.query._SIGNALLED_ROWS", 1)
    report = send(service, progress=lambda _: service.flows.work())
    assert (report.settled, report.seen, signalled(service)) == (3, 3, each("yes"))
    asked = service.outbox.task("two").explanation.asked
    assert [(action.what, action.by, action.why) for action in asked] == [("signalled", "operator", "a test")]


@pytest.mark.parametrize("is_delivered", [True, False])
def test_repeating_an_interrupted_command_signals_only_the_rest(service, monkeypatch, is_delivered):
    monkeypatch.setattr("outbox_core.operations.tasks.query._SIGNALLED_ROWS", 1)
    reports = []
    first = send(service, progress=reports.append, stopping=lambda: bool(reports))
    if is_delivered:
        service.flows.work()
    counted = send(service, dry_run=True)
    second = send(service)
    assert (first.settled, first.ended, counted.settled, second.settled, second.taken) == (1, False, 2, 2, 1)
    assert signalled(service) == each("yes")
    assert send(service, "again", why="another reason").settled == 3
    assert signalled(service) == each("yes", "again")


def test_a_given_id_identifies_the_signal(service):
    service.outbox.signal("one", "review", "yes", signal_id="mail")
    service.outbox.signal("two", "unrelated", signal_id="mail")
    report = send(service, signal_id="mail")
    assert (report.settled, report.taken, list(report.failures)) == (1, 1, [service.flows.effect_id("two")])
    assert signalled(service) == ["one yes", "three yes"]


def test_a_task_whose_window_is_full_takes_the_signal_too(service, monkeypatch):
    service.outbox.signal("one", "unrelated")
    limit_window(monkeypatch, 1)
    report = send(service)
    assert (report.settled, report.failed, signalled(service)) == (3, 0, ["one yes", "three yes", "two yes"])


@pytest.mark.parametrize("dry_run", [True, False])
def test_a_revoked_task_is_not_counted_as_signalled(service, dry_run):
    service.outbox.revoke("one")
    report = service.outbox.find_tasks(*IDS).signal("review", dry_run=dry_run, **OPERATOR)
    assert (report.settled, list(report.failures)) == (2, [service.row.effect_id])


def test_a_task_that_is_revoked_after_its_selection_is_not_counted_as_signalled(service, monkeypatch):
    select = Signaller._select

    def select_and_revoke(signaller, rows):
        selected = select(signaller, rows)
        service.outbox.revoke("one")
        return selected

    monkeypatch.setattr(Signaller, "_select", select_and_revoke)
    report = send(service)
    assert (report.settled, report.failed) == (2, 1)
    assert "has been cancelled" in report.failures[service.row.effect_id]


def test_tasks_that_were_called_after_the_count_are_left_alone(service):
    counted = send(service, dry_run=True)
    service.edit({"$set": {"created_at": counted.until}})
    assert send(service, as_of=counted.until).settled == 2


@pytest.mark.parametrize("terms", [{}, {"kind": "all"}])
def test_a_signal_without_a_filter_is_refused(service, terms):
    with pytest.raises(InvalidInputError, match="needs task ids or a filter"):
        service.outbox.find_tasks(**terms).signal("review", **OPERATOR)
    assert signalled(service) == []


def test_the_command_counts_asks_and_signals(service, cli):
    command = ("tasks", "signal", "review", '"yes"', "--step", "review")
    assert "3 tasks would be signalled" in cli(*command, "--dry-run")
    assert "--why is required" in cli(*command, code=2)
    assert "add --yes" in cli(*command, "--why", "by mail", code=2)
    assert signalled(service) == []
    report = cli(*command, "--why", "by mail", "--yes", "--json")
    assert (report["action"], report["changed"], report["unchanged"], report["ended"]) == ("signal", 3, 0, True)
    assert "3 tasks already had this signal" in cli(*command, "--why", "by mail", "--yes")
    assert signalled(service) == each("yes")


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        (["review", "--yes"], 2, "give a filter"),
        (["review", "true", "--yes"], 1, "give a filter"),
        (["review", "--all", "--yes"], 2, "give a filter"),
        (["review", "--tenant", "default", "--yes"], 2, "give a filter"),
        (["one", "review", "--dry-run"], 2, "without --dry-run"),
        (["one", "review", "true", "--step", "review", "--yes"], 2, "either a task id or a filter"),
        (["review", "--state", "failed", "--yes"], 2, "applies only to tasks that are"),
        (["reveiw", "--step", "review"], 2, "did you mean"),
    ],
)
def test_a_wrong_command_gets_one_error_and_changes_nothing(service, cli, words, code, says):
    (line,) = cli("tasks", "signal", *words, "--why", "a test", code=code).splitlines()
    assert says in line
    assert (signalled(service), service.row.signals) == ([], {})
