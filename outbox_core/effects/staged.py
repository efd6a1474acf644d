"""Staged work: the unique calls and published events that a worker completes after their transaction has committed.

Merging a call changes a stored task, and numbering an event holds up the tenant's later events. So an application's
transaction does neither, and only inserts a blocked effect. A unique call is stored as its own task, and an event as a
call of `outbox.relay`. Both have an ordering key, so a worker of release 0.4.0 runs them in order as ordinary tasks.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import is_id, join_key
from outbox_core.effects.flow import OrderingKey
from outbox_core.effects.states import State

if TYPE_CHECKING:
    from outbox_core.effects.stored import StoredEffect


RELAY = "outbox.relay"
"""The task that holds a staged event, or a row of a SQL transaction that could not be stored."""

RELAYED = "relayed"
"""The outcome of staged work that lives on in the log or in another task. Its id then names no task."""

RELAYED_KEPT = timedelta(minutes=1)
"""How long such an effect stays, so that a write which is repeated after a lost response finds it."""

_STAGED = "#staged"
EVENTS_KEY = OrderingKey(join_key(_STAGED, "events"), blocks=False)

UNMERGED = "+"
"""Begins the `unique_key` of a staged call, so that no other call is merged into it."""


class StagedKey(NamedTuple):
    """A tenant's staged calls with one unique key or, without a key, its staged events."""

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


def staged_key(effect: StoredEffect) -> StagedKey | None:
    """Return what a stored effect is staged under, or None if it is not staged."""
    if effect.state != State.BLOCKED or not is_id(effect.tenant_id):
        return None
    if effect.ordering_key == EVENTS_KEY.name:
        return StagedKey(effect.tenant_id)
    unique_key = effect.unique_key
    if unique_key.startswith(UNMERGED) and unique_key != UNMERGED:
        return StagedKey(effect.tenant_id, unique_key.removeprefix(UNMERGED))
    return None
