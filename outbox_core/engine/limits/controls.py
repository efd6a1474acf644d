"""Model the controls: the holds on limits, and the overrides with which operators change a limit's values.

A hold stops all starts under a limit until a given time. Each worker has a copy of the controls of whole limits,
which its polls refresh. Those of one tenant or key are read with its limiter, so their number does not matter.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.engine.limits.quotas import control_keys
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.server_clock import CLOCK_TOLERANCE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.engine.limits.quotas import Quota

OVERRIDABLE = ("rate_limit", "burst", "concurrency")

_NOTICE = timedelta(seconds=2)
"""Workers look at a limit again this long before it opens, which leaves time for a poll and for setting a timer."""

_LONGEST_WAIT = timedelta(seconds=30)
"""The longest time for which a worker trusts a noted wait. It does not learn when another worker refunds rate."""

_UNKNOWN_WAIT = timedelta(seconds=15)
"""How often a worker claims some calls of a task that it lacks, to log them and to end those that have expired."""

UNCERTAIN_WAIT_S = 4.0
"""The longest wait that is noted if it can end early, as when a run reports its cost or an operator ends a hold."""


class Hold(NamedTuple):
    """A stop of all starts under a limit before `until`. `by` names the task, or the operator and the reason."""

    until: datetime = EPOCH
    by: str = ""


@dataclass(frozen=True, slots=True)
class Override:
    """An operator's change to the values of a limit."""

    values: Mapping[str, Any]
    """The values that replace those in the code, by names from OVERRIDABLE. None removes that part of the limit."""
    by: str
    why: str
    at: datetime
    replaced: Mapping[str, Any] = field(default_factory=dict)
    """What the code had for each value when it was overridden. It is empty if that was not stored."""


@dataclass(frozen=True, slots=True)
class Controls:
    """The overrides and holds, by the keys of their limiters. Any change gives another `version`."""

    overrides: Mapping[str, Override] = field(default_factory=dict)
    holds: Mapping[str, Hold] = field(default_factory=dict)
    version: int = field(default=0, compare=False)

    def applied(self, quota: Quota, tenant_id: str = "", digest: str = "") -> Quota:
        """Return the limit that is in force. The override of a tenant or key wins over the whole limit's."""
        if not self.overrides:
            return quota
        for key in control_keys(quota.limiter_key(tenant_id, digest)):
            if override := self.overrides.get(key):
                quota = quota.changed(override.values)
        return quota

    def hold(self, quota: Quota, tenant_id: str = "", digest: str = "") -> Hold:
        """Return the longest of the holds of the whole limit and of this tenant or key. It may have ended."""
        if not self.holds:
            return _NO_HOLD
        return max(self.holds.get(key, _NO_HOLD) for key in control_keys(quota.limiter_key(tenant_id, digest)))

    def restricts(self, quota: Quota) -> bool:
        """Return whether calls need permits. An operator can limit a task that has no limit in its code."""
        return quota.limits or quota.key in self.holds or self.applied(quota).limits


_NO_HOLD = Hold()


class KnownControls:
    """A process's copy of the controls, and its record of the limiters and stored queues that must wait."""

    def __init__(self) -> None:
        self.stored = Controls()
        self.newest_versions: Mapping[tuple[str, str], int] = {}
        """By queue and task, the highest version that a live worker had at the last poll."""
        self._read_at = EPOCH
        self._waits: dict[str, datetime] = {}
        self._unknown: dict[str, datetime] = {}
        self._filling: dict[str, dict[str, datetime]] = {}

    @property
    def is_read(self) -> bool:
        """Whether `update` has been called."""
        return self._read_at > EPOCH

    def update(self, stored: Controls, now: datetime) -> bool:
        """Replace the copy of the controls. Returns whether an override has changed, or a hold was shortened."""
        before = self.stored
        self.stored = stored
        if now < self._read_at - CLOCK_TOLERANCE:  # The server's clock has gone back, so the noted times are too late.
            self._waits = {}
            self._unknown = {}
            self._filling = {}
        self._read_at = now
        holds = ((hold, stored.holds.get(key, _NO_HOLD)) for key, hold in before.holds.items())
        is_released = any(old.until > max(new.until, now + _NOTICE) for old, new in holds)
        is_changed = stored is not before and stored.overrides != before.overrides
        if is_changed:
            self._waits = {}
        return is_released or is_changed

    def note_wait(self, key: str, now: datetime, wait_s: float) -> None:
        """Note that a whole limit's rate allows no start for `wait_s`. A short wait only clears the earlier note."""
        wait = timedelta(seconds=wait_s)
        if wait > _NOTICE:
            self._waits[key] = now + min(wait, _LONGEST_WAIT)
        else:
            self._waits.pop(key, None)

    def note_unknown(self, queue: str, now: datetime) -> None:
        """Note that this process has no code for the effects of a stored queue."""
        self._unknown[queue] = now + _UNKNOWN_WAIT

    def is_unknown(self, queue: str) -> bool:
        """Return whether this process has recently found that it has no code for a stored queue's effects."""
        return self._unknown.get(queue, EPOCH) > self._read_at

    def note_filling(self, queue: str, tenant_id: str, now: datetime, wait_s: float) -> None:
        """Note how long a tenant's batch waits for more calls."""
        filling = self._filling.setdefault(queue, {})
        filling[tenant_id] = now + min(timedelta(seconds=wait_s), _LONGEST_WAIT)
        if not wait_s:
            filling.pop(tenant_id, None)

    def note_new_calls(self, queue: str = "", tenant_id: str = "") -> None:
        """Forget the wait of a tenant's batch, which new calls may have filled. Without arguments, forget all."""
        if tenant_id:
            self._filling.get(queue, {}).pop(tenant_id, None)
        else:
            self._filling = {}

    def is_filling(self, queue: str, tenant_id: str) -> bool:
        """Return whether a tenant's batch is waiting for more calls, and is not about to start."""
        return self._filling.get(queue, {}).get(tenant_id, EPOCH) > self._read_at + _NOTICE

    def filling_tenants(self, queue: str) -> list[str]:
        """Return the tenants for which `is_filling` is true."""
        return [tenant_id for tenant_id in list(self._filling.get(queue, ())) if self.is_filling(queue, tenant_id)]

    def is_held(self, quota: Quota) -> bool:
        """Return whether a hold keeps the whole limit closed for a while after the copy was read."""
        return self.stored.hold(quota).until > self._read_at + _NOTICE

    def is_closed(self, quota: Quota) -> bool:
        """Return whether a hold or the rate keeps the whole limit closed for a while after the copy was read."""
        return self.is_held(quota) or self._waits.get(quota.key, EPOCH) > self._read_at + _NOTICE
