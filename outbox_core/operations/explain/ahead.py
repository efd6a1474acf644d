"""Count the calls and keys that are ahead of a due task, with bounded reads."""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.limits.survey import Source
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import default_queue
from outbox_core.operations.limits.store.waiting import MongoLimitedCalls

if TYPE_CHECKING:
    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.explain.context import ExplainContext

MAX_AHEAD = 1_000
_KEY_READS = 20
_CALLS_PER_READ = 50
"""Each read begins after the last key of the previous one, so it skips the rest of that key's backlog."""


class Place(NamedTuple):
    """How many calls may start before a task, and that in words."""

    ahead: int
    text: str


def calls_ahead(context: ExplainContext, effect: StoredEffect, quota: Quota) -> list[StoredEffect]:
    """Return the earlier calls of a task that wait for the same limiter."""
    if context.deployment is None:
        return []
    calls = context.deployment.part(MongoLimitedCalls).competing(
        effect, quota, context.now, MAX_AHEAD, _default(context)
    )

    def order(call: StoredEffect) -> tuple[object, ...]:
        return call.rank, call.not_before

    return list(takewhile(lambda call: call.effect_id != effect.effect_id and order(call) <= order(effect), calls))


def key_turn(context: ExplainContext, effect: StoredEffect) -> Place | None:
    """Return a task's place if other keys of its tenant take turns with its key. Only workers know whose is next."""
    quota = next((one for one in context.quotas.get(effect.queue.key, ()) if one.per_key), None)
    if quota is None or context.deployment is None or not quota.digest_in(effect.charges):
        return None
    calls, is_complete = _of_each_key(context, context.deployment, effect, quota)
    rivals = [call for call in calls if call.tenant_id == effect.tenant_id and call.rank <= effect.rank]
    keys = len({quota.digest_in(call.charges) for call in rivals} - {quota.digest_in(effect.charges)})
    if not keys:
        return None
    own = len(calls_ahead(context, effect, quota))
    amount = f"{'' if is_complete else 'at least '}{keys:,} other {'key takes' if keys == 1 else 'keys take'}"
    return Place(keys + own, f"{amount} turns with its key, and may be ahead of it; {key_ahead_text(own)}")


def _of_each_key(
    context: ExplainContext, store: Store, effect: StoredEffect, quota: Quota
) -> tuple[list[StoredEffect], bool]:
    """Return some due calls of each key that is not known to be full, and whether all those keys were read."""
    queue = str(effect.queue.unparked.named(_default(context)))
    lines = store.part(MongoLimitedCalls).due_lines(str(StoredQueue.parse(queue).parked), context.now, MAX_AHEAD)
    calls = [line.call for line in lines]
    source = Source(queue, _default(context))
    after = ""
    for _ in range(_KEY_READS):
        rows = store.surveys.of_later_keys(source, effect.tenant_id, quota.key, after, _CALLS_PER_READ, context.now)
        if not rows:
            return calls, len(lines) < MAX_AHEAD
        calls += map(StoredEffect, rows)
        after = quota.digest_in(calls[-1].charges)
    return calls, False


def _default(context: ExplainContext) -> str:
    return context.only_default_queue or default_queue(context.workers or ())


def ahead_text(count: int) -> str:
    """Say how many of its tenant's tasks are ahead of a task."""
    if not count:
        return "it is its tenant's next task"
    return f"{_amount(count)} of its tenant's tasks {'is' if count == 1 else 'are'} ahead of it"


def key_ahead_text(count: int) -> str:
    """Say how many calls with its key are ahead of a task."""
    if not count:
        return "it is the next call with that key"
    return f"{_amount(count)} {'call with that key is' if count == 1 else 'calls with that key are'} ahead of it"


def _amount(count: int) -> str:
    return f"at least {count:,}" if count == MAX_AHEAD else str(count)
