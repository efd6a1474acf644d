"""Override, hold, release and reset a limit, or one of its tenants or keys.

A change is audited and written in one transaction. Limiters and lines are written afterwards, because a transaction
must not lock them. If the process is killed in between, the same command completes the change.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.limits import duration_text
from outbox_core.engine.limits.controls import Hold, Override
from outbox_core.engine.limits.quotas import require_rate_for_burst
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import InvalidInputError
from outbox_core.events.transaction import retry_transaction
from outbox_core.operations.limits.describing import current_controls, debt_of, plain_key
from outbox_core.operations.limits.reading import MAX_HELD, KnownLimits
from outbox_core.operations.limits.store.changes import MongoLimitAdmin

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.store.store import Store
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.operations.limits.targets import Part, Target
    from outbox_core.subscriptions.runtime import Runtime

    Operated = tuple[Override | None, Hold | None]

PAGE = 500
"""The most limiters that one write releases or forgives."""


class LimitChanges:
    """One request of an operator, for a part of the limit that each method names."""

    def __init__(self, store: Store, runtime: Runtime, part: Part, request: OperatorRequest) -> None:
        self._store = store
        self._runtime = runtime
        self._part = part
        self._request = request
        self._known = KnownLimits(store, runtime)

    def override(self, name: str, values: Mapping[str, object]) -> bool:
        """Implement `Outbox.set_limit`."""
        target = self._known.find(name, self._part)
        quota, part = target
        request = self._request
        now = self._store.maintenance.now()
        controls = current_controls(self._store, [target.limiter_key], now)
        wanted = controls.applied(quota, part.tenant_id, part.digest).changed(values)
        if values.get("burst"):
            require_rate_for_burst(wanted)
        if quota.is_lasting and not values.get("concurrency", wanted.concurrency):
            raise InvalidInputError('concurrency: a limit with until="finished" needs one; give a number')

        def change(override: Override | None, hold: Hold | None) -> Operated:
            merged = {**(override.values if override else {}), **{name: getattr(wanted, name) for name in values}}
            replaced = {**(override.replaced if override else {}), **{name: getattr(quota, name) for name in values}}
            if override and merged == override.values and replaced == override.replaced:
                return override, hold
            return Override(merged, request.by, request.why, now, replaced), hold

        named = target._replace(part=part._replace(key=plain_key(self._store, self._known, target)))
        is_changed = self._operate(named, "set", change, to=wanted.text())
        self._wake(target)
        return is_changed

    def hold(self, name: str, length: timedelta) -> None:
        """Implement `Outbox.hold_limit`."""
        target = self._known.find(name, self._part)
        now = self._store.maintenance.now()
        if not current_controls(self._store, [target.limiter_key], now).restricts(target.quota):
            raise InvalidInputError(f"{target.quota.name} has no limit to hold; use `outbox tasks pause`")
        hold = Hold(now + length, f"{self._request.by}: {self._request.why}")

        def change(override: Override | None, _hold: Hold | None) -> Operated:
            return override, hold

        self._operate(target, "held", change, duration=duration_text(length))
        self._wake(target)  # The hold may replace a longer one.

    def release(self, name: str) -> bool:
        """Implement `Outbox.release_limit`."""
        return self._restore(self._known.find(name, self._part), reset=False)

    def reset(self, name: str) -> bool:
        """Implement `Outbox.reset_limit`."""
        return self._restore(self._known.find_to_reset(name, self._part), reset=True)

    def _restore(self, target: Target, *, reset: bool) -> bool:
        key = target.limiter_key
        now = self._store.maintenance.now()
        controls = current_controls(self._store, [key], now)
        held = [key] if key in controls.holds else []
        held += self._known.held_below(target, now, MAX_HELD)
        has_debt = reset and any(self._indebted(target, now))
        is_changed = bool(held) or has_debt or (reset and key in controls.overrides)

        def change(override: Override | None, _hold: Hold | None) -> Operated:
            return None if reset else override, None

        if is_changed:
            forgiven = {"debt": "forgiven"} if has_debt else {}
            self._operate(target, "reset" if reset else "released", change, holds=str(len(held)), **forgiven)
            self._release(target, held, now)
        if has_debt:
            for keys in self._indebted(target, now):
                self._store.part(MongoLimitAdmin).forgive(keys)
        self._wake(target)
        return is_changed

    def _release(self, target: Target, held: Sequence[str], now: datetime) -> None:
        """End these holds, and then those that were too many to list."""
        for start in range(0, len(held), PAGE):
            self._store.limiters.release(held[start : start + PAGE])
        has_more = bool(held) and not target.part.digest
        while has_more and (page := self._store.part(MongoLimitAdmin).held_below(target.limiter_key, now, PAGE)):
            self._store.limiters.release(page)
            has_more = len(page) == PAGE

    def _indebted(self, target: Target, now: datetime) -> Iterator[list[str]]:
        """Yield pages of the target's limiters whose debts have not been paid since they were stored."""
        store = self._store.part(MongoLimitAdmin)
        after = ""
        while keys := store.indebted(target.limiter_key, after, PAGE):
            if unpaid := [key for key, limiter in store.limiters(keys, now).items() if debt_of(limiter)]:
                yield unpaid
            after = keys[-1]

    def _wake(self, target: Target) -> None:
        """Make the target's parked calls due. Workers notice a change of a whole limit in their polls."""
        if not target.is_whole:
            self._store.lines.wake([target.limiter_key])

    def _operate(
        self, target: Target, action: str, change: Callable[[Override | None, Hold | None], Operated], **detail: str
    ) -> bool:
        """Write and audit a change in one transaction. A limit across tenants is audited under the default tenant."""
        limiters = self._store.limiters
        part = target.part
        owner = self._store.tenant(part.tenant_id or DEFAULT_TENANT)
        if part.digest:
            detail["key_digest"] = part.digest

        def attempt(opened: OutboxTransaction) -> bool:
            old = limiters.operated(target.limiter_key, opened.transaction)
            new = change(*old)
            if new == old and action == "set":
                return False
            limiters.operate(target.limiter_key, *new, opened.transaction, part.key)
            owner.part(MongoAuditLog).note(
                f"limit:{action}", target.quota.name, self._request, opened.transaction, **detail
            )
            return True

        return retry_transaction(owner, self._runtime, attempt)
