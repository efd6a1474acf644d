"""The methods of `Outbox` with which operators read, change and hold limits."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.limits import Duration, as_duration
from outbox_core.engine.limits.controls import OVERRIDABLE
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.errors import InvalidInputError, LimitNotFoundError
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.common.ids import Id
    from outbox_core.operations.limits.changing import LimitChanges
    from outbox_core.operations.limits.reading import LimitStatus

NO_VALUE = "none"
"""In a command or a form, this removes the rate or the concurrency of a limit."""


class LimitMethods(Wiring):
    """`name` is that of a `Limit`, or of a task or bot. If a Limit has a task's name, `task:NAME` selects the task's.

    The name of a task with several limits selects its own `rate_limit` and `concurrency`, and is refused if it has
    none. An unknown name raises LimitNotFoundError.

    `tenant` selects one tenant of a limit that is per tenant, and `key` one key of a limit that is per key. The key ""
    is that of the calls whose key is None. `key_digest` selects a key whose text is not known.

    Workers apply a change within two seconds. It is audited with `by` and `why`.
    """

    def limits(
        self, tenant: Id | None = None, *, key: Id | None = None, key_digest: str | None = None
    ) -> Sequence[LimitStatus]:
        """Return each limit, with its use and its waiting calls."""
        from outbox_core.operations.limits.describing import describe_all
        from outbox_core.operations.limits.targets import Part

        return describe_all(self.store, self.runtime, Part.given(tenant, key, key_digest))

    def limit(
        self,
        name: str,
        tenant: Id | None = None,
        *,
        key: Id | None = None,
        key_digest: str | None = None,
        after: str = "",
    ) -> LimitStatus:
        """Return one limit. `after` is an earlier result's `next_after`, and selects the next page of overrides."""
        from outbox_core.operations.limits.describing import describe_one
        from outbox_core.operations.limits.targets import Part

        return describe_one(self.store, self.runtime, name, Part.given(tenant, key, key_digest), after)

    def set_limit(
        self,
        name: str,
        tenant: Id | None = None,
        *,
        key: Id | None = None,
        key_digest: str | None = None,
        by: str,
        why: str,
        **values: object,
    ) -> bool:
        """Override `rate_limit`, `burst` or `concurrency` until `reset_limit`. None removes one.

        Returns False if the override had these values already, and the code's have not changed since.
        """
        if not values or values.keys() - set(OVERRIDABLE):
            raise InvalidInputError(f"give one or more of {', '.join(OVERRIDABLE)}")
        return self._limit_changes(tenant, key, key_digest, by, why).override(name, values)

    def hold_limit(
        self,
        name: str,
        duration: Duration,
        tenant: Id | None = None,
        *,
        key: Id | None = None,
        key_digest: str | None = None,
        by: str,
        why: str,
    ) -> None:
        """Let nothing start under a limit for this long. This replaces an operator's earlier hold."""
        length = as_duration(duration, "duration")
        if length <= timedelta(0):
            raise InvalidInputError("duration: must be above 0; to end a hold, release the limit")
        self._limit_changes(tenant, key, key_digest, by, why).hold(name, length)

    def release_limit(
        self,
        name: str,
        tenant: Id | None = None,
        *,
        key: Id | None = None,
        key_digest: str | None = None,
        by: str,
        why: str,
    ) -> bool:
        """End the holds of operators and tasks. Without a tenant or key, end those of all. False if there was none."""
        return self._limit_changes(tenant, key, key_digest, by, why).release(name)

    def reset_limit(
        self,
        name: str,
        tenant: Id | None = None,
        *,
        key: Id | None = None,
        key_digest: str | None = None,
        by: str,
        why: str,
    ) -> bool:
        """Release a limit, forgive its debts, and remove its override. Its tenants and keys keep their own overrides.

        Returns False if nothing changed.
        """
        return self._limit_changes(tenant, key, key_digest, by, why).reset(name)

    def _limit_changes(self, tenant: Id | None, key: object, key_digest: object, by: str, why: str) -> LimitChanges:
        from outbox_core.operations.limits.changing import LimitChanges
        from outbox_core.operations.limits.targets import Part

        request = operator_request(by, why, self.runtime.entropy.token())
        return LimitChanges(self.store, self.runtime, Part.given(tenant, key, key_digest), request)


def release_and_describe(
    outbox: LimitMethods, name: str, part: Mapping[str, Any], *, by: str, why: str
) -> tuple[bool, LimitStatus]:
    """Release a limit, or the tenant and key in `part`. Return whether it was held, and its status afterwards."""
    before = outbox.limit(name, **part)
    changed = outbox.release_limit(name, **part, by=by, why=why)
    try:
        after = outbox.limit(name, **part)
    except LimitNotFoundError:  # Only its hold has named a limit that the code no longer has.
        after = replace(before, setting=replace(before.setting, held_until=None, held_by="", next_start_at=None))
    return changed, after


def parse_values(given: Mapping[str, str | None]) -> dict[str, object]:
    """Convert the texts of a command or a form for `set_limit`, without the empty ones."""
    values: dict[str, object] = {}
    for name, text in given.items():
        if not text:
            continue
        if text.lower() == NO_VALUE:
            values[name] = None
        else:
            is_count = name != "rate_limit" and text.isascii() and text.isdigit()
            values[name] = int(text[:20]) if is_count else text
    return values


def longer_hold(outbox: Wiring, name: str, part: Mapping[str, Any], duration: Duration) -> str:
    """Describe the hold of a limit, or of the tenant and key in `part`, that a new one might shorten, or return ""."""
    from outbox_core.operations.explain.history import moment
    from outbox_core.operations.limits.describing import current_controls
    from outbox_core.operations.limits.reading import KnownLimits
    from outbox_core.operations.limits.targets import Part

    given = Part.given(part.get("tenant"), part.get("key"), part.get("key_digest"))
    key = KnownLimits(outbox.store, outbox.runtime).find(name, given).limiter_key
    now = outbox.store.maintenance.now()
    hold = current_controls(outbox.store, [key], now).holds.get(key)
    if hold is None or hold.until - now <= as_duration(duration, "duration"):
        return ""
    return f"it is already held until {moment(hold.until)}, by {hold.by}"
