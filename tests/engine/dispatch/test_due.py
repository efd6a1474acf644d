"""What a worker remembers of announced effects."""

from unittest.mock import Mock

from outbox_core.common.limits import MAX_CLAIM_BATCH
from outbox_core.engine.dispatch.due import DueWork
from outbox_core.engine.dispatch.planner import Overflow
from outbox_core.engine.model.effect import DueEffect


def test_announced_effects_are_taken_once_each_in_the_order_announced():
    due = DueWork()
    ids = [f"task-{number}" for number in range(20, 0, -1)]
    for effect_id in [*ids, ids[0]]:
        due.add_effect(DueEffect("acme", "celery", effect_id=effect_id))
    turn = due.take("celery", 1)
    assert [effect.effect_id for effect in turn.announced] == ids


def test_more_announced_effects_than_one_claim_takes_are_a_backlog():
    due = DueWork()
    due.add_effect(DueEffect("other", "celery", effect_id="task"))
    for number in range(MAX_CLAIM_BATCH + 1):
        due.add_effect(DueEffect("acme", "celery", effect_id=f"task-{number}"))
    turn = due.take("celery", 2)
    assert turn.has_backlog
    assert not turn.announced
    assert not turn.has_only_freed_permits


def test_a_freed_permit_is_reported_only_for_a_tenant_without_known_effects():
    due = DueWork()
    due.add_freed_permit("celery", "acme")
    turn = due.take("celery", 1)
    assert turn.has_freed_permit
    assert turn.has_only_freed_permits

    due.add_freed_permit("celery", "acme")
    due.add_effect(DueEffect("acme", "celery", effect_id="task"))
    assert not due.take("celery", 1).has_freed_permit


def test_a_full_worker_notifies_the_others_six_times_and_again_after_it_has_caught_up():
    due, clock = DueWork(), Mock(**{"monotonic.return_value": 0})
    due.add("celery", ["acme"])
    overflow = Overflow(clock, due)

    def notice():
        overflow.note("celery")
        clock.monotonic.return_value += 1
        overflow.wait_s()
        return overflow.notices.pop() if overflow.notices else None

    assert [notice() for _ in range(7)] == ["celery"] * 6 + [None]
    overflow.note_caught_up()
    assert notice() == "celery"
