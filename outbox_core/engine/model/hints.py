"""Send hints, which announce committed work to this process's worker or to an object that the application provides.

Losing a hint only delays the work, because workers also poll for it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from outbox_core.common.ids import task_key
from outbox_core.engine.model.effect import DueEffect
from outbox_core.engine.workflows.chords import without_needless_checks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from datetime import datetime

    from outbox_core.engine.keys.staged import StagedKey
    from outbox_core.engine.model.effect import NewTask


_MAX_HINT_DELAY_S = 60


class Hints(Protocol):
    """Best-effort notifications. No call blocks or raises; each returns whether the hint was accepted.

    `token` is always None. These methods are optional, because applications may implement this protocol:

    - `tasks(tenant_id, queue, token, seconds)` announces effects that are due in a queue after a delay.
    - `due(effect)` receives a `DueEffect` instead, if its id is known.
    - `permit_freed(tenant_id, queue)` announces that the effects of a stored queue may be able to get a permit.
    - `unblock(tenant_id)` announces effects that wait for an ordering key.
    - `staged(key)` announces staged work, which waits for a relay.
    - `when(ready, send)` calls `send` soon after `ready()` becomes true.
    - `prune_more(position)` asks for pruning to be continued.
    - `unconsumed(queues)` returns the queues that no worker consumes. It may block for a few seconds.
    """

    def drain(self, tenant_id: str, token: str | None = None) -> bool:
        """Announce undrained events that a tick has found."""

    def turn(self, tenant_id: str, token: str | None = None) -> bool:
        """Announce that a tenant has new events."""

    def slice(self, tenant_id: str, token: str | None) -> bool:
        """Announce due effects in the default queue."""

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """Request a poll of a consumer."""

    def wake(self, tenant_id: str) -> bool:
        """Wake a tenant's consumers because its lifecycle stream has new events."""


class NoHints:
    """An implementation of `Hints` that drops every hint, so that workers find all work by polling."""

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


def hint_staged(hints: Hints, key: StagedKey) -> None:
    """Announce staged work, which a worker must complete after its commit; see `engine/keys/staged.py`."""
    if send := getattr(hints, "staged", None):
        send(key)


def hint_due(hints: Hints, effects: Iterable[DueEffect]) -> None:
    """Announce pending effects."""
    sent: set[object] = set()
    for effect in effects:
        hint_effect(hints, effect, sent)


def hint_effect(hints: Hints, effect: DueEffect, sent: set[object]) -> None:
    """Announce an effect by its id if the hints support ids. Otherwise announce its queue, unless `sent` has it."""
    place = (effect.tenant_id, effect.queue, effect.delay_s)
    if not effect.delay_s and (send := getattr(hints, "due", None)):
        send(effect)
    elif place not in sent:
        sent.add(place)
        hint_queue(hints, *place)


def hint_tasks(hints: Hints, tasks: Sequence[NewTask], now: datetime) -> None:
    """Announce committed tasks."""
    for tenant_id in dict.fromkeys(task.tenant_id for task in tasks if task.key):
        hint_unblock(hints, tenant_id)
    sent: set[object] = set()
    for task in without_needless_checks(tasks):
        delay_s = task.delay(now).total_seconds()
        if delay_s or not task.key:
            effect_id = "" if task.unique else task_key(task.tenant_id, task.task_id)  # It may have been merged.
            hint_effect(hints, DueEffect(task.tenant_id, task.queue, delay_s, effect_id), sent)


def hint_when(hints: Hints, ready: Callable[[], bool], send: Callable[[], object]) -> None:
    """Call `send` once `ready` returns True. Do nothing if the hints have no `when` method."""
    if when := getattr(hints, "when", None):
        when(ready, send)
