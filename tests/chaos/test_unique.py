"""The checks of debounced and unique calls detect what they are for."""

from types import SimpleNamespace

import pytest

from tests.chaos.unique import debounce_violations, merge_violations, unique_violations

COMMITTED = {"page": {(1, "a"), (2, "b")}}
LOST = "page: a run never started with its last committed version, 2"


def test_earlier_versions_may_run_or_be_skipped():
    assert not list(debounce_violations(COMMITTED, COMMITTED))
    assert not list(debounce_violations(COMMITTED, {"page": {(2, "b")}}))


@pytest.mark.parametrize("started", [{}, {"page": {(1, "a")}}])
def test_a_lost_update_is_found(started):
    assert list(debounce_violations(COMMITTED, started)) == [LOST]


def test_an_aborted_version_is_found_although_its_number_was_committed_later():
    aborted = "page: a run had version 2 from the aborted transaction x"
    assert list(debounce_violations(COMMITTED, {"page": {(2, "x")}})) == [LOST, aborted]
    assert list(debounce_violations({}, {"page": {(2, "x")}})) == [aborted]


def test_a_result_must_name_a_task_that_ran_with_its_key():
    acknowledged = {("key", "id")}
    assert not list(unique_violations(acknowledged, {("key", "id"), ("key", "unacknowledged")}))
    for started in (set(), {("key", "other")}, {("other", "id")}):
        assert list(unique_violations(acknowledged, started))


@pytest.mark.parametrize(("duplicates", "found"), [([], True), ([False, False], True), ([False, True], False)])
def test_a_run_without_merged_calls_is_found(duplicates, found):
    results = [SimpleNamespace(duplicate=duplicate) for duplicate in duplicates]
    assert bool(list(merge_violations("unique", results))) is found
