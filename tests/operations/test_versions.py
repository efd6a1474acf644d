"""Select and count the calls that need a version or a patch of their task."""

import pytest

from outbox_core.engine.workflows.store.paths_codec import patch_field
from outbox_core.errors import InvalidInputError
from tests.operations.rows import DONE, FAILED, ids

pytestmark = pytest.mark.promise("T13")
STEPS = {"steps": {"0": {"name": "charge", "kind": "run", "value": "1"}}}
ODD = "$a.b=<i>"


def answers(**by_name):
    stored = {patch_field(name).partition(".")[2]: {"name": name, "is_new": new} for name, new in by_name.items()}
    return {**STEPS, "patches": stored}


@pytest.fixture
def calls(harness, put):
    claimed = {"state": "claimed", "claim_id": "c", "claimed_by": "new", "claimed_at": harness.now()}
    put("implied", **answers(fraud=False, **{ODD: True}))
    put("declared", task_version=1)
    put("running", **claimed, **STEPS)
    put("failed-in-first-step", **FAILED, error_step="charge")
    put("revoked-but-retryable", **FAILED, **STEPS, revoked=True)
    put("second", task_version=2, tenant="other", **answers(fraud=True))
    put("other-task", name="shop.mail", **STEPS)
    put("new")
    put("all-steps-forgotten", steps={})
    put("failed-before-any-step", **FAILED)
    put("succeeded", **DONE, **answers(fraud=False))
    put("undone", **FAILED, **answers(fraud=False), undone_by="undo")
    put("revoked", **answers(fraud=False), revoked=True)


@pytest.mark.usefixtures("calls")
def test_filters_select_the_calls_that_have_started_and_can_run_again(outbox):
    def found(**terms):
        return ids(outbox.find_tasks(name="shop.ship", **terms))

    unasked = ["declared", "failed-in-first-step", "revoked-but-retryable", "running"]
    assert found(version=1) == sorted([*unasked, "implied"])
    assert found(version=2) == found(patch="fraud=true") == ["second"]
    assert found(patch="fraud=false") == found(patch=f"{ODD}=true") == ["implied"]
    assert found(patch="fraud=unasked") == unasked
    assert found(version=3) == found(version=2, patch="fraud=false") == found(version=2, tenant="default") == []
    assert [group.count for group in outbox.find_tasks(version=1).errors().groups] == [2]


@pytest.mark.parametrize(
    "terms",
    [{"version": bad} for bad in (0, -1, True, "1", 1.0, 2**63)]
    + [{"patch": bad} for bad in ("", "fraud", "=true", "fraud=", "fraud=no", "a\n=true", ("fraud", True))],
)
def test_bad_filter_is_refused(outbox, terms):
    with pytest.raises(InvalidInputError, match=f"^{next(iter(terms))}: "):
        outbox.find_tasks(**terms)
    with pytest.raises(InvalidInputError, match="either task ids or a filter"):
        outbox.find_tasks("one", **terms)
