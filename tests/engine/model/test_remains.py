"""The list of what an erasure has left."""

from outbox_core.common.ids import task_key
from outbox_core.engine.model.remains import Remains


def test_tasks_with_the_same_id_are_listed_with_their_tenants():
    tasks = {task_key(tenant, "alert-8"): "a caller" for tenant in ("default", "north", "south")}
    (lines,) = Remains(tasks=tasks).sections(limit=3).values()
    assert lines == [
        "task alert-8: a caller",
        "task alert-8 of tenant north: a caller",
        "task alert-8 of tenant south: a caller",
    ]
