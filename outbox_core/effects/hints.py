"""Hints announce committed work within a process, or to a program's own object. A lost hint only delays work."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Protocol

from outbox_core.effects.states import MATERIALIZE
from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable
    from datetime import datetime

    from outbox_core.effects.model import NewEffect, NewTask
    from outbox_core.store import TenantStore


_log = logging.getLogger("outbox.ordering")

_MAX_HINT_DELAY_S = 60


class Hints(Protocol):
    """Best-effort notifications. No call blocks or raises; each returns whether the hint was accepted.

    `token` is always None. These methods are optional, because applications may implement this protocol:

    - `tasks(tenant_id, queue, token, seconds)` announces effects that are due in a queue after a delay.
    - `permit_freed(tenant_id, queue)` announces that the effects of a stored queue may be able to get a permit.
    - `unblock(tenant_id)` announces effects that wait for an ordering key.
    - `when(ready, send)` calls `send` soon after `ready()` becomes true.
    - `prune_more(position)` asks for pruning to be continued.
    - `unconsumed(queues)` returns the queues that no worker consumes. It may block for a few seconds.
    """

    def drain(self, tenant_id: str, token: str | None = None) -> bool:
        """Announce undrained events that a tick has found."""

    def turn(self, tenant_id: str, token: str | None = None) -> bool:
        """Announce new events."""

    def slice(self, tenant_id: str, token: str | None) -> bool:
        """Announce due effects in the default queue."""

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """Request a poll of a consumer."""

    def wake(self, tenant_id: str) -> bool:
        """Wake a tenant's consumers because its lifecycle stream has new events."""


class NoHints:
    """Send no hints, leaving workers to find all work."""

    def drain(self, tenant_id: str, token: str | None = None) -> bool:  # noqa: ARG002 - Hints defines the names
        """Drop the hint."""
        return False

    def turn(self, tenant_id: str, token: str | None = None) -> bool:  # noqa: ARG002 - Hints defines the names
        """Drop the hint."""
        return False

    def slice(self, tenant_id: str, token: str | None) -> bool:  # noqa: ARG002 - Hints defines the names
        """Drop the hint."""
        return False

    def poll(self, tenant_id: str, consumer_id: str) -> bool:  # noqa: ARG002 - Hints defines the names
        """Drop the hint."""
        return False

    def wake(self, tenant_id: str) -> bool:  # noqa: ARG002 - Hints defines the names
        """Drop the hint."""
        return False


def hint_queue(hints: Hints, tenant_id: str, queue: str = "", delay_s: float = 0.0) -> bool:
    """Announce effects that are due in a queue after a delay, and return whether the hint was accepted."""
    if not queue and not delay_s:
        return hints.slice(tenant_id, None)
    send = getattr(hints, "tasks", None)
    return send is not None and delay_s <= _MAX_HINT_DELAY_S and bool(send(tenant_id, queue, None, delay_s))


def hint_permit(hints: Hints, tenant_id: str, queue: str) -> None:
    """Announce that a permit of a stored queue is free again."""
    if send := getattr(hints, "permit_freed", None):
        send(tenant_id, queue)
    else:
        hint_queue(hints, tenant_id, queue)


def hint_unblock(hints: Hints, tenant_id: str) -> None:
    """Announce effects that wait for an ordering key."""
    if send := getattr(hints, "unblock", None):
        send(tenant_id)


def hint_tasks(hints: Hints, tasks: Iterable[NewTask], now: datetime) -> None:
    """Announce committed tasks."""
    due: dict[tuple[str, str, float], None] = {}
    ordered: dict[str, None] = {}
    for task in tasks:
        delay_s = task.delay(now).total_seconds()
        if task.key:
            ordered[task.tenant_id] = None
        if delay_s or not task.key:
            due[task.tenant_id, task.queue, delay_s] = None
    for tenant_id in ordered:
        hint_unblock(hints, tenant_id)
    for tenant_id, queue, delay_s in due:
        hint_queue(hints, tenant_id, queue, delay_s)


def hint_effects(store: TenantStore, hints: Hints, effects: Collection[NewEffect], now: datetime) -> None:
    """Announce a tenant's new effects, and unblock those with an ordering key."""
    due: dict[tuple[str, float], None] = {}
    for effect in effects:
        if effect.not_before or effect.birth is MATERIALIZE:
            queue = effect.placement.queue if effect.placement else ""
            delay = (effect.not_before or now) - now
            due[queue, max(0.0, delay.total_seconds())] = None
    for queue, delay_s in due:
        hint_queue(hints, store.tenant_id, queue, delay_s)
    ordered = [effect.effect_id for effect in effects if effect.placement and effect.placement.key]
    if ordered:
        unblock(store, hints, ordered)


def unblock(store: TenantStore, hints: Hints, effect_ids: Collection[str] = ()) -> frozenset[str]:
    """Pass a tenant's free ordering keys to their next effects. Announces their queues and returns them."""
    try:
        unblocked = store.effects.unblock(effect_ids)
    except OutboxError as error:
        _log.info(
            "tenant %s: could not release the next calls of its ordering keys; a periodic check will retry: %s",
            store.tenant_id,
            error,
        )
        return frozenset()
    for queue in sorted(unblocked.queues):
        hint_queue(hints, store.tenant_id, queue)
    if unblocked.more:
        hint_unblock(hints, store.tenant_id)
    return unblocked.queues


def hint_when(hints: Hints, ready: Callable[[], bool], send: Callable[[], object]) -> None:
    """Call `send` once `ready` returns True, if the hints support that."""
    if when := getattr(hints, "when", None):
        when(ready, send)
