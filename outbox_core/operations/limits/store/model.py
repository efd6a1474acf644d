"""The reads and writes that only the operators of limits need. Claims use the stores in `engine/limits/`."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.limits.charges import Charges


class SampledCall(NamedTuple):
    """A call that is running, or is due and waits."""

    tenant_id: str
    charges: Charges
    is_running: bool


class CallSample(NamedTuple):
    """Some of the calls of stored queues. If it `is_complete`, it has all that are running or due."""

    calls: Sequence[SampledCall]
    is_complete: bool
