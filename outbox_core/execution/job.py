"""A claimed effect with the data that it needs, and the result of running it. Both can be sent between processes.

The classes that they usually contain have no `slots`, which would make pickling several times slower.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, TypeAlias, cast

from outbox_core.domain.effect import Claim
from outbox_core.ports.log_context import bound

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from datetime import datetime

    from outbox_core.domain.board import Binding
    from outbox_core.domain.effect import Effect, Outcome
    from outbox_core.domain.event import Event
    from outbox_core.domain.subscription import Subscription
    from outbox_core.domain.task import NewTask
    from outbox_core.execution.context import ExecutionContext
    from outbox_core.ports.runtime import Clock
    from outbox_core.ports.store import TenantStore

Stores: TypeAlias = "Callable[[str], TenantStore]"
"""Returns a tenant's store. A run calls it only if it needs a transaction."""


@dataclass
class Result:
    """What a run leaves to be recorded.

    Without an `outcome`, nothing is written, because the claim was `lost` or a commit was unclear. The outcome and
    `follow_ons` are already stored if the run's transaction `committed`. `ran` is the handler's name and seconds.
    """

    outcome: Outcome | None = None
    follow_ons: list[NewTask] = field(default_factory=list)
    committed: bool = False
    lost: bool = False
    ran: tuple[str, float] | None = None


@dataclass(eq=False, kw_only=True)
class Job:
    """One claimed effect. `claimed_at` is server time; the other times are on the monotonic `clock`.

    With `pool_limits`, the worker's pool enforces a task's time limits, so the running process does not.
    """

    effect: Effect
    context: ExecutionContext
    claim_id: str
    worker: str
    claimed_at: datetime
    sent_at: float
    lease_ends: float
    clock: Clock
    started_at: float = 0.0
    pool_limits: bool = False
    result: Result = field(default_factory=Result)

    def now(self) -> datetime:
        """Estimate the server time from the claim's timestamp and the local time elapsed since."""
        return self.claimed_at + timedelta(seconds=self.clock.monotonic() - self.sent_at)

    @property
    def claim(self) -> Claim:
        """The claim of this effect alone, for fenced writes."""
        return self.claim_of((self.effect,))

    def claim_of(self, effects: tuple[Effect, ...]) -> Claim:
        """Return the claim of these effects, which were claimed together with this one."""
        return Claim(
            claim_id=self.claim_id,
            worker=self.worker,
            effects=effects,
            claimed_at=self.claimed_at,
            lease_ends=self.lease_ends,
            more=False,
        )

    @property
    def subscription(self) -> Subscription:
        """The subscription of a launch that has passed `check_effect`."""
        return cast("Subscription", self.context.subscriptions[self.effect.sub_id])

    @property
    def event(self) -> Event:
        """The event of a launch or projection that has passed `check_effect`."""
        return cast("Event", self.context.events[self.effect.event_id])

    @property
    def binding(self) -> Binding:
        """The board's binding for a projection that has passed `check_effect`."""
        return cast("Binding", self.context.bindings[self.effect.attributes.snapshot.board])

    def log_context(self) -> AbstractContextManager[None]:
        """Add the job's ids to the log records of a block."""
        effect = self.effect
        return bound(
            worker=self.worker,
            claim_id=self.claim_id,
            tenant=effect.tenant_id,
            effect_id=effect.effect_id,
            event_id=effect.event_id,
            bot=effect.bot_id,
            attempt=str(effect.attempts + 1),
        )
