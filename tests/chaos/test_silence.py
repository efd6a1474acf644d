"""The checks of `make chaos-network` accept a correct history, and report late, repeated and missing work."""

import math

import pytest

from tests.chaos.silence.checks import FROM_POSTGRES, UNDISTURBED, Limits, Outage, judge
from tests.oracle.bystander_checks import NO_FAULT, UNKNOWN, Call, End, History, Start

FAULT = "fault"
SINCE, UNTIL = 100.0, 145.0
CLAIMED = frozenset({"a"})


def work(label, *starts, sent_at=SINCE, takes_s=0.0, **fields):
    """Return a call and its runs. The label is also the task's id."""
    runs = [entry(label, label, at) for at in starts for entry in (Start, End)]
    return [Call(label=label, sent_at=sent_at, returned_at=sent_at + takes_s, **fields), *runs]


def judged(entries, **fields):
    history = History()
    for entry in entries:
        history.add(entry)
    return judge(history, [Outage(fault=FAULT, since=SINCE, until=UNTIL, recovered_at=UNTIL + 20, **fields)])


def kinds(entries, **fields):
    return [text.partition(" (")[0] for figures in judged(entries, **fields).values() for text in figures.violations]


def test_the_longest_delay_counts_for_the_fault_during_which_the_call_waited():
    found = judged([*work("a", 109), *work("b", 101, sent_at=99), *work("c", 51, sent_at=50)])
    assert (found[FAULT].calls, found[FAULT].longest_delay_s, found[FAULT].violations) == (2, 9, [])
    assert (found[NO_FAULT].calls, found[NO_FAULT].longest_delay_s, found[NO_FAULT].violations) == (1, 1, [])


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (work("a", 111), ["late"]),
        (work("a", UNTIL), ["late"]),
        (work("a", 61, sent_at=50), ["late"]),
        (work("a", 101, 102), ["repeated"]),
        (work("a"), ["unfinished"]),
        (work("a", 101)[:-1], ["unfinished"]),
        (work("a", 101, takes_s=21), ["slow call"]),
        (work("a", state=UNKNOWN, error="UnreachableError"), ["failed call"]),
    ],
)
def test_a_broken_rule_is_reported(entries, expected):
    assert kinds(entries) == expected


def test_calls_of_one_key_keep_their_order():
    entries = [*work("a", 103, ordering_key="k"), *work("b", 102, sent_at=101, ordering_key="k")]
    assert judged(entries)[NO_FAULT].violations[0].startswith("out of order")


def test_a_pause_has_the_limit_of_undisturbed_work():
    assert kinds(work("a", 106), limits=UNDISTURBED) == ["late"]


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (work("a", 101, 134), []),
        (work("a", 101, 136), ["late"]),
        (work("a", 136), ["late"]),
        ([*work("a", 132, ordering_key="k"), *work("b", 133, sent_at=101, ordering_key="k")], []),
        ([*work("a", 132), *work("b", 133)], ["late"]),
        ([*work("a", 132), *work("b", 101, 102)], ["repeated"]),
    ],
)
def test_only_claimed_calls_and_their_successors_may_wait_for_a_lease(entries, expected):
    assert kinds(entries, claimed=CLAIMED) == expected


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (work("a", 134, event_tenant="acme"), []),
        (work("a", 136, event_tenant="acme"), ["late"]),
        (work("a", 111, event_tenant="bolt"), ["late"]),
        (work("a", 111), ["late"]),
        (work("a", 101, 132, event_tenant="acme"), ["repeated"]),
    ],
)
def test_only_the_events_of_its_tenant_may_wait_for_a_claimed_launch(entries, expected):
    assert kinds(entries, claimed_launches=frozenset({"acme"})) == expected


@pytest.mark.parametrize(("sent_at", "fault", "late"), [(99, FAULT, 0), (89, "earlier", 1)])
def test_a_call_from_before_a_fault_counts_for_that_fault_unless_it_was_already_late(sent_at, fault, late):
    history = History()
    for entry in work("a", 120, sent_at=sent_at):
        history.add(entry)
    earlier = Outage(fault="earlier", since=40, until=85, recovered_at=99.5)
    later = Outage(fault=FAULT, since=SINCE, until=UNTIL, claimed=CLAIMED)
    found = judge(history, [earlier, later])[fault]
    assert (found.calls, found.late) == (1, late)


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (work(f"{FROM_POSTGRES} a", UNTIL + 9), []),
        (work(f"{FROM_POSTGRES} a", UNTIL + 11), ["late"]),
        (work("a", 112, takes_s=11), []),
        (work("a", UNTIL), ["late"]),
    ],
)
def test_only_calls_from_a_silent_postgres_may_wait_for_it(entries, expected):
    assert kinds(entries, limits=Limits(stops_postgres=True)) == expected


def test_a_worker_that_exits_or_runs_no_ordinary_task_is_reported():
    found = kinds([], ordinary_after_s={"one": 59, "two": math.inf}, troubles=["three ended with 1"])
    assert found == ["no ordinary task", "process"]
