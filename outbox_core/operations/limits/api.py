"""The methods of `Outbox` with which operators read, change and hold limits."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.admin.operator_request import operator_request
from outbox_core.common.ids import Id, as_id, require_id
from outbox_core.common.limits import Duration, as_duration, duration_text
from outbox_core.engine.limits.controls import OVERRIDABLE, Hold, Override
from outbox_core.engine.limits.quotas import require_rate_for_burst
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.errors import InvalidInputError, LimitNotFoundError
from outbox_core.events.transaction import retry_transaction
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.admin.operator_request import OperatorRequest
    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.operations.limits.reading import KnownLimits, LimitStatus

    Operated = tuple[Override | None, Hold | None]

NO_VALUE = "none"
"""In a command or a form, this removes the rate or the concurrency of a limit."""


class LimitMethods(Wiring):
    """`name` is that of a `Limit`, or of a task or bot. If a Limit has a task's name, `task:NAME` selects the task's.

    `tenant` selects one tenant of a limit that is per tenant. Workers apply a change within two seconds. It is audited
    with `by` and `why`. An unknown name raises LimitNotFoundError.
    """

    def limits(self, tenant: Id | None = None) -> Sequence[LimitStatus]:
        """Return each limit, with its use and its waiting calls."""
        known = self._known_limits()
        tenant_id = _tenant_id(tenant)
        return known.describe(known.all(tenant_id), tenant_id)

    def limit(self, name: str, tenant: Id | None = None) -> LimitStatus:
        """Return one limit."""
        known = self._known_limits()
        tenant_id = _tenant_id(tenant)
        return known.describe([known.find(name, tenant_id)], tenant_id)[0]

    def set_limit(self, name: str, tenant: Id | None = None, *, by: str, why: str, **values: object) -> bool:
        """Override `rate_limit`, `burst` or `concurrency` until `reset_limit`. None removes one.

        Returns False if the override had these values already, and the code's have not changed since.
        """
        if not values or values.keys() - set(OVERRIDABLE):
            raise InvalidInputError(f"give one or more of {', '.join(OVERRIDABLE)}")
        request = operator_request(by, why, self.runtime.entropy.token())
        tenant_id = _tenant_id(tenant)
        known = self._known_limits()
        quota = known.find(name, tenant_id)
        wanted = known.controls.applied(quota, tenant_id).changed(values)
        if values.get("burst"):
            require_rate_for_burst(wanted)
        now = self.store.maintenance.now()

        def change(override: Override | None, hold: Hold | None) -> Operated:
            merged = {**(override.values if override else {}), **{name: getattr(wanted, name) for name in values}}
            replaced = {**(override.replaced if override else {}), **{name: getattr(quota, name) for name in values}}
            if override and merged == override.values and replaced == override.replaced:
                return override, hold
            return Override(merged, request.by, request.why, now, replaced), hold

        return self._operate(quota, tenant_id, "set", request, change, to=wanted.text())

    def hold_limit(self, name: str, duration: Duration, tenant: Id | None = None, *, by: str, why: str) -> None:
        """Let nothing start under a limit for this long. This replaces an operator's earlier hold."""
        length = as_duration(duration, "duration")
        if length <= timedelta(0):
            raise InvalidInputError("duration: must be above 0; to end a hold, release the limit")
        request = operator_request(by, why, self.runtime.entropy.token())
        tenant_id = _tenant_id(tenant)
        known = self._known_limits()
        quota = known.find(name, tenant_id)
        if not known.controls.restricts(quota):
            raise InvalidInputError(f"{quota.name} has no limit to hold; use `outbox tasks pause`")
        hold = Hold(self.store.maintenance.now() + length, f"{request.by}: {request.why}")

        def change(override: Override | None, _hold: Hold | None) -> Operated:
            return override, hold

        self._operate(quota, tenant_id, "held", request, change, duration=duration_text(length))

    def release_limit(self, name: str, tenant: Id | None = None, *, by: str, why: str) -> bool:
        """End the holds of operators and tasks. Without `tenant`, end those of all. False if there was none."""
        return self._restore(name, tenant, operator_request(by, why, self.runtime.entropy.token()), reset=False)

    def reset_limit(self, name: str, tenant: Id | None = None, *, by: str, why: str) -> bool:
        """Release a limit, and remove its override. Tenants keep their own overrides. False if nothing changed."""
        return self._restore(name, tenant, operator_request(by, why, self.runtime.entropy.token()), reset=True)

    def _known_limits(self) -> KnownLimits:
        from outbox_core.operations.limits.reading import KnownLimits

        return KnownLimits(self.store, self.runtime)

    def _restore(self, name: str, tenant: Id | None, request: OperatorRequest, *, reset: bool) -> bool:
        """Holds end after the audit, because a transaction must not lock the limiters. A repeated call ends them."""
        from outbox_core.operations.limits.reading import tenants_of

        tenant_id = _tenant_id(tenant)
        known = self._known_limits()
        quota = (known.unused_override(name, tenant_id) if reset else None) or known.find(name, tenant_id)
        holds = known.controls.holds
        tenant_ids = [tenant_id] if tenant_id else ["", *tenants_of(quota, holds)]
        held = [key for key in map(quota.limiter_key, tenant_ids) if key in holds]
        if not (held or (reset and quota.limiter_key(tenant_id) in known.controls.overrides)):
            return False

        def change(override: Override | None, _hold: Hold | None) -> Operated:
            return None if reset else override, None

        self._operate(quota, tenant_id, "reset" if reset else "released", request, change, holds=str(len(held)))
        self.store.limiters.release(held)
        return True

    def _operate(
        self,
        quota: Quota,
        tenant_id: str,
        action: str,
        request: OperatorRequest,
        change: Callable[[Override | None, Hold | None], Operated],
        **detail: str,
    ) -> bool:
        """Write and audit a change in one transaction. A limit across tenants is audited under the default tenant."""
        limiters = self.store.limiters
        owner = self.store.tenant(tenant_id or DEFAULT_TENANT)
        key = quota.limiter_key(tenant_id)

        def attempt(opened: OutboxTransaction) -> bool:
            old = limiters.operated(key, opened.transaction)
            new = change(*old)
            if new == old and action == "set":
                return False
            limiters.operate(key, *new, opened.transaction)
            owner.audit.note(f"limit:{action}", quota.name, request, opened.transaction, **detail)
            return True

        return retry_transaction(owner, self.runtime, attempt)


def release_and_describe(
    outbox: LimitMethods, name: str, tenant: Id | None, *, by: str, why: str
) -> tuple[bool, LimitStatus]:
    """Release a limit. Return whether it was held, and its status afterwards."""
    before = outbox.limit(name, tenant)
    changed = outbox.release_limit(name, tenant, by=by, why=why)
    try:
        after = outbox.limit(name, tenant)
    except LimitNotFoundError:  # A webhook's endpoint is listed only while it is held.
        after = replace(before, setting=replace(before.setting, held_until=None, held_by=""))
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


def _tenant_id(tenant: Id | None) -> str:
    return "" if tenant is None else require_id(as_id(tenant), "tenant")
