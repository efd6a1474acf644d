"""Validate the flow control options of tasks and bots, and convert them to stored fields.

These options decide where and when work runs: its queue, priority, limit, batch and ordering key.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import as_id, fitting_id, join_key
from outbox_core.common.limits import as_duration
from outbox_core.common.user_code import require_synchronous
from outbox_core.engine.limits.charges import charge_fields
from outbox_core.engine.limits.quotas import MAX_LIMITS, Limit, LimitUse, Quota, require_between
from outbox_core.engine.model.batches import Batch
from outbox_core.engine.model.stored_queues import StoredQueue, is_queue_name
from outbox_core.errors import ConfigurationError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.common.limits import Limits
    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.limits.lasting import LastingPermit


LAUNCH_KEYS = "#launch|"
"""The prefix of the ordering keys of launches that call a task."""

MAX_PRIORITY = 255
BULK_UNDO_RANK = MAX_PRIORITY + 1
"""The rank of the work that undoes tasks which were stopped in bulk. It runs after work of every priority."""

BACKFILL_RANK = 1_000
"""The rank of a backfill's work and of the calls of `outbox tasks again`. They run after work of every priority."""

BACKFILL_POSITIONS = 2**62
"""The offset of the positions of work with BACKFILL_RANK, so that other effects get an ordering key first."""

_MAX_ATTEMPTS = 1_000
_MAX_DOUBLINGS = 64
_MAX_KEY_CHARS = 200
_MAX_OWN_BACKOFF = timedelta(days=1)
_BATCH_HAS_NO_ORDER = "ordering_key: the calls of a batch run together, so they cannot be ordered"


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """How often and when a failed effect is tried again. A field that is None uses the settings."""

    max_attempts: int | None = None
    backoff: timedelta | tuple[timedelta, ...] | None = None
    """Either a first delay, which then doubles, or one delay for each retry."""

    @classmethod
    def parse(cls, max_attempts: int | None, backoff: object) -> RetryPolicy:
        """Validate the options of `@bot`. Raises InvalidInputError."""
        if max_attempts is not None:
            require_between("max_attempts", max_attempts, 1, _MAX_ATTEMPTS)
        if isinstance(backoff, list | tuple) and backoff:
            delays = tuple(as_duration(delay, "backoff") for delay in backoff)
            return cls(max_attempts=max_attempts or len(delays) + 1, backoff=delays)
        return cls(max_attempts=max_attempts, backoff=None if backoff is None else as_duration(backoff, "backoff"))

    def attempts(self, limits: Limits) -> int:
        """Return how many attempts an effect has."""
        return self.max_attempts or limits.max_effect_attempts

    def exhausted(self, used: int, limits: Limits) -> bool:
        """Return whether a claimed effect has used all its attempts, and so must not run.

        A `max_attempts` of 1 counts as 2 here, because the first worker may have crashed before it started the effect.
        """
        return used >= (max(2, self.max_attempts) if self.max_attempts else limits.max_effect_attempts)

    def delay(self, earlier_failures: int, limits: Limits) -> timedelta:
        """Return the delay after a failed attempt, before jitter."""
        if isinstance(self.backoff, tuple):
            return self.backoff[min(earlier_failures, len(self.backoff) - 1)]
        first = limits.backoff_base if self.backoff is None else self.backoff
        cap = limits.backoff_cap if self.backoff is None else max(first, _MAX_OWN_BACKOFF)
        doublings = min(earlier_failures, _MAX_DOUBLINGS)
        delay_s = first.total_seconds() * 2**doublings
        return timedelta(seconds=min(delay_s, cap.total_seconds()))


@dataclass(frozen=True, slots=True)
class OrderingKey:
    """A key whose effects run one at a time within a tenant, in the order of their positions."""

    name: str
    blocks: bool = True
    """Whether an effect that has failed for good keeps the key, so that the later ones continue to wait."""

    def fields(self, position: int, rank: int = 0) -> dict[str, Any]:
        """Return the stored fields of an effect that starts to wait for the key."""
        if rank == BACKFILL_RANK:
            position += BACKFILL_POSITIONS
        return {"ordering_key": self.name, "position": position, "dead_blocks": self.blocks, "key_changed": True}


