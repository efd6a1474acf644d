"""Define what a limit allows.

`Limit` is the public class for a limit that several tasks or bots share. `Quota` has the values of any limit, whether
it is shared or belongs to one task or bot. A limit is divided if each tenant or each key has its own limiter.
"""

from __future__ import annotations

import re
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

from outbox_core.common.ids import join_key, require_id, split_key
from outbox_core.common.user_code import require_synchronous
from outbox_core.engine.limits.charges import as_cost, charge_for
from outbox_core.errors import ConfigurationError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.limits.charges import Charges

BURST_S = 0.25
"""The seconds of unused rate that are always saved, so that a worker that wakes late loses no starts."""

SHARED = "#limit:"
"""The prefix of a `Limit`'s key. It lets a `Limit` have the same name as a task."""

LASTING = SHARED + "#finished:"
"""That prefix with `until="finished"`. If `until` is removed, a call's old permit must not keep it from resuming."""

MAX_LIMITS = 5
"""The most limits that one task can have."""

_MAX_CONCURRENCY = 1_000
_MAX_BURST = 1_000_000_000
_RATE = re.compile(r"(\d{1,9}(?:\.\d{1,20})?)(?:/([smh]))?", re.ASCII)
_PERIOD_S = {"s": 1, "m": 60, "h": 3_600}
_RATE_RANGE = (1 / (365 * 86_400), 10_000_000)
_NO_RATE = re.compile(r"0(\.0*)?(/[smh])?")


@dataclass(frozen=True, slots=True)
class Quota:
    """A limit's values, which may all be absent. Raises InvalidInputError if one is invalid."""

    key: str
    """The id of the task or bot that the limit belongs to or, for a `Limit`, SHARED or LASTING and its name."""
    _: KW_ONLY
    rate_limit: str | float | None = field(default=None, compare=False)
    burst: int | None = None
    concurrency: int | None = None
    per_tenant: bool = False
    per_key: bool = False
    rate: float = field(init=False)
    """`rate_limit` in starts per second, or 0 if there is none."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "rate", _parse_rate(self.rate_limit))
        object.__setattr__(self, "rate_limit", _storable(self.rate_limit))
        if self.burst is not None:
            require_between("burst", self.burst, 1, _MAX_BURST)
        if self.concurrency is not None:
            require_between("concurrency", self.concurrency, 1, _MAX_CONCURRENCY)
        for name, value in (("per_tenant", self.per_tenant), ("per_key", self.per_key)):
            if value not in (True, False):
                raise InvalidInputError(f"{name}: {value!r:.80} must be True or False")
        if self.is_lasting and self.rate:
            raise InvalidInputError('rate_limit: a limit with until="finished" cannot have one; use a second Limit')

    @property
    def name(self) -> str:
        """The name by which operators know it."""
        return limit_name(self.key)

    @property
    def is_lasting(self) -> bool:
        """Whether a call counts from its first start until it has finished; see `lasting.py`."""
        return self.key.startswith(LASTING)

    @property
    def is_shared(self) -> bool:
        """Whether it comes from a `Limit`."""
        return self.key.startswith(SHARED)

    @property
    def limits(self) -> bool:
        """Whether it has a rate or a concurrency."""
        return bool(self.concurrency or self.rate)

    @property
    def is_divided(self) -> bool:
        """Whether each tenant or each key has its own limiter."""
        return self.per_tenant or self.per_key

    def limiter_key(self, tenant_id: str, digest: str = "") -> str:
        """Return the key of the limiter of a tenant and a key's digest. With "", it applies to all of them."""
        of_tenant = join_key(tenant_id, self.key) if self.per_tenant and tenant_id else self.key
        return join_key(of_tenant, digest) if self.per_key and digest else of_tenant

    def digest_in(self, charges: Charges) -> str:
        """Return the digest of a call's key under this limit, or "" if it has none."""
        key = charge_for(charges, self.key).key if self.per_key else None
        return key.digest if key else ""

    def changed(self, values: Mapping[str, Any]) -> Quota:
        """Return a copy with other values. Unless they include a burst, a lower rate lowers it in proportion."""
        quota = replace(self, **values)
        if quota.is_lasting and not quota.concurrency:  # One document lists all the calls in progress.
            return replace(quota, concurrency=_MAX_CONCURRENCY)
        if self.burst and "burst" not in values and 0 < quota.rate < self.rate:
            return replace(quota, burst=max(1, round(self.burst * quota.rate / self.rate)))
        return quota

    def text(self) -> str:
        """Describe it for an operator."""
        values = {"concurrency": self.concurrency, "rate_limit": self.rate_limit, "burst": self.rate and self.burst}
        text = " and ".join(f"{name}={value}" for name, value in values.items() if value)
        parts = [name for name, applies in (("tenant", self.per_tenant), ("key", self.per_key)) if applies]
        scope = f"per {' and '.join(parts)}" if parts else "across all tenants"
        scope += " until finished" if self.is_lasting else ""
        return f"{text} {scope}" if text else "unlimited"


