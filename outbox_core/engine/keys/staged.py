"""Define staged work: unique calls and published events that a worker completes after their transaction commits.

Merging a call changes a stored task, and numbering an event delays the tenant's later events. So an application's
transaction does neither, and only inserts a blocked effect. A unique call is stored as its own task, and an event as a
call of `outbox.relay`. Both have an ordering key, by which they keep their order.
"""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple

from outbox_core.common.ids import join_key
from outbox_core.engine.model.flow import OrderingKey

RELAY = "outbox.relay"
"""The task whose call contains a staged event, or a row of a SQL transaction that could not be stored."""

RELAYED = "relayed"
"""The outcome of staged work that was appended to the log or merged into another task. Its id then names no task."""

RELAYED_KEPT = timedelta(minutes=1)
"""How long a RELAYED effect is kept, so that a write which is repeated after a lost response finds it."""

_STAGED = "#staged"
EVENTS_KEY = OrderingKey(join_key(_STAGED, "events"), blocks=False)

UNMERGED = "+"
"""The prefix of a staged call's `unique_key`. It keeps other calls from being merged into the staged one."""


class StagedKey(NamedTuple):
    """Identifies a tenant's staged calls with one unique key or, without a key, its staged events."""

    tenant_id: str
    unique_key: str = ""


def unmerged(unique_key: str) -> str:
    """Return the stored `unique_key` of a key's staged calls."""
    return UNMERGED + unique_key


def key_of_calls(unique_key: str) -> OrderingKey:
    """Return the ordering key of the staged calls that have none of their own."""
    return OrderingKey(join_key(_STAGED, unique_key), blocks=False)


def is_staging_key(ordering_key: str) -> bool:
    """Return whether an ordering key exists only to order staged work."""
    return ordering_key.startswith(join_key(_STAGED, ""))
