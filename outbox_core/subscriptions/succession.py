"""Give each event to only one release's subscriber while a deploy moves its type from one task to another.

Suppose that `confirm` is renamed to `invoice`, and that both subscribe to `order.placed`. The version of `on` that
`confirm` has is then a *predecessor*, and `invoice` is its *successor*. `retiring.py` defines the other terms.

1. The first worker with `invoice` stores its version together with a record of the predecessor.
2. The events still go to `confirm` for as long as a live worker that has it consumes its queue.
3. The waiting work of `confirm` is then handed over, and one write gives later events to `invoice`.
4. A drain that began before that write can still store work for `confirm`. The record is therefore kept for a while
   after the last worker with `confirm` has gone, and the handover is repeated.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.workers import GONE_AFTER, RECORD_INTERVAL
from outbox_core.events.subscriptions import Predecessor
from outbox_core.subscriptions.versions import reporting, versions_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.events.store.model import Declaration
    from outbox_core.events.subscriptions import Match, Route, Subscription
    from outbox_core.subscriptions.retiring import Deployment, Handover

_REPEATED_FOR = GONE_AFTER + 3 * RECORD_INTERVAL
"""How long a handover is repeated. By then the predecessor's version has been dropped, even if it was the last."""


def predecessors_of(own: Subscription, route: Route | None, deployment: Deployment) -> list[Predecessor]:
    """Return the stored versions from which `own`, a version in this code, takes over. `route` is that of its task."""
    found = []
    for declaration, token, match in _versions_in_use(deployment.stored):
        sub_id = declaration.subscription.sub_id
        if deployment.replaces(declaration, token, route) and (gain := deployment.gain(own, sub_id, token, match)):
            found.append(Predecessor(sub_id, token, match, own.match, gain.match, deployment.own_match(sub_id)))
    return found


def overlapping(own: Subscription, deployment: Deployment, stored: Mapping[str, Declaration]) -> Iterator[str]:
    """Yield the names of the tasks that get the same events as `own`, although `own` seems to replace them.

    If `confirm` could not be recorded as the predecessor of `invoice`, both are called for each `order.placed`.
    """
    for declaration, token, match in _versions_in_use(stored):
        sub_id = declaration.subscription.sub_id
        if not deployment.takes_over(own, sub_id, match) or not deployment.may_replace(declaration, token):
            continue
        is_recorded = _follows(stored, own.sub_id, token) or _follows(stored, sub_id, own.version)
        if not is_recorded and deployment.gain(own, sub_id, token, match):
            yield sub_id


def _versions_in_use(stored: Mapping[str, Declaration]) -> Iterator[tuple[Declaration, str, Match]]:
    """Yield the declaration, token and terms of each version of the enabled subscriptions whose task exists."""
    for declaration in stored.values():
        if declaration.subscription.enabled and not declaration.is_task_deleted:
            for token, match in versions_of(declaration.subscription).items():
                yield declaration, token, match


def _follows(stored: Mapping[str, Declaration], sub_id: str, token: str) -> bool:
    """Return whether the subscription `sub_id` has the version `token` as a predecessor."""
    return sub_id in stored and any(one.token == token for one in stored[sub_id].subscription.predecessors)


def was_succeeded(own: Subscription, stored: Mapping[str, Declaration]) -> bool:
    """Return whether a successor has recently taken over the events of `own`.

    A worker with `confirm` finds this when it starts in a rollback, after the events have gone to `invoice`.
    """
    predecessors = [one for declaration in stored.values() for one in declaration.subscription.predecessors]
    return any(one.token == own.version and not one.keeps_events for one in predecessors)


class Succession:
    """Advances the predecessors of this code's versions by one step. Every call may raise TransientError."""

    def __init__(
        self,
        deployment: Deployment,
        stored: Mapping[str, Declaration],
        hand_over: Callable[[Handover], bool],
        lasted: Callable[[str], timedelta],
    ) -> None:
        """Take the stored declarations, and two functions of `SubscriptionSync`.

        `hand_over` continues a handover, and returns whether it has finished. `lasted` returns the time for which every
        sync has called it with the same key.
        """
        self._deployment = deployment
        self._stored = stored
        self._hand_over = hand_over
        self._lasted = lasted

    def advanced(self, own: Subscription, predecessors: Sequence[Predecessor]) -> tuple[Predecessor, ...]:
        """Return the predecessors to store for `own`, after any handover that is due.

        The predecessors of the task's other versions are unchanged. The workers with those versions advance them.
        """
        changed = (self._next(own, one) if one.successor == own.match else one for one in predecessors)
        return tuple(filter(None, changed))

    def _next(self, own: Subscription, predecessor: Predecessor) -> Predecessor | None:
        """Return a predecessor's record after its next step, or None if the record is no longer needed."""
        deployment = self._deployment
        token = predecessor.token
        if not deployment.takes_over(own, predecessor.sub_id, predecessor.match):  # This code subscribes both tasks.
            return None
        is_reported = bool(reporting(deployment.live, token))
        if is_reported and not predecessor.keeps_events and _follows(self._stored, predecessor.sub_id, own.version):
            return None  # The deploy is being rolled back.
        if deployment.is_served(predecessor.sub_id, token):
            return predecessor
        if predecessor.keeps_events:
            has_ended = deployment.have_gone(token, self._lasted(token)) and self._is_handed_over(predecessor)
            return replace(predecessor, keeps_events=not has_ended)
        is_last_time = not is_reported and self._lasted(f"{own.sub_id} after {token}") >= _REPEATED_FOR
        return None if self._is_handed_over(predecessor) and is_last_time else predecessor

    def _is_handed_over(self, predecessor: Predecessor) -> bool:
        """Continue the handover of a predecessor's waiting work, and return whether it has finished.

        The handover names all of the predecessor's stored successors, because the work is cancelled once it has moved.
        """
        successors = [
            replace(declaration.subscription, match=one.gained, other_matches=())
            for declaration in self._stored.values()
            for one in declaration.subscription.predecessors
            if one.token == predecessor.token
        ]
        earlier = self._stored.get(predecessor.sub_id)
        versions = earlier.subscription.matches if earlier and earlier.subscription.enabled else ()
        remaining = [match for match in (*versions, predecessor.kept) if match and match != predecessor.match]
        handover = self._deployment.handover_to(successors, predecessor.sub_id, predecessor.token, remaining)
        return self._hand_over(handover)
