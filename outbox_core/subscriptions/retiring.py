"""Decide when a version of a task's `on` stops matching, and which tasks take over the events that wait for it.

Suppose that a deploy renames `confirm` to `invoice`, and that both subscribe to `order.placed`. Each value of a task's
`on` is a *version*, and workers report a *token* for each version in their code. When no live worker reports the
version of `confirm`, the events that wait for it are given to its *successor*, `invoice`. This step is a *handover*.

Nobody declares the rename, so `Deployment` infers it from the workers' reports. `moving.py` decides which waiting calls
a handover can move.

While both releases run, `Succession` gives each new event to only one release's subscriber. The version of `on` that
`confirm` has is then a *predecessor*.

1. The first worker with `invoice` stores its version together with a record of the predecessor.
2. The events still go to `confirm` for as long as a live worker that has it consumes its queue.
3. The waiting work of `confirm` is then handed over, and one write gives later events to `invoice`.
4. A drain that began before that write can still store work for `confirm`. The record is therefore kept for a while
   after the last worker with `confirm` has gone, and the handover is repeated.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import LIBRARY_PREFIXES
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.workers import GONE_AFTER, RECORD_INTERVAL, Service, Worker
from outbox_core.events.subscriptions import CatchUp, Match, Predecessor, Route, Subscription, failing_term
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.versions import given_up, overlap, reporting, versions_of, without

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.engine.store.store import Store
    from outbox_core.events.model import Event
    from outbox_core.events.store.model import Declaration
    from outbox_core.subscriptions.runtime import Runtime

_SILENT_GRACE = 2 * RECORD_INTERVAL
"""The time that a silent worker gets to report again. After an outage of MongoDB, every worker's report is old."""

_REPEATED_FOR = GONE_AFTER + 3 * RECORD_INTERVAL
"""How long a handover is repeated. By then the predecessor's version has been dropped, even if it was the last."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Handover:
    """The plan for the work that waits for a version of `on` which no live worker has any more."""

    sub_id: str
    """The name of the former task, such as `confirm`, which is also the id of its subscription."""
    token: str
    """The token of the version that ends."""
    successors: Sequence[Subscription]
    """The subscriptions, such as `invoice`, that take over some of its events. Each has only its new terms."""
    remaining: Sequence[Match] = ()
    """The former task's versions that continue to match. The work for their events is not moved."""
    cancels: bool = False
    """Whether to cancel the former task's work for a moved event. False if the task may be another service's."""
    is_task_gone: bool = False
    """Whether no live worker has the former task, so that its retries and merged calls could never run."""
    others: Sequence[Handover] = ()
    """The handovers of the service's other tasks that lose events to this code, as when two tasks are merged."""

    def stays(self, event: Event) -> bool:
        """Return whether an event remains with the former task, because one of its remaining versions matches it."""
        return any(failing_term(match, event.attributes) is None for match in self.remaining)


def service_of_declaration(declaration: Declaration, workers: Sequence[Worker]) -> Service:
    """Return the service that has declared a subscription or, if none is stored, the last one to report it."""
    if declaration.service.app:
        return declaration.service
    former = [worker for token in versions_of(declaration.subscription) for worker in reporting(workers, token)]
    return max(former, key=lambda worker: worker.seen_at).service if former else Service()


