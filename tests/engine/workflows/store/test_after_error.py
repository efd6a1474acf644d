"""What the steps of a killed run show about its error."""

import pytest

from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.workflows.store.after_error import done_after_error

pytestmark = pytest.mark.promise("T29")

CHARGE = {"name": "charge", "value": "1"}
REFUND = {"name": "refund", "value": "1", "in_handler": True, "blocks_retry": True}
FAILED = {"name": "ship", "error": "{}", "caught": True}


@pytest.mark.parametrize(
    ("steps", "names"), [([CHARGE, REFUND], ("refund",)), ([FAILED, REFUND], ()), ([REFUND, CHARGE], ())]
)
def test_only_a_last_handler_that_a_retry_might_skip_counts(steps, names):
    task = StoredEffect({"_id": "one", "steps": {str(at): step for at, step in enumerate(steps)}})
    assert done_after_error(task).steps == names
