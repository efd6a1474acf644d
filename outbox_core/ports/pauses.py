"""What is paused, of all tenants: the operators' list, and its marks where work would be taken up."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import timedelta

    from outbox_core.domain.dead_letter import OperatorRequest
    from outbox_core.domain.pause import Lifted, Pause, Scope


class Pauses(Protocol):
    """One consistency boundary: a pause, its marks and its audit row are written in one transaction.

    The marks stand where work is taken up anyway, so that looking for a pause costs no command: a tenant's on its
    cursor and its slots, which then are given to nobody; a subscription's and a bot's on the rules. A consumer's pause
    is written by `Consumers.set_paused`. Every call may raise TransientError; it may then be made again.
    """

    def pause(self, scope: Scope, said: OperatorRequest) -> bool:
        """Pause it, audited; False where another operation has paused it. What is in hand ends as it would have.

        A rule that is made later for a paused bot, or under a paused rule's id, is paused too. Raises
        SubscriptionNotFoundError; a tenant or a bot of which nothing is known yet may be paused.
        """
        ...

    def resume(self, scope: Scope, said: OperatorRequest) -> bool:
        """Lift the pause, audited; False where there was none for this operation to lift.

        Rows that wait go on by `EffectOutbox.resume`. That of rules leaves a trace, for a sweep that looks for more.
        """
        ...

    def all(self) -> Sequence[Pause]:
        """Return every pause that stands, by kind, tenant and name; consumers' too."""
        ...

    def complete(self) -> int:
        """Mark rules of standing pauses that have no mark; return how many pauses lacked some.

        Such is what a process leaves behind that does not know of pauses. Costs a read for each paused subscription and
        bot.
        """
        ...

    def lifted(self, watch: timedelta) -> Sequence[Lifted]:
        """Return what was lifted and not forgotten, `over` where that was `watch` ago; one read of a few documents."""
        ...

    def forget(self, lifted: Lifted) -> bool:
        """Remove the trace of a pause that was lifted; False where it stands again, or is gone."""
        ...

    def holding(self, after: str, limit: int) -> Sequence[str]:
        """Return up to `limit` tenants that have paused rows, ascending, from above `after`, by one key of each."""
        ...

    def free(self, tenants: Collection[str], scopes: Collection[Scope] = ()) -> Sequence[tuple[str, str]]:
        """Return the rules of these tenants, each by tenant and id, that have paused rows and are not paused.

        With `scopes` it is those that such a pause would concern; else all, those that are gone too, whatever pauses
        stand. Four reads at most, however many tenants there are.
        """
        ...
