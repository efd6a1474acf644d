"""The reads and writes that only the operators of limits need. Claims use the stores in `engine/limits/`."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.limits.controls import Override
    from outbox_core.engine.limits.limiters import Limiter, QueueUse


class SampledCall(NamedTuple):
    """A call that is running, or is due and waits."""

    tenant_id: str
    charges: Charges
    is_running: bool


class CallSample(NamedTuple):
    """Some of the calls of stored queues. If it `is_complete`, it has all that are running or due."""

    calls: Sequence[SampledCall]
    is_complete: bool


class LimitAdmin(Protocol):
    """Its methods may raise TransientError.

    The limiters below a limiter are those of a whole limit's tenants and keys, or those of one tenant's keys. Reads of
    their overrides and holds leave out what `LimiterStore.controls` still returns.
    """

    def controlled(self, now: datetime) -> Sequence[str]:
        """Return a limiter of each limit that has an override or a hold for some tenant or key."""

    def overrides_below(self, key: str, after: str, limit: int) -> Mapping[str, Override | None]:
        """Return a page of the overrides below a limiter, in the order of their keys. A damaged one is None."""

    def held_below(self, key: str, now: datetime, limit: int) -> Sequence[str]:
        """Return the held limiters below a limiter. One appears twice if both a task and an operator hold it."""

    def indebted(self, key: str, after: str, limit: int) -> Sequence[str]:
        """Return a page of the limiters that have stored a debt, among a limiter and those below it, in order."""

    def forgive(self, keys: Collection[str]) -> None:
        """Remove what these limiters owe beyond their bursts, and wake their lines."""

    def limiters(self, keys: Collection[str], now: datetime) -> Mapping[str, Limiter]:
        """Return these limiters. One that is not stored is empty."""

    def with_permits(self, key: str, limit: int) -> Sequence[str]:
        """Return up to `limit` of the limiters below a limiter that list any permit."""

    def in_progress(self, keys: Collection[str], now: datetime) -> Counter[str]:
        """Count the permits of these limiters that have not ended."""

    def key_texts(self, keys: Collection[str]) -> Mapping[str, str]:
        """Return the plain keys that are stored with the overrides of these limiters."""

    def starts(self, keys: Collection[str], since: datetime) -> Mapping[str, int]:
        """Return the starts of these limiters from `since`, which is the beginning of the previous minute."""

    def starts_below(self, key: str, since: datetime, limit: int) -> Sequence[int]:
        """Return the starts from `since` of up to `limit` limiters below a limiter."""

    def queues(self) -> Sequence[str]:
        """Return the named stored queues that have pending or running calls."""

    def sample(self, queues: Collection[str], tenant_id: str, now: datetime) -> CallSample:
        """Read a bounded number of the calls of these stored queues, of one tenant or, for "", of all."""

    def use(self, queue: str, tenant_id: str, limit_key: str, now: datetime, limit: int) -> QueueUse:
        """Count up to `limit` calls of a stored queue with this tenant and this entry in LIMIT_KEYS. "" matches all."""

    def charges(self, queues: Collection[str], tenant_id: str, limit_key: str) -> Charges:
        """Return the charges of one pending or running call that `use` selects, or () if there is none."""
