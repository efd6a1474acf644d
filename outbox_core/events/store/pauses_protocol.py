"""The store in which operators set and lift pauses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from outbox_core.engine.pauses.scopes import PauseReads

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import timedelta

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.pauses.scopes import LiftedPause, Scope


class PauseStore(PauseReads, Protocol):
    """One consistency boundary: a pause, its marks and its audit record are written in one transaction.

    Marks are stored on documents that workers already read, so checking them costs no query. A tenant's are on its
    cursor; a subscription's or bot's are on the subscriptions.
    `ConsumerStore.set_paused` pauses consumers. Every call may raise TransientError and is safe to retry.
    """

    def pause(self, scope: Scope, request: OperatorRequest, duration: timedelta | None = None) -> bool:
        """Pause the scope, or return False if it is paused and neither pause has a duration. Audited.

        Running work finishes normally. A subscription created later with a paused bot or id is paused too. Raises
        SubscriptionNotFoundError; unknown tenants and bots can be paused.
        """

    def resume(self, scope: Scope, request: OperatorRequest, *, if_over: bool = False) -> bool:
        """Lift the pause, or return False if there was none for this operation to lift. Audited.

        With `if_over`, only a pause whose duration has passed is lifted.

        `EffectStore.resume` resumes the effects. A subscription or bot pause leaves a record, so that a sweep can find
        effects that were paused late.
        """

    def complete(self) -> int:
        """Add missing marks to paused subscriptions. Return how many pauses lacked any.

        A process without pause support can leave marks missing. Costs one read per paused subscription or bot.
        """

    def lifted(self, watch: timedelta) -> Sequence[LiftedPause]:
        """Return the records of lifted pauses in one read. Those lifted at least `watch` ago are `over`."""

    def forget(self, lifted: LiftedPause) -> bool:
        """Delete a lifted pause's record. Return False if it is missing or the pause is active again."""

    def holding(self, after: str, limit: int) -> Sequence[str]:
        """Return up to `limit` tenants with paused effects, ascending after `after`, reading one index key each."""

    def free(self, tenants: Collection[str], scopes: Collection[Scope] = ()) -> Sequence[tuple[str, str]]:
        """Return (tenant, subscription id) pairs that have paused effects but are not paused themselves.

        With `scopes`, returns only subscriptions in those scopes. Without, also returns removed subscriptions,
        regardless of active pauses. Uses at most four reads for any number of tenants.
        """
