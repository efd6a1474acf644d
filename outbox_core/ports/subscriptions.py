"""The subscriptions of one tenant."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from outbox_core.domain.pause import Scope
    from outbox_core.domain.sequence import Horizon
    from outbox_core.domain.subscription import Subscription


class Subscriptions(Protocol):
    """Every call may raise TransientError. Reads return majority-committed data."""

    def add(self, subscription: Subscription) -> bool:
        """Store a subscription durably on a majority. Return False, changing nothing, if its id exists.

        It starts paused if its id or bot has an active pause.
        """
        ...

    def enabled(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        """Return all enabled subscriptions, never from a cache.

        Undecodable ones are omitted, so they match nothing, and their errors are passed to `unreadable`.
        """
        ...

    def all(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        """Return all decodable subscriptions in id order, passing decoding errors to `unreadable`."""
        ...

    def get(self, sub_ids: Iterable[str]) -> Mapping[str, Subscription | str]:
        """Return subscriptions by id. Missing ones are omitted; undecodable ones map to their error."""
        ...

    def update(self, sub_id: str, change: Callable[[Subscription], Subscription]) -> Subscription:
        """Atomically store the EDITABLE fields of `change(current)` and return the result. `change` may run twice.

        The pauses of a new bot replace those of the old one. Raises SubscriptionNotFoundError, or InvalidInputError
        if the stored subscription cannot be decoded.
        """
        ...

    def set_enabled(self, sub_id: str, *, enabled: bool, horizon: Horizon | None = None) -> bool:
        """Enable (with a new horizon) or disable a subscription. Return whether it changed.

        An already enabled subscription keeps its horizon. Raises SubscriptionNotFoundError.
        """
        ...

    def remember(self, rules: Sequence[Subscription]) -> str:
        """Store a snapshot of these subscriptions for the life of the journal, and return the set's name.

        Names are deterministic, and "" is the empty set. Repeating a set in the same process costs nothing. Pass the
        subscriptions as read, each with its `version`.
        """
        ...

    def remembered(self, name: str) -> Sequence[Subscription] | None:
        """Return a stored subscription set in id order, or None if it is missing."""
        ...

    def versions(self, sub_id: str) -> Sequence[Subscription]:
        """Return all stored versions of a subscription, omitting undecodable ones."""
        ...

    def pauses(self) -> frozenset[Scope]:
        """Return the active pauses of this tenant, its subscriptions and its bots, and of bots for all tenants.

        Needed for effects whose subscription was removed. An existing subscription has its own `paused` flag.
        """
        ...

    def remove(self, sub_id: str) -> bool:
        """Delete a subscription and return whether it existed."""
        ...
