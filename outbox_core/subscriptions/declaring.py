"""Keep the stored subscriptions in step with the code of their tasks.

During a deployment, workers have different versions of a task's `on`, and events match them all. Each process adds its
own version. A process that has the task drops the versions that no live worker has any more, so the last ones stay
while the task has no worker. The work that waits for a version is handed over first, so a crash only repeats that.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import ALL_TENANTS
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.workers import CODE_FIELDS
from outbox_core.engine.pauses.scopes import holds
from outbox_core.errors import AccessDeniedError, ContentionError, SubscriptionNotFoundError
from outbox_core.events.store.model import Declaration, DeclarationState
from outbox_core.events.subscriptions import CatchUp, Match, with_all_tenants
from outbox_core.subscriptions.retiring import (
    Deployment,
    Handover,
    Succession,
    overlapping,
    predecessors_of,
    was_succeeded,
)
from outbox_core.subscriptions.shared import shared_subscriptions
from outbox_core.subscriptions.store.declarations import MongoDeclarations
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.versions import declared_by, reporting, versions_of, without

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.store.store import Store
    from outbox_core.events.subscriptions import Route, Subscription
    from outbox_core.subscriptions.runtime import Runtime

IN_USE = (DeclarationState.WAITING, DeclarationState.ACTIVE)

_MAX_CONFLICTS = 10
_DELETED = (
    "no worker has the task %s any more, and its events wait; "
    "if you have deleted it, run `outbox subscriptions remove %s` and cancel what has waited"
)
_ID_IS_TAKEN = (
    "task %s gets no events, because a subscription for all tenants has its name as its id; "
    "rename the task, or add that subscription under another id and remove it"
)
_log = logging.getLogger("outbox.subscriptions")


def subscriptions_of(store: Store, tenant_id: str) -> list[Subscription]:
    """Return the subscriptions that apply to a tenant or, for ALL_TENANTS, the declared and shared ones."""
    own = None if tenant_id == ALL_TENANTS else store.tenant(tenant_id).part(MongoSubscriptions).all()
    of_all = [one.subscription for one in store.part(MongoDeclarations).all().values() if one.state in IN_USE]
    of_all += shared_subscriptions(store).values()
    pauses = [one.scope for one in store.pauses.all() if one.scope.applies_to(tenant_id)] if of_all else []
    of_all = [replace(one, paused=holds(pauses, one.sub_id, one.bot_id)) for one in of_all]
    return of_all if own is None else with_all_tenants(own, of_all)


def remove_declared(store: Store, sub_id: str) -> None:
    """End a declared subscription until a worker starts that declares it. Raises SubscriptionNotFoundError."""
    stored = store.part(MongoDeclarations).all().get(sub_id)
    if stored is None or stored.state not in IN_USE:
        raise SubscriptionNotFoundError(f"no task declares the subscription {sub_id!r}; for another, name its tenant")
    if not store.part(MongoDeclarations).put(replace(stored, state=DeclarationState.REMOVED)):
        raise ContentionError(f"a worker has just changed the subscription {sub_id!r}; try again")


class SubscriptionSync:
    """One process's part. `sync` also finds the `routes` of its subscribed tasks."""

    def __init__(self, store: Store, runtime: Runtime, hand_over: Callable[[Handover], bool] | None = None) -> None:
        """`hand_over` returns whether it has finished. Without it, a version that needs that is left to the workers."""
        self._hand_over = hand_over
        self._store = store
        self._runtime = runtime
        self._is_new = True
        self._has_more_to_do = False
        self._synced_state: object = None
        self._since: dict[str, float] = {}
        self._overlaps: set[tuple[str, str]] = set()
        self.routes: Mapping[str, Route] = {}

    @cached_property
    def _own(self) -> dict[str, Subscription]:
        return declared_by(self._runtime.tasks)

    def sync(self) -> None:
        """Store declarations and routes. Without any subscription, this is one read. May raise TransientError."""
        # After an outage of MongoDB every report is old, so an error starts the count again.
        before, self._since = self._since, {}
        state = self._state() if self.routes else None
        if state is None or state != self._synced_state:
            self._synced_state = None
            self._sync_despite_conflicts(before)
            if not (self._is_new or self._has_more_to_do):
                self._synced_state = state

    def _sync_despite_conflicts(self, before: Mapping[str, float]) -> None:
        """Workers that start together write the same declarations."""
        for _ in range(_MAX_CONFLICTS):
            with suppress(ContentionError):
                return self._sync(before)
        return self._sync(before)

    def _state(self) -> object:
        """Return a value that changes with the live workers and the subscriptions, without reading those."""
        workers = self._store.workers.all(without=CODE_FIELDS)
        live = {worker.worker_id: worker.queues for worker in workers if worker.alive}
        return live, self._store.part(MongoDeclarations).summary(), len(self._runtime.tasks.keys())

    def _sync(self, before: Mapping[str, float]) -> None:
        runtime = self._runtime
        declarations = self._store.part(MongoDeclarations)
        targets = {name for name in declarations.targets() | self._own.keys() if not runtime.bots.get(name)}
        if not targets:
            return
        # A starting worker reports, and then writes. With the reads in this order, its version is not dropped.
        stored = declarations.all()
        deployment = Deployment(self._store, runtime, self._own, stored)
        in_use = [one for one in stored.values() if one.state in IN_USE]
        foreign = {one.subscription.sub_id for one in in_use if deployment.is_foreign(one)}
        self.routes = {name: task.route for name in sorted(targets - foreign) if (task := runtime.tasks.get(name))}
        self._has_more_to_do = False
        # All versions are added before any is dropped, so a type that moves between tasks always matches.
        current = dict(stored)
        for sub_id, own in sorted(self._storable(stored).items()):
            wanted = self._with_own(own, stored.get(sub_id), partial(deployment.catch_up_of, own, in_use))
            wanted = self._with_predecessors(wanted, deployment)
            # Another worker may be about to drop this version. A write makes it read the reports again.
            may_be_dropped = self._is_new and deployment.is_only_worker_with(own.version)
            if may_be_dropped or wanted != stored.get(sub_id):
                current[sub_id] = self._put(wanted)
        self._report_overlaps(current, deployment)
        lasted = partial(self._lasted, before)
        self._advance_predecessors(current, deployment, lasted)
        for old in current.values():
            if old.state in IN_USE:
                wanted = self._without_gone(self._activated(old), deployment, lasted)
                if wanted != old:
                    self._put(wanted)
        self._is_new = False
        declarations.set_routes(self.routes)

    def _lasted(self, before: Mapping[str, float], key: str) -> timedelta:
        """Return for how long every sync has asked about a key. Further syncs follow while any is asked about."""
        now = self._runtime.clock.monotonic()
        self._has_more_to_do = True
        self._since[key] = before.get(key, now)
        return timedelta(seconds=now - self._since[key])

    def _report_overlaps(self, current: Mapping[str, Declaration], deployment: Deployment) -> None:
        for sub_id, own in self._own.items():
            if sub_id not in current or current[sub_id].state not in IN_USE:
                continue
            for former in overlapping(own, deployment, current):
                if (sub_id, former) not in self._overlaps:
                    self._overlaps.add((sub_id, former))
                    detail = f"Task {sub_id} takes events over from {former}, whose workers are still running"
                    self._runtime.checks.report(Check.SUBSCRIBERS_OVERLAP, sub_id, detail)

    def _with_predecessors(self, wanted: Declaration, deployment: Deployment) -> Declaration:
        """Return a declaration with the predecessors of this process's version, if that is the later one."""
        subscription = wanted.subscription
        own = self._own[subscription.sub_id]
        old = deployment.stored.get(own.sub_id)
        is_added = old is None or old.state not in IN_USE or own.match not in old.subscription.matches
        if wanted.state not in IN_USE or not (is_added or (self._is_new and was_succeeded(own, deployment.stored))):
            return wanted
        others = [one for one in subscription.predecessors if one.successor != own.match]
        found = predecessors_of(own, self.routes.get(own.sub_id), deployment)
        return replace(wanted, subscription=replace(subscription, predecessors=(*others, *found)))

    def _advance_predecessors(
        self, current: dict[str, Declaration], deployment: Deployment, lasted: Callable[[str], timedelta]
    ) -> None:
        """Store the next step of each of this process's versions, and put the result in `current`."""
        succession = Succession(deployment, current, self._hand_over or (lambda _: False), lasted)
        for sub_id in sorted(self._own.keys() & current.keys()):
            declaration = current[sub_id]
            subscription = declaration.subscription
            if declaration.state not in IN_USE:
                continue
            predecessors = succession.advanced(self._own[sub_id], subscription.predecessors)
            if predecessors != subscription.predecessors:
                self._has_more_to_do = True
                advanced = replace(subscription, predecessors=predecessors)
                current[sub_id] = self._put(replace(declaration, subscription=advanced))

    def _storable(self, stored: Mapping[str, Declaration]) -> dict[str, Subscription]:
        """Return this process's declarations, except those whose id a shared subscription has."""
        new_ids = self._own.keys() - stored.keys()
        taken = new_ids & shared_subscriptions(self._store).keys() if new_ids else set()
        for sub_id in sorted(taken):
            self._has_more_to_do = True
            if self._runtime.log_throttle.is_time(f"taken {sub_id}", self._runtime.clock.monotonic()):
                _log.error(_ID_IS_TAKEN, sub_id)
        return {sub_id: own for sub_id, own in self._own.items() if sub_id not in taken}

    def _put(self, declaration: Declaration) -> Declaration:
        """Return the declaration as it is stored now. Raises ContentionError if another process has changed it."""
        subscription = declaration.subscription
        routed = replace(subscription, route=self.routes.get(subscription.sub_id, subscription.route))
        if subscription.other_matches:  # A handover compares the new code with versions that are dropped by then.
            with suppress(AccessDeniedError):
                self._store.tenant(DEFAULT_TENANT).part(MongoSubscriptions).remember([subscription])
        if not self._store.part(MongoDeclarations).put(replace(declaration, subscription=routed)):
            raise ContentionError(f"another process has just changed the subscription {subscription.sub_id!r}")
        _log.info("the subscription of task %s for all tenants is %s", subscription.sub_id, declaration.state)
        return replace(declaration, rev=declaration.rev + 1)

    def _with_own(self, own: Subscription, old: Declaration | None, catch_up: Callable[[], CatchUp]) -> Declaration:
        """Return a declaration that has this process's version."""
        if old is not None and old.state is DeclarationState.REMOVED and not self._is_new:
            return old
        if old is None or old.state not in IN_USE:
            new = replace(own, catch_up=catch_up(), created_at=self._store.maintenance.now())
            return Declaration(new, DeclarationState.ACTIVE, rev=old.rev if old else 0, service=self._runtime.service)
        matches = old.subscription.matches
        if own.match not in matches:
            matches = (own.match, *matches)
        service = self._runtime.service if self._is_new else old.service
        return replace(_with_matches(old, matches), is_task_deleted=False, service=service)

    def _activated(self, declaration: Declaration) -> Declaration:
        """Return a declaration that has begun. One that is stored as waiting begins now."""
        if declaration.state is DeclarationState.WAITING:
            begun = replace(declaration.subscription, created_at=self._store.maintenance.now())
            return replace(declaration, subscription=begun, state=DeclarationState.ACTIVE)
        return declaration

    def _without_gone(
        self, old: Declaration, deployment: Deployment, lasted: Callable[[str], timedelta]
    ) -> Declaration:
        """Return a declaration without the versions whose workers have gone."""
        sub_id = old.subscription.sub_id
        if sub_id not in self.routes:
            return self._noting_deletion(old, deployment)
        versions = versions_of(old.subscription)
        own = self._own.get(sub_id)
        for token, match in list(versions.items()):
            if (own and own.version == token) or reporting(deployment.live, token):
                continue
            if deployment.is_of_other_service(token):
                self._has_more_to_do = True
                continue
            if not deployment.is_over(sub_id, token, lasted(token), is_starting=self._is_new):
                continue
            remaining = [other for other in versions.values() if other != match]
            if self._is_done(deployment.handover(sub_id, token, match, remaining)):
                del versions[token]
        return _with_matches(old, list(versions.values()))

    def _noting_deletion(self, old: Declaration, deployment: Deployment) -> Declaration:
        """Hand over the waiting events of a deleted or renamed task, and stop matching what its successors match."""
        subscription = old.subscription
        if old.is_task_deleted or not deployment.has_deleted(old):
            return old
        self._has_more_to_do = True
        kept: list[Match] = []
        for token, match in versions_of(subscription).items():
            handover = deployment.handover(subscription.sub_id, token, match, ())
            if not self._is_done(handover):
                return old
            successors = handover.successors if handover and handover.cancels else ()
            if rest := without(match, successors):
                kept.append(rest)
        if kept:
            _log.warning(_DELETED, subscription.sub_id, subscription.sub_id)
        return replace(_with_matches(old, kept), is_task_deleted=True)

    def _is_done(self, handover: Handover | None) -> bool:
        """Continue a handover, and return whether it has finished."""
        if handover is None:
            return True
        if self._hand_over is None:
            return False
        # A backlog or a paused tenant may still have undrained events from before the successors were stored.
        stored = self._store.part(MongoDeclarations).all()
        for successor in filter(None, (stored.get(one.sub_id) for one in handover.successors)):
            if successor.subscription.catch_up is CatchUp.UNMATCHED:
                self._put(replace(successor, subscription=replace(successor.subscription, catch_up=CatchUp.ALL)))
        return self._hand_over(handover)


def _with_matches(declaration: Declaration, matches: Sequence[Match]) -> Declaration:
    """Return a declaration with these versions. Without any, it has ended."""
    if not matches:
        return replace(declaration, state=DeclarationState.ENDED)
    predecessors = tuple(one for one in declaration.subscription.predecessors if one.successor in matches)
    subscription = replace(
        declaration.subscription, match=matches[0], other_matches=tuple(matches[1:]), predecessors=predecessors
    )
    return replace(declaration, subscription=subscription)
