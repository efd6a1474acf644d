"""Which successor of a replaced task takes over its retention."""

import pytest

from outbox_core.engine.model.effect import ACCUMULATE
from outbox_core.engine.workflows.stand_ins import KEPT_AS, continued_retention

pytestmark = pytest.mark.promise("T25")


def test_only_accumulate_is_kept_as_the_replaced_task():
    replaced = {"bot_id": "export"}
    fields = continued_retention(replaced, {"bot_id": ACCUMULATE, "trace": {"own": "entry"}})
    assert fields == {"trace": {"own": "entry", KEPT_AS: "export"}}
    assert continued_retention(replaced, {"bot_id": "other", "trace": {}}) == {}
