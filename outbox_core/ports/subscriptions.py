"""The rules of one tenant."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from outbox_core.domain.pause import Scope
    from outbox_core.domain.sequence import Horizon
    from outbox_core.domain.subscription import Subscription


class Subscriptions(Protocol):
    """Every call may raise TransientError; reads are of what a majority holds."""

    def add(self, subscription: Subscription) -> bool:
        """Store a rule, durably on a majority; say whether it is new. One with the same id is left as it is.

        Where a pause of its id or its bot stands, it is paused from the start.
        """
        ...

    def enabled(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        """Return every enabled rule, never from a cache.

        A stored rule that does not decode raises nothing: it is left out, so it matches nothing, and its error is told
        to `unreadable`.
        """
        ...

    def all(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        """Return every rule that decodes, in the order of ids; the error of one that does not is told as above."""
        ...

    def get(self, sub_ids: Iterable[str]) -> Mapping[str, Subscription | str]:
        """Return these rules by id; one that does not exist is missing, one that does not decode is its error."""
        ...

    def update(self, sub_id: str, change: Callable[[Subscription], Subscription]) -> Subscription:
        """Atomically store the EDITABLE fields of `change(current)` and return the result. `change` may run twice.

        The pauses of a new bot replace those of the old one. Raises SubscriptionNotFoundError, or InvalidInputError
        if the stored subscription cannot be decoded.
        """
        ...

    def set_enabled(self, sub_id: str, *, enabled: bool, horizon: Horizon | None = None) -> bool:
        """Enable (with a new horizon) or disable; say whether that changed anything.

        Raises SubscriptionNotFoundError. Enabling an enabled rule leaves its horizon.
        """
        ...

    def remember(self, rules: Sequence[Subscription]) -> str:
        """Keep these rules as they are, readable for as long as the journal is; return the name of their set.

        Every set has one name, the empty one has "". What was kept before costs nothing again in the same process. The
        rules are as they were read: each has its `version`.
        """
        ...

    def remembered(self, name: str) -> Sequence[Subscription] | None:
        """Return the rules of a set as they were when it was kept, in the order of ids; None where it is not there."""
        ...

    def versions(self, sub_id: str) -> Sequence[Subscription]:
        """Return every version of a rule that was kept, each as it was; one that does not decode is left out."""
        ...

    def pauses(self) -> frozenset[Scope]:
        """Return the pauses that stand of the tenant's subscriptions and bots, those of bots for all tenants too.

        A rule says itself whether it is paused; this is for rows whose rule is gone.
        """
        ...

    def remove(self, sub_id: str) -> bool:
        """Delete a rule; say whether it existed."""
        ...
