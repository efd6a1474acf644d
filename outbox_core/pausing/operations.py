"""Record and lift pauses of tenants, subscriptions, bots and consumers."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.domain.errors import ConsumerNotFoundError, ConsumerRetiredError
from outbox_core.domain.pause import Paused
from outbox_core.hinting import hint_queue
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
    """Pause a scope and write an audit record. Return False if it is already paused (O09).

    Events are still appended and effects keep their order. A running slice or drain continues for about a second, and a
    running bot finishes. Raises SubscriptionNotFoundError, ConsumerNotFoundError, ConsumerRetiredError, or
    TransientError if the store is unavailable for GAP_GRACE.
    """
    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    if scope.kind is Paused.CONSUMER:
        changed = retry_transient(runtime.clock, deadline, lambda: set_consumer_paused(store, scope, said, paused=True))
    else:
        changed = retry_transient(runtime.clock, deadline, lambda: store.pauses.pause(scope, said))
    if changed:
        _log.warning("%s is paused by %s: %s", scope, said.by, said.why)
    return changed


def set_consumer_paused(store: Store, scope: Scope, said: OperatorRequest, *, paused: bool) -> bool:
    """Pause or resume a consumer. Raises ConsumerNotFoundError or ConsumerRetiredError."""
    consumers = store.tenant(scope.tenant_id).consumers
    found = consumers.look(scope.name).consumer
    if found is None:
        raise ConsumerNotFoundError(f"tenant {scope.tenant_id} has no consumer {scope.name!r}")
    if found.retired_at is not None:
        raise ConsumerRetiredError(f"consumer {scope.name!r} is retired; register it again to bring it back")
    return scope.name in consumers.set_paused([scope.name], said, paused=paused)


@dataclass(frozen=True, slots=True)
class Resumed:
    """Whether a pause was lifted, and how many effects this call made due."""

    changed: bool
    rows: int = 0


def resume_work(
    store: Store, runtime: Runtime, scope: Scope, said: OperatorRequest, *, tell: Callable[[int], object] | None = None
) -> Resumed:
    """Lift a pause, write an audit record, and resume the paused effects in their original order (O09).

    `tell` receives the count resumed so far. A sweep resumes effects left behind by a crash, or by a drain or slice
    that still saw the pause. Idempotent. Raises the same errors as `pause_work`.
    """
    timeout = runtime.limits.gap_grace
    deadline = runtime.clock.monotonic() + timeout.total_seconds()
    if scope.kind is Paused.CONSUMER:
        changed = retry_transient(
            runtime.clock, deadline, lambda: set_consumer_paused(store, scope, said, paused=False)
        )
        if changed:
            runtime.hints.wake(scope.tenant_id)
    else:
        changed = retry_transient(runtime.clock, deadline, lambda: store.pauses.resume(scope, said))
    if not changed:
        return Resumed(changed=False)
    _log.warning("%s is resumed by %s: %s", scope, said.by, said.why)
    match scope.kind:
        case Paused.TENANT:
            # If the process dies before this, a worker's next poll finds the work.
            runtime.hints.turn(scope.tenant_id)
            hint_queue(runtime, scope.tenant_id)
        case Paused.SUBSCRIPTION:
            subscription = [(scope.tenant_id, scope.name)]
            return Resumed(
                changed=True, rows=release_paused(store, runtime, subscription, patience=timeout, tell=tell).rows
            )
        case Paused.BOT:
            subscriptions = free_rules(store, runtime, [scope], patience=timeout)
            return Resumed(
                changed=True, rows=release_paused(store, runtime, subscriptions, patience=timeout, tell=tell).rows
            )
        case Paused.CONSUMER:
            pass
    return Resumed(changed=True)