class Deployment:
    """The workers' reports at one moment, compared with this process's code.

    In the examples, this process runs the release with `invoice`. An `own` subscription is one in its code. The
    `former` workers are those that have reported the version in question, such as the workers with `confirm`.
    """

    def __init__(
        self, store: Store, runtime: Runtime, own: Mapping[str, Subscription], stored: Mapping[str, Declaration]
    ) -> None:
        """Read the reports, including those of the workers that have stopped during the last day."""
        workers = store.workers.all()
        self._store = store
        self.stored = stored
        self._tasks = runtime.tasks
        self._own = own
        self._service = runtime.service
        self.workers = workers
        self.live = [worker for worker in workers if worker.alive]
        self._others = [worker for worker in self.live if worker.worker_id != runtime.worker]
        self._this_worker = next((worker for worker in workers if worker.worker_id == runtime.worker), None)

    def catch_up_of(self, new: Subscription, stored: Iterable[Declaration]) -> CatchUp:
        """Return which undrained events a new subscription gets, given the declarations that are in use.

        It gets all of them if it takes over from another task of this service, as `invoice` does from `confirm`.
        Otherwise it gets only those that no older subscription matches.
        """
        for declaration in stored:
            sub_id = declaration.subscription.sub_id
            belongs_to_others = not self._tasks.get(sub_id) and self._others_have(sub_id)
            if belongs_to_others or declaration.is_task_deleted or self.is_foreign(declaration):
                continue
            if any(self.takes_over(new, sub_id, match) for match in declaration.subscription.matches):
                return CatchUp.ALL
        return CatchUp.UNMATCHED

    def is_foreign(self, declaration: Declaration) -> bool:
        """Return whether another service has declared a subscription, and this process's code does not."""
        is_own = declaration.subscription.sub_id in self._own
        return not is_own and service_of_declaration(declaration, self.workers).differs_from(self._service)

    def is_of_other_service(self, token: str) -> bool:
        """Return whether only the workers of other services have reported a version."""
        former = reporting(self.workers, token)
        return bool(former) and all(worker.service.differs_from(self._service) for worker in former)

    def own_match(self, sub_id: str) -> Match | None:
        """Return the terms of a task's `on` in this process's code."""
        return self._own[sub_id].match if sub_id in self._own else None

    def replaces(self, declaration: Declaration, token: str, route: Route | None) -> bool:
        """Return whether this code is certainly a later release than that of the workers with a version.

        Both must belong to one service. If this code lacks `confirm`, this worker may merely belong to another pool of
        that service. It must then share a task with the former workers, and `route`, which is that of `invoice`, must
        have the same queue as `confirm`.
        """
        former = reporting(self.workers, token)
        live = reporting(self.live, token)
        if not self._is_one_service(former) or not all(one.service.is_same_as(self._service) for one in live):
            return False
        subscription = declaration.subscription
        if self._tasks.get(subscription.sub_id):
            return True
        if route is None or subscription.route is None:
            return False
        return self._shares_task_with(former) and subscription.route.queue == route.queue

    def may_replace(self, declaration: Declaration, token: str) -> bool:
        """Return whether this worker seems to run a later release than the live workers with a version.

        It has started after one of them, and it has their task or consumes the task's queue. The evidence is weaker
        than that of `replaces`, so it only leads to a warning.
        """
        this = self._this_worker
        subscription = declaration.subscription
        if this is None or not self.is_served(subscription.sub_id, token):
            return False
        alike = [worker for worker in reporting(self.live, token) if not worker.service.differs_from(self._service)]
        if not any(worker.started_at <= this.started_at for worker in alike):
            return False
        queue = subscription.route.queue if subscription.route else ""
        return self._tasks.get(subscription.sub_id) is not None or this.consumes(queue)

    def is_only_worker_with(self, token: str) -> bool:
        """Return whether this process is a worker, and no other live one has a version."""
        return self._this_worker is not None and not reporting(self._others, token)

    def is_over(self, sub_id: str, token: str, unreported_for: timedelta, *, is_starting: bool) -> bool:
        """Return whether a version that no live worker reports should stop matching.

        `unreported_for` is the time for which this process has seen no live worker with the version. `is_starting` is
        true until this process has stored its subscriptions for the first time.
        """
        if sub_id not in self._own:  # The subscription would end, so its last worker gets time to restart.
            return unreported_for >= GONE_AFTER
        if reporting(self.workers, token):
            return self.have_gone(token, unreported_for)
        # `outbox schema` may have stored it for workers that have not started yet.
        is_first_to_start = is_starting and not self._others_have(sub_id)
        return is_first_to_start or unreported_for >= GONE_AFTER

    def have_gone(self, token: str, unreported_for: timedelta) -> bool:
        """Return whether the workers with a version can be taken to have ended.

        A worker that has fallen silent without reporting its stop gets `_SILENT_GRACE` to report again.
        """
        silent = [worker for worker in reporting(self.workers, token) if not (worker.alive or worker.stopped)]
        return not silent or unreported_for >= _SILENT_GRACE

    def has_deleted(self, declaration: Declaration) -> bool:
        """Return whether this worker, which lacks a subscription's task, has replaced all the workers that had it."""
        stored = declaration.subscription
        this = self._this_worker
        if this is None or self._others_have(stored.sub_id) or self.is_foreign(declaration):
            return False
        queue = stored.route.queue if stored.route else ""
        former_apps = {worker.app for worker in self.workers if stored.sub_id in worker.tasks}
        return this.app in former_apps and this.consumes(queue)

    def handover(self, sub_id: str, token: str, match: Match, remaining: Sequence[Match]) -> Handover | None:
        """Return the handover to carry out before a version is dropped, or None if no task takes over its work."""
        own = self._handover_alone(sub_id, token, match, remaining)
        return own and replace(own, others=tuple(self._other_handovers(sub_id, token)))

    def handover_to(
        self, successors: Sequence[Subscription], sub_id: str, token: str, remaining: Sequence[Match]
    ) -> Handover:
        """Return the handover of a version's work to successors that are certain to replace it."""
        return Handover(
            sub_id=sub_id,
            token=token,
            successors=successors,
            remaining=remaining,
            cancels=True,
            is_task_gone=self._is_task_gone(sub_id),
            others=tuple(self._other_handovers(sub_id, token)),
        )

    def _handover_alone(self, sub_id: str, token: str, match: Match, remaining: Sequence[Match]) -> Handover | None:
        """Return a version's handover without its `others`, or None if no task takes over its work."""
        former = reporting(self.workers, token)
        if not former or given_up(match, self._own.get(sub_id)) is None:
            return None
        successors = [gain for own in self._own.values() if (gain := self.gain(own, sub_id, token, match))]
        if not successors:
            return None
        return Handover(
            sub_id=sub_id,
            token=token,
            successors=successors,
            remaining=remaining,
            cancels=self._tasks.get(sub_id) is not None or self._is_release_of(former),
            is_task_gone=self._is_task_gone(sub_id),
        )

    def _is_task_gone(self, name: str) -> bool:
        return self._tasks.get(name) is None and not self._others_have(name)

    def _other_handovers(self, sub_id: str, token: str) -> Iterator[Handover]:
        """Yield the handovers of the other tasks that this code may replace, whichever workers have had them.

        If `confirm` and `notify` are merged into `invoice`, the handover of `confirm` includes that of `notify`. The
        included one `cancels` only if it is due, so a call of `notify` never moves earlier than it would by itself.
        """
        former = reporting(self.workers, token)
        for other_id, declaration in sorted(self.stored.items()):
            own = self._own.get(other_id)
            if other_id == sub_id or self.is_foreign(declaration) or (own and reporting(former, own.version)):
                continue
            for key, terms in self._known_versions(other_id).items():
                other = self._handover_alone(other_id, key, terms, [own.match] if own else [])
                if other and (reporting(former, key) or other.cancels) and not self._keeps_running(other, former):
                    yield replace(other, cancels=other.cancels and self._is_due(other))

    def _keeps_running(self, handover: Handover, former: Sequence[Worker]) -> bool:
        """Return whether a version belongs to another pool of live workers, which this code does not replace."""
        staying = [worker for worker in reporting(self.live, handover.token) if worker not in former]
        routes = [task.route for one in handover.successors if (task := self._tasks.get(one.sub_id))]
        declaration = self.stored[handover.sub_id]
        return bool(staying) and not any(self.replaces(declaration, handover.token, route) for route in routes)

    def _is_due(self, handover: Handover) -> bool:
        """Return whether the workers with a version have been replaced, so that its work can be cancelled.

        Their absence is not enough, because their pool may only be restarting. Either this code has their task, or no
        live worker has it and a worker with a successor consumes its queue.
        """
        if self.is_served(handover.sub_id, handover.token):
            return False
        new_tokens = [self._own[one.sub_id].version for one in handover.successors]
        is_queue_taken = any(self.is_served(handover.sub_id, token) for token in new_tokens)
        return self._tasks.get(handover.sub_id) is not None or (handover.is_task_gone and is_queue_taken)

    def _known_versions(self, sub_id: str) -> dict[str, Match]:
        """Return the terms of a subscription's current and recorded earlier versions, by token."""
        recorded = self._store.tenant(DEFAULT_TENANT).part(MongoSubscriptions).versions(sub_id)
        stored = [self.stored[sub_id].subscription] if sub_id in self.stored else []
        return {key: terms for one in (*recorded, *stored) for key, terms in versions_of(one).items()}

    def is_served(self, sub_id: str, token: str) -> bool:
        """Return whether a live worker with a version consumes its task's queue. A stopping worker consumes none."""
        declaration = self.stored.get(sub_id)
        route = declaration.subscription.route if declaration else None
        return any(worker.consumes(route.queue if route else "") for worker in reporting(self.live, token))

    def gain(self, own: Subscription, sub_id: str, token: str, match: Match) -> Subscription | None:
        """Return `own` with only its new terms, or None if they take over no events from a version of another task.

        A term is new if the former workers' version of `own` lacks it. If `invoice` already matched `order.paid`, and
        the deploy gives it `order.placed` from `confirm`, the result matches only `order.placed`.
        """
        former = reporting(self.workers, token)
        if not self.takes_over(own, sub_id, match) or reporting(former, own.version):
            return None
        versions = self._known_versions(own.sub_id)
        earlier = [replace(own, match=terms) for key, terms in versions.items() if reporting(former, key)]
        gained = without(own.match, earlier)
        gain = None if gained is None else replace(own, match=gained)
        return gain if gain and self.takes_over(gain, sub_id, match) else None

    def _is_release_of(self, former: Sequence[Worker]) -> bool:
        """Return whether this code is another release of the app that the former workers ran.

        Two different apps can have the same name, queue and broker. They are told from two releases by the fact that
        they share no task and their workers have run at the same time.
        """
        if not self._is_one_service(former):
            return False
        if self._shares_task_with(former):
            return True
        alike = [worker for worker in self.workers if self._shares_task_with([worker])]
        return not any(_ran_together(one, other) for one in alike for other in former)

    def _is_one_service(self, workers: Sequence[Worker]) -> bool:
        return any(worker.service.is_same_as(self._service) for worker in workers)

    def _shares_task_with(self, workers: Sequence[Worker]) -> bool:
        own_names = {name for name in self._tasks.keys() if not name.startswith(LIBRARY_PREFIXES)}  # noqa: SIM118 - not a dict
        return any(own_names.intersection(worker.tasks) for worker in workers)

    def takes_over(self, new: Subscription, sub_id: str, old: Match) -> bool:
        """Return whether `new` matches events that the task `sub_id` matched with `old`, and no longer does here.

        For example, `invoice` takes over from `confirm` if it matches `order.placed`, and this code either lacks
        `confirm` or subscribes it only to other types.
        """
        dropped = given_up(old, self._own.get(sub_id))
        return new.sub_id != sub_id and dropped is not None and overlap(new.match, dropped)

    def _others_have(self, name: str) -> bool:
        return any(name in worker.tasks for worker in self._others)


def _ran_together(first: Worker, second: Worker) -> bool:
    """Return whether two workers have been alive at the same time."""
    earlier, later = sorted((first, second), key=lambda worker: worker.started_at)
    return earlier.alive or later.started_at < earlier.seen_at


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
