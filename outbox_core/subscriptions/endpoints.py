"""The holds of endpoints, the URLs to which webhooks are delivered."""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING

from outbox_core.engine.limits.quotas import Quota
from outbox_core.engine.limits.store.holds import hold_for
from outbox_core.engine.model.stored_queues import ENDPOINT
from outbox_core.errors import DefinitiveError, RetryLater, TransientError
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta

    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.subscriptions import Subscription

_DIGEST_CHARS = 16


class EndpointGoneError(DefinitiveError):
    """An endpoint has answered 410, and wants no more deliveries."""

    def __init__(self, message: str, origin: str = "its endpoint") -> None:
        super().__init__(message)
        self.origin = origin
        """The URL's scheme, host and port. Its path may contain a secret."""


class NotSent(RetryLater):
    """A delivery waits without having made a request."""


class PausedMeanwhile(NotSent):
    """A delivery's subscription was paused after the delivery was claimed, for example by another one's 410."""


def endpoint_key(url: object) -> str:
    """Return the name of an endpoint, which does not reveal its URL."""
    return ENDPOINT + sha256(str(url).encode()).hexdigest()[:_DIGEST_CHARS]


class EndpointHolds:
    """The holds of endpoints. They apply to all workers and tenants, like those of a limit."""

    def __init__(self, store: Callable[[], Tenant], subscription: Subscription) -> None:
        self._store = store
        self._subscription = subscription

    def require_open(self, url: str) -> None:
        """Raise NotSent if the subscription is paused or the endpoint is held.

        A worker's copy of the pauses and holds may be seconds old, so this reads them.
        """
        try:
            pauses, remaining = self._store().part(MongoSubscriptions).pauses_and_hold(endpoint_key(url))
        except TransientError as error:
            raise NotSent(1, f"the endpoint's hold cannot be read: {error}") from error
        if self._subscription.is_held_by(pauses):
            raise PausedMeanwhile(1, "its subscription is paused")
        if remaining:
            raise NotSent(remaining, "its endpoint has asked for a pause")

    def hold(self, url: str, length: timedelta, by: str) -> None:
        """Send nothing to the endpoint for this long. A longer hold stays."""
        hold_for(self._store(), Quota(endpoint_key(url)), by, length)