@dataclass(frozen=True, slots=True)
class Placement:
    """Where an effect waits: its stored queue, its priority and its position in an ordering key."""

    queue: str = ""
    """The stored queue, or "" for the default queue of any service."""

    rank: int = 0
    """The stored form of its priority."""

    key: OrderingKey | None = None
    position: int = 0
    """Its order among the effects of its key."""

    charges: Charges = ()
    """The keys and costs under its limits, if it is given new ones."""

    def fields(self) -> dict[str, Any]:
        """Return the stored fields."""
        key_fields = self.key.fields(self.position, self.rank) if self.key else {}
        return {"queue": self.queue or None, "rank": self.rank, **key_fields, **charge_fields(self.charges)}


@dataclass(frozen=True, slots=True, kw_only=True)
class Flow:
    """The flow control options of a task or bot, which docs/how-to/flow-control.md describes.

    Raises InvalidInputError if one is invalid.
    """

    queue: str = ""
    priority: int = 0
    concurrency: int | None = None
    rate_limit: str | float | None = None
    per_tenant: bool = False
    ordering_key: Callable[..., object] | None = None
    on_dead_letter: str = "block"
    limit: Limit | LimitUse | Sequence[Limit | LimitUse] | None = None
    batch: Batch | None = None
    uses: tuple[LimitUse, ...] = field(init=False, repr=False, compare=False)
    """The members of `limit`."""
    lasting: Quota | None = field(init=False, repr=False, compare=False)
    """The one of them with `until="finished"`."""

    def __post_init__(self) -> None:
        own = Quota("", rate_limit=self.rate_limit, concurrency=self.concurrency, per_tenant=self.per_tenant)
        object.__setattr__(self, "uses", _parse_uses(self.limit))
        if len(self.uses) + own.limits > MAX_LIMITS:
            raise InvalidInputError(f"limit: a task can have at most {MAX_LIMITS} limits, including its own")
        if self.uses and self.per_tenant and not own.limits:
            raise InvalidInputError("per_tenant: does not apply to limit; pass it to the Limit")
        if not isinstance(self.batch, Batch | None):
            raise InvalidInputError(f'batch: {self.batch!r:.80} is not a Batch, such as Batch(size=500, wait="2s")')
        if self.batch and any(use.limit.per_key for use in self.uses):
            raise InvalidInputError("limit: the calls of a batch run together, so their limits cannot be per_key")
        lasting = [use.limit.quota for use in self.uses if use.limit.until]
        if len(lasting) > (0 if self.batch else 1):
            raise InvalidInputError('limit: a task can have one limit with until="finished", and a batch task none')
        object.__setattr__(self, "lasting", lasting[0] if lasting else None)
        if self.batch and self.ordering_key is not None:
            raise InvalidInputError(_BATCH_HAS_NO_ORDER)
        if not is_queue_name(self.queue):
            raise InvalidInputError(f'queue: {self.queue!r:.80} is not a queue name; use for example "reports"')
        require_between("priority", self.priority, -MAX_PRIORITY, MAX_PRIORITY)
        if self.per_tenant and not own.limits:
            raise InvalidInputError("per_tenant: must be used with concurrency or rate_limit")
        if self.on_dead_letter not in ("block", "continue"):
            raise InvalidInputError(f'on_dead_letter: {self.on_dead_letter!r:.80} must be "block" or "continue"')
        if (function := self.ordering_key) is not None:
            _require_function(function)

    @property
    def limited(self) -> bool:
        """Whether the code sets a concurrency or a rate, so that each start needs a permit from the limiter."""
        return bool(self.concurrency or self.rate_limit or self.uses)

    @property
    def has_charges(self) -> bool:
        """Whether each call needs a key or a cost."""
        return any(use.has_charge for use in self.uses)

    def lacks_lasting_permit(self, tenant_id: str, charges: Charges, permit: LastingPermit | None) -> bool:
        """Return whether a call with these charges needs a lasting permit, and `permit` is not that."""
        quota = self.lasting
        if quota is None:
            return False
        return permit is None or permit.limiter != quota.limiter_key(tenant_id, quota.digest_in(charges))

    def lacks_charges(self, charges: Charges) -> bool:
        """Return whether a call with these charges lacks a key or a cost that it needs."""
        return any(use.is_lacking(charges) for use in self.uses)

    def quotas(self, bot_id: str) -> tuple[Quota, ...]:
        """Return the limits that the code gives to a bot or task. Without any, return one that limits nothing."""
        own = _own_quota(bot_id, rate_limit=self.rate_limit, concurrency=self.concurrency, per_tenant=self.per_tenant)
        shared = tuple(use.limit.quota for use in self.uses)
        return (own, *shared) if own.limits or not shared else shared

    def quota_named(self, bot_id: str, limit: object, label: str) -> Quota:
        """Return the one of `quotas` that `limit` is or names. Raises ConfigurationError, which begins with `label`."""
        limit = limit.limit if isinstance(limit, LimitUse) else limit
        for quota in self.quotas(bot_id):
            if limit.quota.key == quota.key if isinstance(limit, Limit) else limit == quota.name:
                return quota
        name = limit.name if isinstance(limit, Limit) else limit
        raise ConfigurationError(f"{label} does not have the limit {name!r:.80}; it has {self._limit_names(bot_id)}")

    def quota_to_hold(self, bot_id: str, limit: object, label: str) -> Quota:
        """Like `quota_named`, but `limit` may be None if there is only one."""
        if limit is not None:
            return self.quota_named(bot_id, limit, label)
        first, *others = self.quotas(bot_id)
        if others:
            names = self._limit_names(bot_id)
            raise ConfigurationError(f"{label} has several limits, so hold_limit needs limit=; it has {names}")
        return first

    def _limit_names(self, bot_id: str) -> str:
        return ", ".join(repr(quota.name) for quota in self.quotas(bot_id) if quota.limits) or "none"

    def stored_queue(self, queue: str, bot_id: str) -> str:
        """Return the stored queue for an application's `queue`. A task or bot with a limit or batch has its own."""
        return self.separate_queue(queue, bot_id) if self.limited or self.batch else queue

    def separate_queue(self, queue: str, bot_id: str) -> str:
        """Return the stored queue in which new calls wait for permits."""
        is_keyed = self.has_charges or len(self.quotas(bot_id)) > 1
        return str(replace(StoredQueue.parse(queue), is_entry=bool(self.lasting), is_keyed=is_keyed, key=bot_id))

    def key(self, scope: str, value: object) -> OrderingKey | None:
        """Return the ordering key for an application's value, or None if that is None or "".

        Raises InvalidInputError if the value cannot be an id, or if the task has a batch.
        """
        text = as_id(value)
        if not isinstance(text, str | None):
            raise InvalidInputError(f"an ordering key must be a string, int, UUID or ObjectId, not {value!r:.80}")
        if not text:
            return None
        if self.batch:
            raise InvalidInputError(_BATCH_HAS_NO_ORDER)
        storable = text if len(text) <= _MAX_KEY_CHARS and text.isprintable() else fitting_id(text)
        return OrderingKey(join_key(scope, storable), self.on_dead_letter == "block")


