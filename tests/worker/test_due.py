"""What a worker remembers of announced effects."""

from outbox_core.worker.dispatch.due import DueWork


def test_announced_effects_are_taken_once_each_in_the_order_announced():
    due = DueWork()
    ids = [f"task-{number}" for number in range(20, 0, -1)]
    for effect_id in [*ids, ids[0]]:
        due.add_effects("celery", "acme", {effect_id: False})
    turn = due.take("celery", 1)
    assert list(turn.effect_ids) == ids
