"""Keep the stored subscriptions in step with the code of their tasks.

During a deployment, workers have different versions of a task's `on`. A starting worker stores its version, unless a
newer one has replaced it and a live worker has that. Otherwise the stored version is replaced, or ends, once no live
worker has had it for GONE_AFTER. Only workers that have the task decide that, so their absence changes nothing.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.effects.pauses import holds
from outbox_core.effects.workers import CODE_FIELDS, GONE_AFTER
from outbox_core.errors import ContentionError, SubscriptionNotFoundError
from outbox_core.events.store import Declaration, DeclarationState
from outbox_core.events.subscriptions import with_declared

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.effects.workers import Worker
    from outbox_core.events.subscriptions import Route, Subscription
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store
    from outbox_core.tasks.registry import Tasks

IN_USE = (DeclarationState.WAITING, DeclarationState.ACTIVE)

_MAX_FORMER = 20
_log = logging.getLogger("outbox.subscriptions")


def declared_by(tasks: Tasks) -> dict[str, Subscription]:
    """Return the subscriptions that this process's tasks declare, by id."""
    handlers = filter(None, map(tasks.get, tasks.keys()))
    return {one.declared.sub_id: one.declared for one in handlers if one.declared}


def earlier_workers(workers: Sequence[Worker]) -> list[Worker]:
    """Return the live workers of releases that would drain past a declared subscription, and drop its launches."""
    return [worker for worker in workers if worker.alive and worker.declared is None]


def subscriptions_of(store: Store, tenant_id: str) -> list[Subscription]:
    """Return the subscriptions that apply to a tenant or, for ALL_TENANTS, all declared ones."""
    own = None if tenant_id == ALL_TENANTS else store.tenant(tenant_id).subscriptions.all()
    declared = [one.subscription for one in store.declarations.all().values() if one.state in IN_USE]
    pauses = [one.scope for one in store.pauses.all() if one.scope.applies_to(tenant_id)] if declared else []
    declared = [replace(one, paused=holds(pauses, one.sub_id, one.bot_id)) for one in declared]
    return declared if own is None else with_declared(own, declared)


def remove_declared(store: Store, sub_id: str) -> None:
    """End a declared subscription until a worker starts that declares it. Raises SubscriptionNotFoundError."""
    stored = store.declarations.all().get(sub_id)
    if stored is None or stored.state not in IN_USE:
        raise SubscriptionNotFoundError(f"no task declares the subscription {sub_id!r}; for another, name its tenant")
    if not store.declarations.put(replace(stored, state=DeclarationState.REMOVED)):
        raise ContentionError(f"a worker has just changed the subscription {sub_id!r}; try again")


class SubscriptionSync:
    """One process's part. `sync` also finds the `routes` of its subscribed tasks, and the `earlier` workers."""

    def __init__(self, store: Store, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime
        self._is_new = True
        self._synced_state: object = None
        self._unreported_since: dict[str, float] = {}
        self.routes: Mapping[str, Route] = {}
        self.earlier: Sequence[Worker] = ()

    @cached_property
    def _own(self) -> dict[str, Subscription]:
        return declared_by(self._runtime.tasks)

    def sync(self) -> None:
        """Store declarations and routes. Without any subscription, this is one read. May raise TransientError."""
        # After an outage of MongoDB every report is old, so an error starts the count again.
        before, self._unreported_since = self._unreported_since, {}
        state = self._state() if self.routes else None
        if state is None or state != self._synced_state:
            self._synced_state = None
            self._sync(before)
            if not (self._is_new or self._unreported_since or self.earlier):
                self._synced_state = state

    def _state(self) -> object:
        """Return a value that changes with the live workers and the subscriptions, without reading those."""
        live = {worker.worker_id for worker in self._store.workers.all(without=CODE_FIELDS) if worker.alive}
        return live, self._store.declarations.summary(), len(self._runtime.tasks.keys())

    def _sync(self, before: Mapping[str, float]) -> None:
        runtime = self._runtime
        declarations = self._store.declarations
        targets = {name for name in declarations.targets() | self._own.keys() if not runtime.bots.get(name)}
        if not targets:
            return
        workers = [worker for worker in self._store.workers.all() if worker.alive]
        self.earlier = earlier_workers(workers)
        self.routes = {name: task.route for name in sorted(targets) if (task := runtime.tasks.get(name))}
        reported = {token for worker in workers for token in worker.declared or ()}
        stored = declarations.all()
        now = runtime.clock.monotonic()
        unreported = {_token(one.subscription) for one in stored.values() if one.state in IN_USE} - reported
        self._unreported_since = {token: before.get(token, now) for token in unreported}
        written = [self._update(sub_id, stored.get(sub_id)) for sub_id in sorted(stored.keys() | self._own.keys())]
        self._is_new &= not all(written)
        declarations.set_routes(self.routes)

    def _update(self, sub_id: str, old: Declaration | None) -> bool:
        """Returns False if another process has changed the declaration meanwhile."""
        new = self._wanted(self._own.get(sub_id), old)
        if new is None:
            return True
        if new.state in IN_USE and self.earlier:
            self._warn(new)
        elif new.state is DeclarationState.WAITING:
            begun = replace(new.subscription, created_at=self._store.maintenance.now())
            new = replace(new, subscription=begun, state=DeclarationState.ACTIVE)
        if new == old:
            return True
        routed = replace(new.subscription, route=self.routes.get(sub_id, new.subscription.route))
        is_written = self._store.declarations.put(replace(new, subscription=routed))
        if is_written:
            _log.info("the subscription of task %s for all tenants is %s", sub_id, new.state)
        return is_written

    def _wanted(self, own: Subscription | None, old: Declaration | None) -> Declaration | None:
        if old is None:
            return Declaration(own, DeclarationState.WAITING) if own else None
        if old.state not in IN_USE:
            returns = self._is_new or old.state is DeclarationState.ENDED
            return Declaration(own, DeclarationState.WAITING, rev=old.rev) if own and returns else old
        token = _token(old.subscription)
        since = self._unreported_since.get(token)
        is_gone = since is not None and self._runtime.clock.monotonic() - since >= GONE_AFTER.total_seconds()
        if own is None:
            ends = is_gone and old.subscription.sub_id in self.routes
            return replace(old, state=DeclarationState.ENDED) if ends else old
        is_former = own.version in old.former
        replaces = is_gone or (self._is_new and (not is_former or since is not None))
        if own.version == token or not replaces:
            return old
        # The version that a former one replaces may belong to a deployment whose workers have not started yet.
        former = [one for one in old.former if one != own.version] if is_former else [*old.former, token]
        return replace(
            old, subscription=replace(old.subscription, match=own.match), former=tuple(former[-_MAX_FORMER:])
        )

    def _warn(self, declaration: Declaration) -> None:
        text = f"task {declaration.subscription.sub_id}: {hindrance(declaration, self.earlier)}"
        if self._runtime.log_throttle.is_time(text, self._runtime.clock.monotonic()):
            _log.warning("%s", text)


def hindrance(declaration: Declaration, earlier: Sequence[Worker]) -> str:
    """Say what workers of an earlier release mean for a declaration."""
    effect = "is not active" if declaration.state is DeclarationState.WAITING else "misses events"
    names = ", ".join(worker.name for worker in earlier)
    return f"its subscription {effect} while workers of 0.3.0 or earlier are live ({names:.200})"


def _token(stored: Subscription) -> str:
    """Return the version that the subscription has in a task's code, which workers report."""
    return replace(stored, created_at=None, enabled=True).version
