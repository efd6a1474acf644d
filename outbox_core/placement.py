"""Apply the flow options of a subscription's bot or task to its effects."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.domain.bot import launch_arguments
from outbox_core.domain.flow import NO_FLOW, Placement
from outbox_core.domain.subscription import DIRECT

if TYPE_CHECKING:
    from outbox_core.domain.event import Event
    from outbox_core.domain.subscription import Subscription
    from outbox_core.ports.runtime import Runtime

_LAUNCHES = "#launch"
"""All tasks share their keys, so their launches do too."""


def placement_of(runtime: Runtime, subscription: Subscription, event: Event, *, keyed: bool = True) -> Placement | None:
    """Return where a launch waits, or None for the default. Errors of the `ordering_key` function propagate.

    The launch of a task only enqueues it, so it needs the task's order but not its queue or limits.
    """
    bot_id = subscription.bot_id
    flow = runtime.flow(bot_id)
    if flow is NO_FLOW or subscription.mode != DIRECT:
        return None
    is_bot, key = runtime.bots.get(bot_id) is not None, None
    if keyed and (function := flow.ordering_key):
        value = function(event.copy()) if is_bot else function(**launch_arguments(subscription, event))
        key = flow.key(bot_id if is_bot else _LAUNCHES, value)
    queue = flow.stored_queue(flow.queue, bot_id) if is_bot else ""
    return Placement(queue, -flow.priority, key, event.seq) if queue or flow.priority or key else None
