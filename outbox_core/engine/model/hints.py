"""Send hints, which announce committed work to this process's worker.

Losing a hint only delays the work, because workers also poll for it.
"""

# ruff: noqa: ARG002 - `Hints` names the arguments for its subclasses

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import task_key
from outbox_core.engine.model.effect import DueEffect
from outbox_core.engine.workflows.chords import without_needless_checks

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime

    from outbox_core.engine.keys.staged import StagedKey
    from outbox_core.engine.model.effect import NewTask


_MAX_HINT_DELAY_S = 60


class Hints:
    """The receiver of a process's hints. This class drops them all; a worker and local mode use subclasses.

    No hint raises. A method that returns a bool returns whether the hint was accepted.
    """

    def turn(self, tenant_id: str) -> bool:
        """Announce that a tenant has undrained events."""
        return False

    def tasks(self, tenant_id: str, queue: str, delay_s: float) -> bool:
        """Announce effects that are due in a stored queue after a delay. Call it through `hint_queue`."""
        return False

    def due(self, effect: DueEffect) -> bool:
        """Announce one effect that is due now. If this is declined, `hint_effect` announces its queue instead."""
        return False

    def permit_freed(self, tenant_id: str, queue: str) -> None:
        """Announce that the effects of a stored queue may be able to get a permit."""
        self.tasks(tenant_id, queue, 0.0)

    def unblock(self, tenant_id: str) -> None:
        """Announce effects that wait for an ordering key."""

    def staged(self, key: StagedKey) -> None:
        """Announce staged work, which a worker must complete after its commit; see `engine/keys/staged.py`."""

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """Request a poll of a consumer."""
        return False

    def wake(self, tenant_id: str) -> None:
        """Wake a tenant's consumers because its lifecycle stream has new events."""

    def prune_more(self, position: tuple[str, str | None, Sequence[str]]) -> bool:
        """Ask for pruning to be continued later. `position` has the fields of a `Pass`."""
        return False

    def unconsumed(self, queues: Sequence[str]) -> Sequence[str]:
        """Return the queues that are known to have no worker. It may block for a few seconds."""
        return ()


def hint_queue(hints: Hints, tenant_id: str, queue: str = "", delay_s: float = 0.0) -> bool:
    """Announce effects that are due in a queue after a delay, and return whether the hint was accepted."""
    return delay_s <= _MAX_HINT_DELAY_S and hints.tasks(tenant_id, queue, delay_s)


def hint_due(hints: Hints, effects: Iterable[DueEffect]) -> None:
    """Announce pending effects."""
    sent: set[object] = set()
    for effect in effects:
        hint_effect(hints, effect, sent)


def hint_effect(hints: Hints, effect: DueEffect, sent: set[object]) -> None:
    """Announce an effect by its id if the hints accept it. Otherwise announce its queue, unless `sent` has it."""
    place = (effect.tenant_id, effect.queue, effect.delay_s)
    is_accepted = not effect.delay_s and hints.due(effect)
    if not is_accepted and place not in sent:
        sent.add(place)
        hint_queue(hints, *place)


def hint_tasks(hints: Hints, tasks: Sequence[NewTask], now: datetime) -> None:
    """Announce committed tasks."""
    if type(hints) is Hints:  # A process that only sends tasks would drop every hint.
        return
    for tenant_id in dict.fromkeys(task.tenant_id for task in tasks if task.key):
        hints.unblock(tenant_id)
    sent: set[object] = set()
    for task in without_needless_checks(tasks):
        delay_s = task.delay(now).total_seconds()
        if delay_s or not task.key:
            effect_id = "" if task.unique else task_key(task.tenant_id, task.task_id)  # It may have been merged.
            hint_effect(hints, DueEffect(task.tenant_id, task.queue, delay_s, effect_id), sent)
