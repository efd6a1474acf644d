"""Decide whether a claimed call is paused, revoked or expired."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, cast

from outbox_core.engine.keys.unique import expiry
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.pauses.scopes import PauseKind, holds

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.engine.model.effect import Effect, StoredCall
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.runtime import EngineTask


def is_paused(effect: Effect, handler: EngineTask | None, pauses: frozenset[Scope]) -> bool:
    """Return whether a pause applies to a call. The handler supplies the full names of its task and its queue."""
    selecting = [scope for scope in pauses if scope.kind in {PauseKind.PATTERN, PauseKind.QUEUE}]
    if selecting:
        name, queue = handler.name_and_queue(effect.queue) if handler else (effect.name, effect.queue.name)
        if any(scope.holds_task(name, queue) for scope in selecting):
            return True
    origin = effect.call and effect.call.origin
    return holds(pauses, origin.sub_id if origin and not origin.shared else "", effect.name)


def drop_reason(effect: Effect, now: datetime) -> DropReason | None:
    """Return why a call must not run (it is revoked or expired), or None. Its arguments are not decoded."""
    call = cast("StoredCall", effect.call)
    if call.revoked:
        return DropReason.REVOKED
    try:
        expires = expiry(effect.created_at, read_message(call.message).get("expires"))
        expired = has_expired(call, expires, now)
    except (TypeError, ValueError, OverflowError):
        return None
    return DropReason.EXPIRED if expired else None


def has_expired(call: StoredCall, expires: datetime | None, now: datetime) -> bool:
    """Return whether a call is too late to start. A call with stored steps has started, and so never expires."""
    return expires is not None and expires <= now and not (call.workflow and call.workflow.steps)


def is_stored_call_expired(effect: StoredEffect, now: datetime) -> bool:
    """Return whether a stored effect has expired, like `has_expired`. It may be damaged, or not be a task's call."""
    if effect.created_at is None or effect.steps:
        return False
    with suppress(TypeError, ValueError, OverflowError):
        expires = expiry(effect.created_at, read_message(effect.message).get("expires"))
        return expires is not None and expires <= now
    return False
