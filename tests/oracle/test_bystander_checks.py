"""The checks of bystanders accept a correct history, and report each way in which one can be wrong."""

import pytest

from tests.oracle.bystander_checks import UNCOMMITTED, UNKNOWN, Call, End, History, Period, Start, judge_bystanders


def call(label, sent_at, **fields):
    return Call(**{"label": label, "sent_at": sent_at, "returned_at": sent_at + 0.1, **fields})


def run(label, at, task_id="task", seconds=0.1):
    return [Start(label, task_id, at), End(label, task_id, at + seconds)]


def judged(entries):
    history = History()
    for entry in entries:
        history.add(entry)
    return judge_bystanders(history)


CORRECT = {
    "on time": [call("a", 0), *run("a", 5)],
    "a requested delay": [call("a", 0, waits_s=2), *run("a", 7)],
    "the next task of a chain": [call("a", 0), call("b", 0, after="a"), *run("a", 4), *run("b", 8)],
    "late work of a fault": [call("a", 0, fault="kill"), *run("a", 60)],
    "a failed call of a fault": [call("a", 0, fault="kill", state=UNKNOWN, error="TransientError")],
    "an aborted call": [call("a", 0, fault="kill", state=UNCOMMITTED)],
    "a late commit": [call("a", 0, fault="freeze", state=UNCOMMITTED), call("a", 0, fault="freeze"), *run("a", 40)],
    "merged calls": [call("a", 0, is_merged=True), call("a", 1, is_merged=True), *run("a", 2)],
    "two tasks of one unique key": [call("a", 0, is_merged=True), *run("a", 1, "first"), *run("a", 2, "second")],
    "concurrent ordered calls": [
        call("a", 0, ordering_key="key", returned_at=2),
        call("b", 1, ordering_key="key"),
        *run("b", 2),
        *run("a", 3),
    ],
}
WRONG = {
    "a late start": ("late", [call("a", 0), *run("a", 5.1)]),
    "a slow call": ("late", [call("a", 0, returned_at=6), *run("a", 1)]),
    "a late next task": ("late", [call("a", 0), call("b", 0, after="a"), *run("a", 1), *run("b", 7)]),
    "a failed call": ("failed call", [call("a", 0, state=UNKNOWN, error="TransientError")]),
    "a lost call": ("unfinished", [call("a", 0)]),
    "a run without an end": ("unfinished", [call("a", 0, fault="kill"), Start("a", "task", 1)]),
    "a call merged into an earlier run": ("unfinished", [*run("a", 0), call("a", 1, is_merged=True)]),
    "two tasks for one call": ("repeated", [call("a", 0), *run("a", 1, "first"), *run("a", 2, "second")]),
    "repeated work of a fault": ("repeated", [call("a", 0, fault="kill"), *run("a", 1), *run("a", 31)]),
    "a repeated unique task": ("repeated", [call("a", 0, is_merged=True), *run("a", 1), *run("a", 2)]),
    "an aborted call that runs": ("not committed", [call("a", 0, fault="kill", state=UNCOMMITTED), *run("a", 1)]),
    "an overtaken call": (
        "out of order",
        [call("a", 0, ordering_key="key"), call("b", 1, ordering_key="key"), *run("b", 2), *run("a", 3)],
    ),
    "overlapping runs": (
        "out of order",
        [call("a", 0, ordering_key="key"), call("b", 1, ordering_key="key"), *run("a", 2, seconds=2), *run("b", 3)],
    ),
}


@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_history_has_no_violation(name):
    assert judged(CORRECT[name]).violations == []


@pytest.mark.parametrize("name", WRONG)
def test_a_wrong_history_has_one_violation(name):
    kind, entries = WRONG[name]
    assert [violation.partition(":")[0] for violation in judged(entries).violations] == [kind]


def test_a_bystander_counts_for_the_faults_that_lasted_while_it_waited():
    periods = [Period("earlier", 0, 9), Period("kill", 12, 70)]
    figures = judged([*periods, call("a", 10), *run("a", 18), *run("a", 48)]).figures
    assert list(figures) == ["kill"]
    assert (figures["kill"].worst_delay_s, figures["kill"].late, figures["kill"].repeats) == (8, 1, 1)
