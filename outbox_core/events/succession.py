"""Give an event to one release's subscriber while a deploy moves its type from one task to another.

A new version of `on` is stored together with its predecessors: the versions of other tasks whose types it takes over.
A predecessor keeps those events while a live worker of its queue has it. Then its waiting work is handed over, and one
write gives later events to the successor. A drain that began before that write can still store work for the
predecessor, so the record stays for a while after its last worker, and the handover is repeated.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.workers import GONE_AFTER, RECORD_INTERVAL
from outbox_core.events.subscriptions import Predecessor
from outbox_core.events.versions import reporting, versions_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.events.retiring import Deployment, Handover
    from outbox_core.events.store import Declaration
    from outbox_core.events.subscriptions import Match, Route, Subscription

_REPEATED_FOR = GONE_AFTER + 3 * RECORD_INTERVAL
"""By then the predecessor's version has been dropped, even if it was its task's last."""


def predecessors_of(own: Subscription, route: Route | None, deployment: Deployment) -> list[Predecessor]:
    """Return the stored versions from which a version in this code takes events over. `route` is that of its task."""
    found = []
    for declaration, token, match in _versions_in_use(deployment.stored):
        sub_id = declaration.subscription.sub_id
        if deployment.replaces(declaration, token, route) and (gain := deployment.gain(own, sub_id, token, match)):
            found.append(Predecessor(sub_id, token, match, own.match, gain.match, deployment.own_match(sub_id)))
    return found


def overlapping(own: Subscription, deployment: Deployment, stored: Mapping[str, Declaration]) -> Iterator[str]:
    """Yield the tasks that still get the events which a version in this code takes over, for lack of a predecessor."""
    for declaration, token, match in _versions_in_use(stored):
        sub_id = declaration.subscription.sub_id
        if not deployment.takes_over(own, sub_id, match) or not deployment.may_replace(declaration, token):
            continue
        is_recorded = _follows(stored, own.sub_id, token) or _follows(stored, sub_id, own.version)
        if not is_recorded and deployment.gain(own, sub_id, token, match):
            yield sub_id


def _versions_in_use(stored: Mapping[str, Declaration]) -> Iterator[tuple[Declaration, str, Match]]:
    for declaration in stored.values():
        if declaration.subscription.enabled and not declaration.is_task_deleted:
            for token, match in versions_of(declaration.subscription).items():
                yield declaration, token, match


def _follows(stored: Mapping[str, Declaration], sub_id: str, token: str) -> bool:
    """Return whether a subscription has a version of another one as its predecessor."""
    return sub_id in stored and any(one.token == token for one in stored[sub_id].subscription.predecessors)


def was_succeeded(own: Subscription, stored: Mapping[str, Declaration]) -> bool:
    """Return whether a successor has just taken events from this version, as before a rollback."""
    predecessors = [one for declaration in stored.values() for one in declaration.subscription.predecessors]
    return any(one.token == own.version and not one.keeps_events for one in predecessors)


class Succession:
    """The next step for the predecessors of this code's versions. Every call may raise TransientError."""

    def __init__(
        self,
        deployment: Deployment,
        stored: Mapping[str, Declaration],
        hand_over: Callable[[Handover], bool],
        lasted: Callable[[str], timedelta],
    ) -> None:
        """`hand_over` returns whether it has finished, and `lasted` how long consecutive syncs have passed it a key."""
        self._deployment = deployment
        self._stored = stored
        self._hand_over = hand_over
        self._lasted = lasted

    def advanced(self, own: Subscription, predecessors: Sequence[Predecessor]) -> tuple[Predecessor, ...]:
        """Return the predecessors to store. Those of other versions are left to the workers that have them."""
        changed = (self._next(own, one) if one.successor == own.match else one for one in predecessors)
        return tuple(filter(None, changed))

    def _next(self, own: Subscription, predecessor: Predecessor) -> Predecessor | None:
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
        """Its waiting work goes to all of its successors, before it is cancelled."""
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