class HoldOnly(Quota):
    """A lasting limit as it applies to the calls that have its permits. Only a hold stops them, and they take none."""

    __slots__ = ()

    @property
    def is_lasting(self) -> bool:
        """False, because the calls are counted already."""
        return False

    def changed(self, values: Mapping[str, Any]) -> Quota:  # noqa: ARG002 - as in Quota
        """Ignore an override, which stops no call in progress."""
        return self

    def text(self) -> str:
        """Describe it for an operator."""
        return "whose permit it has"


def limit_name(key: str) -> str:
    """Return the name by which operators know the limit with a `Quota.key`."""
    return key.removeprefix(LASTING).removeprefix(SHARED)


def control_keys(limiter_key: str) -> list[str]:
    """Return the keys whose overrides and holds apply to a limiter, from the whole limit's to its own."""
    parts = split_key(limiter_key)
    of_tenant = limiter_key if parts[0].startswith(SHARED) else join_key(*parts[:2])
    return list(dict.fromkeys((_limit_in(parts), of_tenant, limiter_key)))


def limit_of(limiter_key: str) -> str:
    """Return the `Quota.key` of the limit that a limiter belongs to."""
    return _limit_in(split_key(limiter_key))


def _limit_in(parts: Sequence[str]) -> str:
    for part in parts:
        if part.startswith(SHARED):
            return part
    return parts[-1]


_defined: dict[str, Quota] = {}


@dataclass(frozen=True, slots=True)
class Limit:
    """A rate or concurrency limit that is shared by every task that uses it, across all workers and queues.

    ```python
    crm = Limit("crm", rate_limit="10/m", concurrency=2)

    @durable_task(limit=crm)
    def sync_customer(customer_id):
        return f"Synced {customer_id}"
    ```

    `rate_limit` is written as in Celery, and `burst` calls may start at once after a quiet time. With `per_tenant`,
    each tenant has the whole limit. With `per_key`, each key has; see `using`. With `until="finished"`, a call counts
    toward `concurrency` from its first start until it has finished, also while it is suspended or waits for a retry.
    Raises ConfigurationError if a value is invalid, or this process has another definition of the name.
    """

    name: str
    _: KW_ONLY
    rate_limit: str | float | None = None
    burst: int | None = None
    concurrency: int | None = None
    per_tenant: bool = False
    per_key: bool = False
    until: Literal["finished"] | None = None
    quota: Quota = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        try:
            quota = self._validated()
        except InvalidInputError as error:
            raise ConfigurationError(f"Limit {self.name!r:.80}: {error}") from None
        first = _defined.setdefault(self.name, quota)
        if first != quota:
            raise ConfigurationError(
                f"Limit {self.name!r} is defined twice, as {first.text()} and as {quota.text()}; "
                "define it once, and import it"
            )
        object.__setattr__(self, "quota", quota)

    def using(
        self, *, key: Callable[..., object] | None = None, cost: Callable[..., object] | float | None = None
    ) -> LimitUse:
        """Return this limit with the key and the cost of one task's calls, for that task's option `limit`.

        ```python
        users = Limit("users", concurrency=3, per_key=True)
        tokens = Limit("tokens", rate_limit="90000/m")

        @durable_task(limit=[users.using(key=lambda user, text: user), tokens.using(cost=lambda user, text: len(text))])
        def ask(user, text):
            return f"Asked for {user}"
        ```

        The functions get the call's arguments when it is sent. `key` is required with `per_key`, and returns a string,
        int, UUID, ObjectId or None. `cost` is a number or a function that returns one: how much of the rate a call
        uses, instead of 1. Raises ConfigurationError if they do not suit the limit.
        """
        try:
            return LimitUse(self, key, cost)
        except InvalidInputError as error:
            raise ConfigurationError(f"Limit {self.name!r}: {error}") from None

    def _validated(self) -> Quota:
        if self.until not in (None, "finished"):
            raise InvalidInputError(f'until: {self.until!r:.80} must be "finished" or None')
        quota = Quota(
            (LASTING if self.until else SHARED) + require_id(self.name, "name"),
            rate_limit=self.rate_limit,
            burst=self.burst,
            concurrency=self.concurrency,
            per_tenant=self.per_tenant,
            per_key=self.per_key,
        )
        if self.until and not self.concurrency:
            raise InvalidInputError("until: needs a concurrency, which is how many calls may be in progress")
        if not quota.limits:
            raise InvalidInputError('it needs rate_limit or concurrency, for example rate_limit="10/s"')
        require_rate_for_burst(quota)
        return quota


