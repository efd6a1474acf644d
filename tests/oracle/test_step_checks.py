"""The step checks detect what they are for."""

import pytest

from tests.oracle.step_checks import signal_violations, step_violations


def test_a_step_may_repeat_until_it_is_stored():
    assert not list(step_violations("a", [1], [1, 1]))
    assert not list(step_violations("a", [2, 1], [2, 2]))


@pytest.mark.parametrize(("ran", "seen"), [([1, 2], [1]), ([1, 2], [1, 2]), ([1, 1], [1]), ([], [1]), ([1], [])])
def test_a_stored_step_that_runs_again_or_changes_is_found(ran, seen):
    assert list(step_violations("a", ran, seen))


def test_signals():
    row = {"signals": {"0": {}, "1": {}}}
    assert not list(signal_violations(["a", "b"], row, [["a", "b"], ["a", "b"]]))
    assert list(signal_violations(["a"], row, [["a"]]))
    for seen in ([], [["b", "a"]], [["a", "b"], ["a", "a"]]):
        assert list(signal_violations(["a", "b"], row, seen))
