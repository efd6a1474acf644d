"""Change a subscription in place, keeping its queued effects."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.application.add_subscription import require_storable
from outbox_core.application.release_paused import release_paused
from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.subscription import EDITABLE, Match

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.domain.subscription import Subscription
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store


def update_subscription(
    store: Store,
    runtime: Runtime,
    tenant: str,
    sub_id: str,
    changes: Mapping[str, Any],
    check: Callable[[Subscription], None],
) -> Subscription:
    """Replace the named fields and match terms, and return the subscription. `check` may refuse the result.

    Raises SubscriptionNotFoundError or InvalidInputError, with nothing written.
    """
    valid = [*(name for name in EDITABLE if name != "match"), *Match.__slots__]
    if unknown := changes.keys() - valid:
        raise InvalidInputError(f"cannot update {min(unknown)!r}; valid fields: {', '.join(valid)}")
    terms = {name: value for name, value in changes.items() if name in Match.__slots__}
    fields = {name: value for name, value in changes.items() if name not in terms}

    def change(current: Subscription) -> Subscription:
        updated = replace(current, match=replace(current.match, **terms), **fields)
        require_storable(updated)
        check(updated)
        return updated

    rule = store.tenant(tenant).subscriptions.update(sub_id, change)
    if "bot_id" in changes:
        # Effects may have been waiting for the old bot's pause. After a crash here, the repair tick resumes them.
        release_paused(store, runtime, [(tenant, sub_id)])
    return rule
