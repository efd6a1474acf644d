"""Hold a tenant, a subscription, a bot or a consumer still, until somebody resumes it."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.dispatch import dispatch_slice
from outbox_core.domain.errors import ConsumerNotFoundError, ConsumerRetiredError
from outbox_core.domain.pause import Paused
from outbox_core.pausing.release import free_rules, release_paused
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.domain.dead_letter import OperatorRequest
    from outbox_core.domain.pause import Scope
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store

_log = logging.getLogger("outbox.pause")


def pause_work(store: Store, runtime: Runtime, scope: Scope, said: OperatorRequest) -> bool:
    """Pause it, audited; False where it is paused already (O09).

    Nothing is lost: events are appended and kept, and rows wait in their place. What is in hand ends as it would have:
    a slice or a drain that runs goes on for about a second, a bot to its end. Raises SubscriptionNotFoundError,
    ConsumerNotFoundError, ConsumerRetiredError; TransientError where the store did not answer for GAP_GRACE.
    """
    give_up = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    if scope.kind is Paused.CONSUMER:
        changed = retry_transient(runtime.clock, give_up, lambda: set_consumer_paused(store, scope, said, paused=True))
    else:
        changed = retry_transient(runtime.clock, give_up, lambda: store.pauses.pause(scope, said))
    if changed:
        _log.warning("%s is paused by %s: %s", scope, said.by, said.why)
    return changed


def set_consumer_paused(store: Store, scope: Scope, said: OperatorRequest, *, paused: bool) -> bool:
    """Pause or resume a consumer; raise where there is none, or it is retired."""
    consumers = store.tenant(scope.tenant_id).consumers
    found = consumers.look(scope.name).consumer
    if found is None:
        raise ConsumerNotFoundError(f"tenant {scope.tenant_id} has no consumer {scope.name!r}")
    if found.retired_at is not None:
        raise ConsumerRetiredError(f"consumer {scope.name!r} is retired; register it again to bring it back")
    return scope.name in consumers.set_paused([scope.name], said, paused=paused)


@dataclass(frozen=True, slots=True)
class Resumed:
    """What a resumption came to: whether there was a pause to lift, and how many rows it made due by itself."""

    changed: bool
    rows: int = 0


def resume_work(
    store: Store, runtime: Runtime, scope: Scope, said: OperatorRequest, *, tell: Callable[[int], object] | None = None
) -> Resumed:
    """Lift a pause, audited, and let the rows that waited for it go on in their old order (O09).

    `tell` is called with how many rows go on so far. Whoever dies on the way, and a drain or a slice that had read the
    rule as paused, leave rows to a sweep. A repeat finds nothing to lift. Raises as `pause_work`.
    """
    patience = runtime.limits.gap_grace
    give_up = runtime.clock.monotonic() + patience.total_seconds()
    if scope.kind is Paused.CONSUMER:
        changed = retry_transient(runtime.clock, give_up, lambda: set_consumer_paused(store, scope, said, paused=False))
        if changed:
            runtime.hints.wake(scope.tenant_id)
    else:
        changed = retry_transient(runtime.clock, give_up, lambda: store.pauses.resume(scope, said))
    if not changed:
        return Resumed(changed=False)
    _log.warning("%s is resumed by %s: %s", scope, said.by, said.why)
    match scope.kind:
        case Paused.TENANT:
            # Whoever died before this has left it to the ticks.
            runtime.hints.turn(scope.tenant_id)
            dispatch_slice(store.tenant(scope.tenant_id), runtime)
        case Paused.SUBSCRIPTION:
            own = [(scope.tenant_id, scope.name)]
            return Resumed(changed=True, rows=release_paused(store, runtime, own, patience=patience, tell=tell).rows)
        case Paused.BOT:
            rules = free_rules(store, runtime, [scope], patience=patience)
            return Resumed(changed=True, rows=release_paused(store, runtime, rules, patience=patience, tell=tell).rows)
        case Paused.CONSUMER:
            pass
    return Resumed(changed=True)
