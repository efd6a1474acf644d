"""`step.call(propagate=False)` returns the error of each called task in place of its result."""

import pytest
from celery import group
from celery.exceptions import TaskRevokedError

from tests.workflows.releases import OPERATOR, Service

pytestmark = pytest.mark.promise("T12")


class DeclinedError(Exception):
    def __init__(self, *, code):
        self.code = code


@pytest.fixture
def service(flows):
    return Service(flows, autoretry_for=(Exception,), default_retry_delay=0)


@pytest.fixture
def member(flows, service):  # noqa: ARG001 - it installs the outbox
    def member(self, kind):
        if kind == "waits":
            self.step.wait_for("never")
        if kind == "fails" and not flows.ran("value").count("repaired"):
            raise DeclinedError(code=51)
        return "x" * 300_000 if kind == "large" else [kind]

    return type(flows.app).task(flows.app, member, name="member", bind=True, shared=False)


def shown(value):
    if isinstance(value, list):
        return list(map(shown, value))
    return (type(value), getattr(value, "code", None)) if isinstance(value, Exception) else value[:5]


DECLINED = (DeclinedError, 51)


@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (lambda member: member.s("fails"), DECLINED),
        (lambda member: member.s("fails") | member.si("good"), DECLINED),
        (lambda member: group(member.s("fails")), [DECLINED]),
        (lambda member: group(member.s("large"), member.s("fails")), ["xxxxx", DECLINED]),
        (lambda member: group(member.s("good"), member.s("other")), [["good"], ["other"]]),
        (
            lambda member: group(member.s("a"), group(member.s("fails"), member.s("c")), member.s("d")),
            [["a"], DECLINED, ["c"], ["d"]],
        ),
    ],
    ids=["task", "chain", "group of one", "large", "without errors", "nested group"],
)
def test_every_run_gets_the_same_outcomes(service, member, build, expected):
    seen = []

    def code(step):
        seen.append(shown(step.call("call", build(member), propagate=False)))
        step.wait_for("go")

    service.start(code)
    service.signal("go")
    assert (service.state, seen) == ("succeeded", [expected] * 2)


def test_a_member_that_is_retried_later_changes_nothing(service, member, flows):
    seen = []

    def code(step):
        members = [member.s(kind).set(task_id=kind) for kind in ("good", "fails", "waits")]
        seen.append(shown(step.call("call", group(members), propagate=False)))
        step.wait_for("go")

    service.start(code)
    service.outbox.revoke("waits")
    flows.work()
    flows.do("repaired")
    service.outbox.find_tasks("fails").change("retry", **OPERATOR)
    flows.work()
    service.signal("go")
    assert service.outbox.progress("fails").state == "succeeded"
    assert seen == [[["good"], DECLINED, (TaskRevokedError, None)]] * 2


def test_an_eager_call_returns_them_too(service, member):
    chained = member.s("fails") | member.si("good")
    service.release(lambda step: shown(step.call("call", group(member.s("good"), chained), propagate=False)))
    good, failed = service.task.apply().result
    assert (good, issubclass(failed[0], Exception)) == (["good"], True)


def test_a_failed_member_is_not_shown_as_holding_up_its_caller(service, member, cli):
    def code(step):
        step.call("all", group(member.s("good"), member.s("fails")), propagate=False)
        step.wait_for("go")

    service.start(code)
    shown = cli("tasks", "show", "one")
    assert ("failed" in shown, "STUCK" in shown) == (True, False)
