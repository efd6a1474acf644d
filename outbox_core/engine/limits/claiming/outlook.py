"""Compute when a stored queue is worth another claim, from what one claim has read."""

from __future__ import annotations

import math
from dataclasses import replace
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.limits.claiming.parking import LONG_WAIT_S
from outbox_core.engine.limits.claiming.rules import ClaimScope
from outbox_core.engine.limits.controls import UNCERTAIN_WAIT_S
from outbox_core.engine.limits.lines import ANY_TENANT
from outbox_core.engine.limits.quotas import BURST_S
from outbox_core.engine.model.stored_queues import StoredQueue

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.choice import Candidate
    from outbox_core.engine.limits.claiming.reading import Reading
    from outbox_core.engine.limits.turns import QueueLimit
    from outbox_core.engine.runtime import EngineRuntime

_KEY_GAP_S = BURST_S / 2
"""The least wait for a key. Many keys open one after another, and their limiters save the rate that is used late."""


class Wait(NamedTuple):
    """The time after which a claim for a tenant in a stored queue may succeed."""

    queue: str
    tenant_id: str
    seconds: float
    is_reserved: bool = False
    """Whether no other queue may use that start."""
    may_be_earlier: bool = True
    """Whether it may end before the wait that an earlier claim has computed."""


def note_waits(runtime: EngineRuntime, reading: Reading) -> None:
    """Note the long waits of whole limits and of tenants' batches, so that polls lead to no claims meanwhile."""
    rules = reading.rules
    for limit in reading.limits.values():
        now = limit.limiter.now
        if not limit.quota.is_divided:
            wait_s = replace(limit.limiter, ahead=()).rate_wait_s if limit.wait_s else 0.0
            is_certain = rules.is_plain and not limit.limiter.debt
            runtime.controls.note_wait(limit.key, now, wait_s if is_certain else min(wait_s, UNCERTAIN_WAIT_S))
        elif rules.flow.batch and limit.limiter.wait_s > LONG_WAIT_S:
            wait_s = min(limit.limiter.wait_s, UNCERTAIN_WAIT_S)
            runtime.controls.note_filling(rules.queue, limit.tenant_id, now, wait_s)


def waits_of(
    reading: Reading,
    tenant_ids: Sequence[str],
    staying: Sequence[Candidate],
    wake_times: Sequence[datetime],
    filling_s: Mapping[str, float],
) -> list[Wait]:
    """Return each tenant's wait for its common limiters or else for its first call, and the wait for the first line."""
    rules = reading.rules
    queue = rules.planned_queue
    is_for_all = rules.scope is ClaimScope.ALL_TENANTS
    lines_s = _shortest((wake_at - reading.now).total_seconds() for wake_at in wake_times)
    waits = []
    if lines_s and not is_for_all:
        waits.append(Wait(str(StoredQueue.parse(rules.queue).parked), ANY_TENANT, lines_s))
    for tenant_id in tenant_ids:
        common = (_wait_for(limit, filling_s) for limit in reading.common_to(tenant_id))
        common_s, is_reserved = max(common, key=itemgetter(0), default=(0.0, False))
        own = [call for call in staying if is_for_all or call.tenant_id == tenant_id]
        calls_s = _shortest([*(call.wait_s for call in own), lines_s if is_for_all else 0.0])
        if common_s:
            waits.append(Wait(queue, tenant_id, common_s, is_reserved, not rules.is_plain))
        elif calls_s:
            waits.append(Wait(queue, tenant_id, calls_s))
    return waits


def _wait_for(limit: QueueLimit, filling_s: Mapping[str, float]) -> tuple[float, bool]:
    """Return the seconds until a limiter or a filling batch needs another claim, and whether that start is reserved."""
    if limit.key in filling_s and not limit.was_asked:
        return min(limit.wait_s or math.inf, filling_s[limit.key]), True
    return limit.wait_s, limit.is_reserved


def _shortest(seconds: Iterable[float]) -> float:
    """Return the shortest of the waits for keys, or 0 if there is none."""
    return min((max(one, _KEY_GAP_S) for one in seconds if one > 0), default=0.0)
