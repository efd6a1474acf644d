"""Large events, and a reader of what has been published."""

from functools import reduce

from outbox_core.common.limits import MAX_JSON_DEPTH
from outbox_core.events.model import Event
from outbox_core.events.store.log import MongoEventLog


def nested(value, depth):
    return reduce(lambda inner, _: {"a": inner}, range(depth), value)


def largest(limit):
    """Return the deepest data of this size. JSON's escapes make it three times as large."""
    return nested("λ" * ((limit - 2 - 6 * MAX_JSON_DEPTH) // 2), MAX_JSON_DEPTH)


def log_of(outbox, tenant="default"):
    """Return the type of each event, and None for each filled number."""
    entries = outbox.tenant(tenant).part(MongoEventLog).read_after(0, 100)
    return [one.attributes.type if isinstance(one, Event) else None for one in entries]
