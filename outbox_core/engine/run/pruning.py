"""Prune every tenant in turn, in bounded batches, until nothing old remains.

A pass runs in one process at a time. After each SLICE_TIME it is queued again, so that other ticks are not held
up. If the worker stops, the next tick starts again.
"""

from __future__ import annotations

import logging
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.errors import OutboxError, TransientError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.runtime import EngineRuntime

MAX_QUEUED = 1_000
_PAGE = 100
_MAX_FAILURES = 3
"""A pass stops after transient errors for this many consecutive tenants."""

_log = logging.getLogger("outbox.lifecycle")


class Pass(NamedTuple):
    """Progress in pruning `what`: the tenants `queued` for a batch, and the last one listed, or None after the end."""

    what: str
    after: str | None = ""
    queued: Sequence[str] = ()


def prune_tenants(
    runtime: EngineRuntime, start: Pass, tenants: Callable[[str, int], Sequence[str]], prune: Callable[[str], bool]
) -> None:
    """Call `prune` for each tenant, round robin, until it returns False. Raises TransientError during an outage."""
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    after = start.after
    queued = deque(start.queued)
    failures = 0
    listed = False
    while queued or after is not None:
        if after is not None and (not queued or (not listed and len(queued) + _PAGE <= MAX_QUEUED)):
            page = tenants(after, _PAGE)
            listed = True
            queued.extend(page)
            after = page[-1] if page else None
            continue
        tenant_id = queued.popleft()
        try:
            queued.extend([tenant_id] if prune(tenant_id) else [])
            failures = 0
        except TransientError as error:
            _log.warning("tenant %s could not be pruned: %s", tenant_id, error)
            failures += 1
            if failures >= _MAX_FAILURES:
                raise
        except OutboxError:
            # One tenant's corrupt data must not block the others.
            _log.exception("tenant %s cannot be pruned", tenant_id)
        if runtime.stopping() or (not failures and runtime.clock.monotonic() >= deadline):
            if runtime.hints.prune_more(Pass(start.what, after, list(queued))) or runtime.stopping():
                return
            listed = False
