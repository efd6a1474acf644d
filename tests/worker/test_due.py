"""What a worker remembers of announced effects."""

from unittest.mock import Mock

from outbox_core.worker.dispatch.due import DueWork
from outbox_core.worker.dispatch.overflow import Overflow


def test_announced_effects_are_taken_once_each_in_the_order_announced():
    due = DueWork()
    ids = [f"task-{number}" for number in range(20, 0, -1)]
    for effect_id in [*ids, ids[0]]:
        due.add_effects("celery", "acme", {effect_id: False})
    turn = due.take("celery", 1)
    assert list(turn.effect_ids) == ids


def test_a_full_worker_tells_the_others_six_times_and_again_after_it_has_caught_up():
    due, clock = DueWork(), Mock(**{"monotonic.return_value": 0})
    due.add("celery", ["acme"])
    overflow = Overflow(clock, Mock(), due)

    def notice():
        overflow.note("celery")
        clock.monotonic.return_value += 1
        overflow.wait_s(1)
        return overflow.notices.pop("celery", None)

    assert [notice() for _ in range(7)] == [["acme"]] * 6 + [None]
    overflow.note_caught_up()
    assert notice() == ["acme"]
