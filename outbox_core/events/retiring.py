"""Decide when a version of a task's `on` stops matching, and which tasks take over the events that wait for it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.effects.model import DEFAULT_TENANT
from outbox_core.effects.workers import GONE_AFTER, RECORD_INTERVAL, Worker
from outbox_core.events.subscriptions import CatchUp, Match, Subscription, failing_term
from outbox_core.events.versions import given_up, overlap, reporting, versions_of, without

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.events.model import Event
    from outbox_core.events.store import Declaration
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store

_SILENT_GRACE = 2 * RECORD_INTERVAL
"""After an outage of MongoDB every report is old, so a silent worker gets this long to report again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Handover:
    """What becomes of the work that waits for a version of `on` which no live worker has any more."""

    sub_id: str
    token: str
    """The token of that version."""
    successors: Sequence[Subscription]
    """The subscriptions that have taken over some of its events, each with only the terms that are new to it."""
    remaining: Sequence[Match] = ()
    """The versions that stay. Their work is left alone."""
    cancels: bool = False
    """Whether to cancel the work that a successor gets. It is kept if its task may belong to another service."""

    def stays(self, event: Event) -> bool:
        """Return whether a remaining version matches an event."""
        return any(failing_term(match, event.attributes) is None for match in self.remaining)


class Deployment:
    """The workers' reports at one moment, compared with this process's code."""

    def __init__(self, store: Store, runtime: Runtime, own: Mapping[str, Subscription]) -> None:
        """Read the reports, including those of the workers that have stopped during the last day."""
        workers = store.workers.all()
        self._store = store
        self._tasks = runtime.tasks
        self._own = own
        self.workers = workers
        self.live = [worker for worker in workers if worker.alive]
        self._others = [worker for worker in self.live if worker.worker_id != runtime.worker]
        self._this_worker = next((worker for worker in workers if worker.worker_id == runtime.worker), None)

    def catch_up_of(self, new: Subscription, stored: Iterable[Declaration]) -> CatchUp:
        """Return which undrained events a new subscription gets, given the declarations that are in use."""
        for declaration in stored:
            sub_id = declaration.subscription.sub_id
            belongs_to_others = not self._tasks.get(sub_id) and self._others_have(sub_id)
            if belongs_to_others or declaration.is_task_deleted:
                continue
            if any(self._takes_over(new, sub_id, match) for match in declaration.subscription.matches):
                return CatchUp.ALL
        return CatchUp.UNMATCHED

    def is_only_worker_with(self, token: str) -> bool:
        """Return whether this process is a worker, and no other live one has a version."""
        return self._this_worker is not None and not reporting(self._others, token)

    def is_over(self, sub_id: str, token: str, unreported_for: timedelta, *, is_starting: bool) -> bool:
        """Return whether a version that no live worker reports is to stop matching."""
        if sub_id not in self._own:  # The subscription would end, so its last worker gets time to restart.
            return unreported_for >= GONE_AFTER
        former = reporting(self.workers, token)
        if former:
            return all(worker.stopped for worker in former) or unreported_for >= _SILENT_GRACE
        # `outbox schema` may have stored it for workers that have not started yet.
        is_first_to_start = is_starting and not self._others_have(sub_id)
        return is_first_to_start or unreported_for >= GONE_AFTER

    def has_deleted(self, stored: Subscription) -> bool:
        """Return whether this worker, which lacks a subscription's task, has replaced all the workers that had it."""
        this = self._this_worker
        if this is None or self._others_have(stored.sub_id):
            return False
        queue = stored.route.queue if stored.route else ""
        former_apps = {worker.app for worker in self.workers if stored.sub_id in worker.tasks}
        return this.app in former_apps and this.consumes(queue)

    def handover(self, sub_id: str, token: str, match: Match, remaining: Sequence[Match]) -> Handover | None:
        """Return what to do before a version is dropped, or None if its waiting work stays as it is."""
        former = reporting(self.workers, token)
        if not former or given_up(match, self._own.get(sub_id)) is None:
            return None
        candidates = [own for own in self._own.values() if self._takes_over(own, sub_id, match)]
        gains = filter(None, (self._gain(own, former) for own in candidates))
        successors = [gain for gain in gains if self._takes_over(gain, sub_id, match)]
        if not successors:
            return None
        cancels = self._tasks.get(sub_id) is not None or self._is_release_of(former)
        return Handover(sub_id=sub_id, token=token, successors=successors, remaining=remaining, cancels=cancels)

    def _gain(self, own: Subscription, former: Sequence[Worker]) -> Subscription | None:
        """Return a subscription without what it already matched in these workers' code, or None if that is all."""
        if reporting(former, own.version):
            return None
        recorded = self._store.tenant(DEFAULT_TENANT).subscriptions.versions(own.sub_id)
        versions = {token: match for one in recorded for token, match in versions_of(one).items()}
        earlier = [replace(own, match=match) for token, match in versions.items() if reporting(former, token)]
        gained = without(own.match, earlier)
        return None if gained is None else replace(own, match=gained)

    def _is_release_of(self, former: Sequence[Worker]) -> bool:
        """Two services can have the same name and queue. Unlike two releases, they run together and share no task."""
        own_names = {name for name in self._tasks.keys() if not name.startswith(("outbox.", "celery."))}  # noqa: SIM118 - not a dict
        if any(own_names.intersection(worker.tasks) for worker in former):
            return True
        alike = [worker for worker in self.workers if own_names.intersection(worker.tasks)]
        return not any(_ran_together(one, other) for one in alike for other in former)

    def default_queues(self, names: Collection[str]) -> dict[str, str]:
        """Return the default queue of each of these tasks that another service, with another default queue, lacks."""
        if len({worker.default_queue for worker in self.workers}) <= 1:
            return {}
        queues = {}
        for name in names:
            owners = [worker for worker in self.workers if name in worker.tasks]
            services = {worker.default_queue for worker in owners}
            if owners and any(worker.default_queue not in services for worker in self.workers):
                newest = max(owners, key=lambda worker: (worker.alive, worker.started_at))
                queues[name] = newest.default_queue
        return queues

    def _takes_over(self, new: Subscription, sub_id: str, old: Match) -> bool:
        """Return whether `new` matches events that another task has matched with `old`, but does not in this code."""
        dropped = given_up(old, self._own.get(sub_id))
        return new.sub_id != sub_id and dropped is not None and overlap(new.match, dropped)

    def _others_have(self, name: str) -> bool:
        return any(name in worker.tasks for worker in self._others)


def _ran_together(first: Worker, second: Worker) -> bool:
    earlier, later = sorted((first, second), key=lambda worker: worker.started_at)
    return earlier.alive or later.started_at < earlier.seen_at