@dataclass(frozen=True, slots=True)
class LimitUse:
    """A `Limit` with the key and the cost of one task's calls. `Limit.using` returns it."""

    limit: Limit
    key: Callable[..., object] | None = None
    cost: Callable[..., object] | float | None = None

    def __post_init__(self) -> None:
        if self.limit.per_key and self.key is None:
            raise InvalidInputError("it is per_key, so it needs a key function: .using(key=lambda user: user)")
        if self.key is not None and not callable(self.key):
            raise InvalidInputError(f"key: {self.key!r:.80} is not a function; use for example `lambda user: user`")
        if self.key is not None and not self.limit.per_key:
            raise InvalidInputError("key: needs a Limit with per_key=True")
        if self.cost is not None and not self.limit.quota.rate:
            raise InvalidInputError("cost: needs a Limit with a rate_limit, because concurrency ignores costs")
        if self.cost is not None and not callable(self.cost):
            as_cost(self.cost)
        for name, function in (("key", self.key), ("cost", self.cost)):
            if callable(function):
                require_synchronous(function, name, InvalidInputError)

    @property
    def has_charge(self) -> bool:
        """Whether each call needs a key or a cost."""
        return self.key is not None or self.cost is not None

    def is_lacking(self, charges: Charges) -> bool:
        """Return whether a call with these charges lacks the key or the cost that it needs."""
        charge = charge_for(charges, self.limit.quota.key)
        lacks_key = self.key is not None and charge.key is None
        lacks_cost = self.cost is not None and charge.cost is None
        return lacks_key or lacks_cost


def is_limit_name(name: object) -> bool:
    """Return whether this process has defined a `Limit` with a name."""
    return isinstance(name, str) and name in _defined


def require_rate_for_burst(quota: Quota) -> None:
    """Raise InvalidInputError if a burst would have no effect."""
    if quota.burst and not quota.rate:
        raise InvalidInputError("burst: needs a rate_limit")


def capacity_of(rate: float, burst: float | None) -> float:
    """Return how many unused starts a limit can save up, and then allow at once."""
    return max(burst or 1, 1 + rate * BURST_S)


def is_no_rate(value: object) -> bool:
    """Return whether a value is one of Celery's ways to turn a rate limit off."""
    return bool(_NO_RATE.fullmatch(str(value or 0)))


def _storable(rate: object) -> object:
    """Return a rate in a form that MongoDB can store. A Decimal, for example, becomes text."""
    return rate if isinstance(rate, str | int | float | None) else str(rate)


def _parse_rate(value: object) -> float:
    if value is None:
        return 0.0
    found = _RATE.fullmatch(str(value).strip())
    rate = float(found[1]) / _PERIOD_S[found[2] or "s"] if found else 0.0
    if not _RATE_RANGE[0] <= rate <= _RATE_RANGE[1]:
        raise InvalidInputError(
            f'rate_limit: {value!r:.80} is not a rate above 0 and up to 10000000/s; use for example "10/s", "100/m" '
            'or "500/h"'
        )
    return rate


def require_between(name: str, value: object, low: int, high: int) -> None:
    """Raise InvalidInputError unless an option is a whole number in a range."""
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        raise InvalidInputError(f"{name}: {value!r:.80} must be a whole number from {low} to {high}, for example 2")
