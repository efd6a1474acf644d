"""Pausing and resuming a tenant, a subscription, a bot or a consumer, for whoever runs an outbox."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.domain.callbacks import require_callbacks
from outbox_core.domain.dead_letter import operator_request
from outbox_core.domain.observer import forbid_in_observer
from outbox_core.domain.pause import Paused, Scope, scope_of_bot
from outbox_core.pausing.operations import pause_work, resume_work
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.domain.pause import Pause
    from outbox_core.pausing.operations import Resumed


class Pausing(Wiring):
    """What is paused loses nothing and costs nothing, and goes on where it stood; each change is audited (O09).

    `by` and `why` are one line each. A pause returns False where it stands already. A resumption says whether there was
    one, and how many rows it made due. Every call may raise TransientError, and may then be made again.
    """

    def pause_tenant(self, tenant: str, *, by: str, why: str) -> bool:
        """Neither drain nor run anything of a tenant; appends go on, and its consumers do."""
        return self.pause(Scope(Paused.TENANT, tenant), by=by, why=why)

    def resume_tenant(self, tenant: str, *, by: str, why: str) -> Resumed:
        """Let a tenant go on; its events are drained and its rows run in the order in which they stand."""
        return self.resume(Scope(Paused.TENANT, tenant), by=by, why=why)

    def pause_subscription(self, tenant: str, sub_id: str, *, by: str, why: str) -> bool:
        """Let what a rule owes wait: its rows are made. Raises SubscriptionNotFoundError.

        Disabled, it would miss what comes and drop what is queued.
        """
        return self.pause(Scope(Paused.SUBSCRIPTION, tenant, sub_id), by=by, why=why)

    def resume_subscription(self, tenant: str, sub_id: str, *, by: str, why: str) -> Resumed:
        """Let a rule's rows go on, the longest due first."""
        return self.resume(Scope(Paused.SUBSCRIPTION, tenant, sub_id), by=by, why=why)

    def pause_bot(self, bot_id: str, tenant: str | None = None, *, by: str, why: str) -> bool:
        """Let all wait that a bot is to run, of one tenant, or of all: by rules that are made later too."""
        return self.pause(scope_of_bot(bot_id, tenant), by=by, why=why)

    def resume_bot(self, bot_id: str, tenant: str | None = None, *, by: str, why: str) -> Resumed:
        """Lift the pause of a bot for one tenant, or the one for all; of the two neither lifts the other."""
        return self.resume(scope_of_bot(bot_id, tenant), by=by, why=why)

    def pause_consumer(self, tenant: str, consumer_id: str, *, by: str, why: str) -> bool:
        """Keep a consumer in its place. Raises ConsumerNotFoundError, ConsumerRetiredError."""
        return self.pause(Scope(Paused.CONSUMER, tenant, consumer_id), by=by, why=why)

    def resume_consumer(self, tenant: str, consumer_id: str, *, by: str, why: str) -> Resumed:
        """Let a consumer go on after the last event that it has acknowledged."""
        return self.resume(Scope(Paused.CONSUMER, tenant, consumer_id), by=by, why=why)

    def paused(self) -> Sequence[Pause]:
        """Return every pause that stands: what, since when, by whom and why."""
        return self.store.pauses.all()

    def pause(self, scope: Scope, *, by: str, why: str) -> bool:
        """Pause what a scope names; see `pausing.operations`."""
        forbid_in_observer("pause")
        said = operator_request(by, why, self.runtime.entropy.token())
        return pause_work(self.store, self.runtime, scope, said)

    def resume(self, scope: Scope, *, by: str, why: str, tell: Callable[[int], object] | None = None) -> Resumed:
        """Resume what a scope names; see `pausing.operations`."""
        forbid_in_observer("resume")
        require_callbacks(tell=tell)
        said = operator_request(by, why, self.runtime.entropy.token())
        return resume_work(self.store, self.runtime, scope, said, tell=tell)
