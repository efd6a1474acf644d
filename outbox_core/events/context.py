"""Read the data that claimed effects need."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar, cast

from outbox_core.common.limits import DONE_TTL
from outbox_core.effects.job import Job
from outbox_core.effects.model import PROJECTION
from outbox_core.effects.pauses import holds
from outbox_core.events.model import Event
from outbox_core.events.subscriptions import Subscription

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.boards.model import Binding
    from outbox_core.effects.model import Effect
    from outbox_core.effects.pauses import Scope
    from outbox_core.events.model import Undecodable
    from outbox_core.store import TenantGroup, TenantStore

_T = TypeVar("_T")
_RECREATION_MIN_AGE = DONE_TTL / 2
"""Half the retention of a done effect. The other half is a margin for adjustments of the server clock."""


@dataclass(frozen=True, kw_only=True)
class ExecutionContext:
    """The data needed to run a claim's effects. An unreadable subscription or binding is given as its error string.

    `finished` holds the ids of effects with a successful run. `pauses` apply to deleted subscriptions.
    """

    finished: frozenset[str] = frozenset()
    subscriptions: Mapping[str, Subscription | str] = field(default_factory=dict)
    events: Mapping[str, Event | Undecodable] = field(default_factory=dict)
    bindings: Mapping[str, Binding | str] = field(default_factory=dict)
    pauses: frozenset[Scope] = frozenset()

    def is_paused(self, effect: Effect) -> bool:
        """Return whether the effect's subscription is paused or, if it was deleted, its id or bot is."""
        subscription = self.subscriptions.get(effect.sub_id)
        if subscription is None:
            return holds(self.pauses, effect.sub_id, effect.bot_id)
        return isinstance(subscription, Subscription) and subscription.enabled and subscription.paused

    def only(self, effect: Effect) -> ExecutionContext:
        """Return the part that one effect needs, which is sent to the process that runs it."""
        return ExecutionContext(
            finished=self.finished & {effect.effect_id},
            subscriptions=_entry(self.subscriptions, effect.sub_id),
            events=_entry(self.events, effect.event_id),
            bindings=_entry(self.bindings, effect.attributes.snapshot.board),
            pauses=self.pauses,
        )


@dataclass(eq=False, kw_only=True)
class EventJob(Job):
    """A claimed launch or projection, with the data that it needs."""

    context: ExecutionContext = ExecutionContext()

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


def _entry(mapping: Mapping[str, _T], key: str) -> dict[str, _T]:
    return {key: mapping[key]} if key in mapping else {}


def read_context(
    store: TenantStore, effects: Sequence[Effect], pauses: frozenset[Scope], shared: ExecutionContext | None = None
) -> ExecutionContext:
    """Read the data for claimed effects, with at most one query per kind. Raises TransientError.

    Subscriptions and bindings are read in their current state (E34). `shared` is from `read_shared`.
    """
    launches = [effect for effect in effects if effect.kind != PROJECTION]
    boards = {effect.attributes.snapshot.board for effect in effects if effect.kind == PROJECTION}
    events = shared.events if shared else store.log.get({effect.event_id for effect in effects})
    maybe_run_ids = [effect.effect_id for effect in launches if _may_have_run(effect, events.get(effect.event_id))]
    if shared:
        subscriptions = shared.subscriptions
    else:
        subscriptions = store.subscriptions.get({effect.sub_id for effect in launches}) if launches else {}
    return ExecutionContext(
        finished=store.effects.finished_runs(maybe_run_ids) if maybe_run_ids else frozenset(),
        subscriptions=subscriptions,
        events=events,
        bindings=store.boards.bindings(boards) if boards else {},
        pauses=pauses,
    )


def read_shared(group: TenantGroup, effects: Sequence[Effect]) -> dict[str, ExecutionContext]:
    """Read the events and subscriptions of several tenants in two commands."""
    event_ids: dict[str, set[str]] = defaultdict(set)
    sub_ids: dict[str, set[str]] = defaultdict(set)
    for effect in effects:
        if effect.call is None:
            event_ids[effect.tenant_id].add(effect.event_id)
            sub_ids[effect.tenant_id].add(effect.sub_id)
    if not event_ids:
        return {}
    events = group.events(event_ids)
    subscriptions = group.subscriptions(sub_ids)
    return {one: ExecutionContext(events=events[one], subscriptions=subscriptions[one]) for one in events}


def _may_have_run(effect: Effect, event: Event | Undecodable | None) -> bool:
    """Return whether an earlier claim may have left a run record."""
    return effect.claims > 1 or not isinstance(event, Event) or _may_be_recreated(event, effect.created_at)


def _may_be_recreated(event: Event, created_at: datetime) -> bool:
    """Return whether an effect may be a duplicate of one that finished and was removed by its TTL (E37).

    This happens if the log is drained again after the cursor is lost. The effect is then much newer than its event.
    """
    return created_at - event.recorded_at >= _RECREATION_MIN_AGE