_own_quota = lru_cache(maxsize=10_000)(Quota)


def _parse_uses(option: object) -> tuple[LimitUse, ...]:
    """Convert the option `limit`, which is one limit or a list of them."""
    if option is None:
        return ()
    uses: dict[str, LimitUse] = {}
    for member in option if isinstance(option, list | tuple) else [option]:
        use = _parse_use(member)
        if use.limit.name in uses:
            raise InvalidInputError(f"limit: {use.limit.name!r} is given twice; a task can use each Limit once")
        uses[use.limit.name] = use
    return tuple(uses.values())


def _parse_use(member: object) -> LimitUse:
    if isinstance(member, LimitUse):
        return member
    if not isinstance(member, Limit):
        raise InvalidInputError(f'limit: {member!r:.80} is not a Limit, such as Limit("api", rate_limit="5/s")')
    try:
        return LimitUse(member)
    except InvalidInputError as error:
        raise InvalidInputError(f"limit: {member.name!r}: {error}") from None


def _require_function(value: object) -> None:
    if not callable(value):
        raise InvalidInputError(
            f"ordering_key: {value!r:.80} is not a function; use for example `lambda order_id: order_id`, "
            "which takes the same arguments as a task, or else the event"
        )
    require_synchronous(value, "ordering_key", InvalidInputError)


NO_FLOW = Flow()
DEFAULT_RETRIES = RetryPolicy()
