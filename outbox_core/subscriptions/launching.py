"""Run the effect of a subscription: read its data, check it against the current subscription, then call its bot."""

from __future__ import annotations

import inspect
from collections import defaultdict
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

from outbox_core.boards.model import without_labels
from outbox_core.boards.store.boards import MongoBoards, MongoCards
from outbox_core.common.django_schemas import SCHEMA_HEADER
from outbox_core.common.limits import SHORTEST_RETENTION
from outbox_core.common.payload import result_as_json
from outbox_core.common.tags import only_tags, without_tags
from outbox_core.common.user_code import catchable
from outbox_core.engine.limits.store.holds import HoldTime, hold_limit
from outbox_core.engine.model.causes import caused_by, current_cause
from outbox_core.engine.model.effect import PROJECTION, Origin
from outbox_core.engine.model.flow import BACKFILL_RANK, DEFAULT_RETRIES, Placement, RetryPolicy
from outbox_core.engine.model.job import Job
from outbox_core.engine.model.matches import call_id_of
from outbox_core.engine.model.outcomes import (
    ENQUEUED,
    PROMOTED,
    THIS_WORKER,
    Delivered,
    Dropped,
    DropReason,
    Failed,
    PassedOver,
    Paused,
    Postponed,
    Rerouted,
    RunRecord,
    Settlement,
    bounded,
)
from outbox_core.engine.model.repeats import WEBHOOK_ID, LaunchName
from outbox_core.engine.model.states import DONE
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import holds
from outbox_core.engine.run.event_loop import run_coroutine
from outbox_core.engine.run.running import (
    acting_for,
    assigned,
    attempt,
    contended,
    current_launch,
    failure_from_exception,
    outcome_from_exception,
    running,
)
from outbox_core.errors import (
    CardNotFoundError,
    ClaimLostError,
    EventConflictError,
    RetryLater,
    TransientError,
    UnclearCommitError,
)
from outbox_core.events.model import Event, event_argument
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.subscriptions import BOARD_MODE, DIRECT, Subscription, is_for_predecessor
from outbox_core.events.transaction import claim_transaction, commit_outcome
from outbox_core.subscriptions.backfill import awaits_bots_place, move_to_bots_place, next_placement
from outbox_core.subscriptions.bots import Run, launch_arguments
from outbox_core.subscriptions.endpoints import EndpointGoneError, EndpointHolds, NotSent, PausedMeanwhile
from outbox_core.subscriptions.matching import placement_of
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.unsubscribed import drop_reason
from outbox_core.subscriptions.webhooks import (
    pause_gone_endpoint,
    postpone_delivery,
    refused_delivery,
    wait_for_earlier_delivery,
)
from outbox_core.tasks.sql.uses import failing_if_refused

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.boards.model import Binding
    from outbox_core.common.transactions import BotTransaction, Transaction
    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.store.store import Group, Stores, Tenant
    from outbox_core.events.model import Undecodable
    from outbox_core.observers.cards import Card
    from outbox_core.subscriptions.bots import Bot
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.tasks.lifespan import Lifespan

_T = TypeVar("_T")
_RECREATION_MIN_AGE = SHORTEST_RETENTION / 2
"""Half the shortest retention of a done effect. The other half is a margin for adjustments of the server clock."""


@dataclass(frozen=True, kw_only=True)
class ExecutionContext:
    """The data needed to run a claim's effects. An unreadable subscription or binding is given as its error string.

    `finished` holds the ids of effects with a successful run. `pauses` apply to deleted and shared subscriptions.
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
        if isinstance(subscription, str) or not subscription.enabled:
            return False
        return subscription.is_held_by(self.pauses) if subscription.shared else subscription.paused

    def is_shared(self, effect: Effect) -> bool:
        """Return whether the effect's subscription is a shared one."""
        subscription = self.subscriptions.get(effect.sub_id)
        return isinstance(subscription, Subscription) and subscription.shared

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
    store: Tenant, effects: Sequence[Effect], pauses: frozenset[Scope], shared: ExecutionContext | None = None
) -> ExecutionContext:
    """Read the data for claimed effects, with at most one query per kind. Raises TransientError.

    Subscriptions and bindings are read in their current state. `shared` is from `read_shared`.
    """
    launches = [effect for effect in effects if effect.kind != PROJECTION]
    boards = {effect.attributes.snapshot.board for effect in effects if effect.kind == PROJECTION}
    events = shared.events if shared else store.part(MongoEventLog).get({effect.event_id for effect in effects})
    maybe_run_ids = [effect.effect_id for effect in launches if _may_have_run(effect, events.get(effect.event_id))]
    if shared:
        subscriptions = shared.subscriptions
    else:
        subscriptions = store.part(MongoSubscriptions).get({effect.sub_id for effect in launches}) if launches else {}
    return ExecutionContext(
        finished=store.effects.finished_runs(maybe_run_ids) if maybe_run_ids else frozenset(),
        subscriptions=subscriptions,
        events=events,
        bindings=store.part(MongoBoards).bindings(boards) if boards else {},
        pauses=pauses,
    )


def read_shared(group: Group, effects: Sequence[Effect]) -> dict[str, ExecutionContext]:
    """Read the events and subscriptions of several tenants in one command."""
    event_ids: dict[str, set[str]] = defaultdict(set)
    sub_ids: dict[str, set[str]] = defaultdict(set)
    for effect in effects:
        if effect.call is None:
            event_ids[effect.tenant_id].add(effect.event_id)
            sub_ids[effect.tenant_id].add(effect.sub_id)
    found = group.part(MongoGroup).launches(event_ids, sub_ids) if event_ids else {}
    return {
        tenant_id: ExecutionContext(events=data.events, subscriptions=data.subscriptions)
        for tenant_id, data in found.items()
    }


def _may_have_run(effect: Effect, event: Event | Undecodable | None) -> bool:
    """Return whether an earlier claim may have left a run record.

    A delivery enters its endpoint's queue only through a claim that does not run it (`endpoint_gate.py`).
    """
    first_claim_to_run = 2 if effect.queue.endpoint else 1
    is_repeated = effect.claims > first_claim_to_run
    return is_repeated or not isinstance(event, Event) or _may_be_recreated(event, effect.created_at)


def _may_be_recreated(event: Event, created_at: datetime) -> bool:
    """Return whether an effect may be a duplicate of one that finished and was removed by its TTL.

    This happens if the log is drained again after the cursor is lost. The effect is then much newer than its event.
    """
    return created_at - event.recorded_at >= _RECREATION_MIN_AGE


def bot_of(runtime: Runtime, job: EventJob) -> Bot | None:
    """Return the bot that the job would call."""
    subscription = job.context.subscriptions.get(job.effect.sub_id)
    if isinstance(subscription, Subscription) and subscription.mode == DIRECT:
        return runtime.bots.get(subscription.bot_id)
    return None


def retry_policy(runtime: Runtime, job: EventJob) -> RetryPolicy | None:
    """Return the retry policy of the effect's current bot, or None if this worker does not know that bot."""
    subscription = job.context.subscriptions.get(job.effect.sub_id)
    if not isinstance(subscription, Subscription) or subscription.mode != DIRECT:
        bot = runtime.bots.get(job.effect.bot_id)
        return bot.retries if bot else DEFAULT_RETRIES
    bot = runtime.bots.get(subscription.bot_id)
    if bot is not None:
        return bot.retries
    return DEFAULT_RETRIES if runtime.tasks.get(subscription.bot_id) else None


def check_launch(runtime: Runtime, job: EventJob) -> Outcome | None:
    """Return the outcome of a launch that must not run, or None if it must."""
    if _was_dropped(job):
        return Dropped(DropReason.SUBSCRIPTION_DISABLED)
    subscription = _current_subscription(runtime, job)
    if not isinstance(subscription, Subscription):
        return subscription
    if subscription.mode == BOARD_MODE:
        return None
    if subscription.mode != DIRECT:
        return PassedOver(f"{THIS_WORKER} does not know the mode {subscription.mode!r}")
    if not (runtime.bots.get(subscription.bot_id) or runtime.tasks.get(subscription.bot_id)):
        return _for_other_workers(runtime, job)
    return missing_event(job)


def _was_dropped(job: EventJob) -> bool:
    """Return whether a repeated drain or a repair has stored a dropped launch again. Only a backfill replaces it."""
    event = job.context.events.get(job.effect.event_id)
    if not isinstance(event, Event) or not (event.dropped or event.backfilled):
        return False
    name = LaunchName.parse(job.effect.effect_id)
    is_replaced = str(name.after_drop()) in event.backfilled  # `dropped` does not list every stored drop.
    return is_replaced or str(name) in event.dropped


def _for_other_workers(runtime: Runtime, job: EventJob) -> Outcome:
    """Move the launch of an unknown task to that task's queue, if it was stored before the queue was known."""
    subscription = job.subscription
    is_elsewhere = subscription.route and subscription.route.queue != job.effect.queue.name
    if is_elsewhere and job.effect.moved_to is None and not missing_event(job):
        placement = placement_of(runtime, subscription, job.event, keyed=not job.effect.ordering_key)
        return Rerouted(next_placement(job.effect, placement or Placement()))
    noun = "task" if subscription.calls_task or "." in subscription.bot_id else "bot"
    return PassedOver(f"{THIS_WORKER} does not know the {noun} {subscription.bot_id!r}")


def run_launch(stores: Stores, runtime: Runtime, job: EventJob) -> Outcome | None:
    """Consume the subscription's labels, then call its bot or enqueue its task."""
    launch = prepare_launch(stores, runtime, job)
    return _launch_bot(stores, runtime, job, launch) if isinstance(launch, Launch) else launch


def prepare_launch(stores: Stores, runtime: Runtime, job: EventJob) -> Launch | Outcome | None:
    """Do what precedes the call of a bot. Returns the outcome instead if there is to be no such call."""
    effect = job.effect
    subscription = job.subscription
    misplaced = _check_placement(runtime, effect, subscription, job.event)
    if isinstance(misplaced, Rerouted) and awaits_bots_place(runtime, effect, subscription):
        move_to_bots_place(stores(effect.tenant_id), runtime, job, misplaced)
    if misplaced is not None:
        return misplaced
    if subscription.consume_labels and not effect.consume_marked:
        # Done last, so that labels are consumed only if the bot can run.
        outcome = _consume_labels(stores(effect.tenant_id), runtime, job)
        if outcome is not None:
            return outcome
        if runtime.clock.monotonic() >= job.lease_ends:
            # The transaction outlasted the lease. The next claim sees the consume mark and launches the bot.
            return None
    bot = runtime.bots.get(subscription.bot_id)
    if bot is None:
        return launch_task(runtime, job)
    if bot.sends_webhooks and effect.ordering_key:
        waiting = wait_for_earlier_delivery(stores(effect.tenant_id), bot, job)
        # If that read outlasted the lease, another worker may have sent this delivery and later ones.
        if waiting or runtime.clock.monotonic() >= job.lease_ends:
            return waiting

    def hold(until: HoldTime, limit: object = None) -> None:
        label = f"bot {bot.bot_id}"
        hold_limit(stores(effect.tenant_id), bot.flow.quota_to_hold(bot.bot_id, limit, label), label, until, job.now())

    return Launch(
        bot=bot,
        effect=effect,
        subscription=subscription,
        event=job.event,
        started_at=job.now(),
        hold=hold,
        endpoints=EndpointHolds(partial(stores, effect.tenant_id), subscription),
        lifespan=runtime.lifespan,
    )


def _check_placement(runtime: Runtime, effect: Effect, subscription: Subscription, event: Event) -> Outcome | None:
    """Move an effect that was stored without its bot's queue, limit or ordering key.

    Effects never move back, so workers with different options do not pass one between them.
    """
    must_move = awaits_bots_place(runtime, effect, subscription)
    try:
        wanted = placement_of(runtime, subscription, event, keyed=must_move or not effect.ordering_key)
    except catchable() as error:  # The key function is user code.
        failed = failure_from_exception(error)
        return replace(failed, error=f"ordering_key failed: {failed.error}", definitive=True)
    wanted = next_placement(effect, wanted or Placement())
    if effect.moved_to is not None:
        wanted = replace(wanted, queue=str(replace(StoredQueue.parse(wanted.queue), name=effect.moved_to)))
    lacks_limit = StoredQueue.parse(wanted.queue).key not in {"", effect.queue.key}
    lacks_queue = wanted.queue not in {"", runtime.default_queue} and effect.queue == StoredQueue()
    return Rerouted(wanted) if must_move or wanted.key or lacks_limit or lacks_queue else None


def _current_subscription(runtime: Runtime, job: EventJob) -> Subscription | Outcome:
    """Return the current subscription, or the effect's outcome if it must not run now."""
    effect, context = job.effect, job.context
    if context.is_paused(effect):
        return Paused()
    subscription = context.subscriptions.get(effect.sub_id)
    if subscription is None:
        return Dropped(DropReason.SUBSCRIPTION_NOT_FOUND)
    if isinstance(subscription, str):
        return Failed(f"the subscription cannot be read: {subscription}", error_class="UnreadableSubscription")
    event = context.events.get(effect.event_id)
    is_inherited = is_for_predecessor(subscription, effect, event if isinstance(event, Event) else None, job.now())
    bots = (runtime.bots.get(name) for name in (effect.bot_id, subscription.bot_id))
    if is_inherited and any(bot and bot.sends_webhooks for bot in bots):
        return Dropped(DropReason.SUBSCRIPTION_NOT_FOUND)
    reason = drop_reason(subscription, effect)
    return Dropped(reason) if reason else subscription


def missing_event(job: EventJob) -> Failed | None:
    """Return a failure if the effect's event is missing, erased or unreadable."""
    effect = job.effect
    event = job.context.events.get(effect.event_id)
    if isinstance(event, Event) and event.erased:
        return Failed(f"event {effect.event_id} has been erased", definitive=True, error_class="EventErased")
    if isinstance(event, Event):
        return None
    problem = "is not in the log" if event is None else f"cannot be read: {event.error}"
    return Failed(f"event {effect.event_id} {problem}", definitive=True, error_class="EventNotReadable")


def _consume_labels(store: Tenant, runtime: Runtime, job: EventJob) -> Outcome | None:
    """Remove the labels and mark the effect in one transaction. Returns None on success.

    A crash before the commit consumes nothing; after it, the next claim finds the mark.
    """
    return _update_card(store, runtime, job, partial(remove_labels, store, job))


def remove_labels(store: Tenant, job: EventJob, card: Card, transaction: Transaction) -> Dropped | None:
    """Remove the subscription's labels from a card, and mark the launch."""
    updated = without_labels(card, job.subscription.consume_labels)
    if updated is None:
        return Dropped(DropReason.LABEL_SPENT)
    store.part(MongoCards).put(updated, transaction)
    store.effects.mark_consumed(transaction, job.claim, job.effect.effect_id)
    return None


def promote_card(store: Tenant, runtime: Runtime, job: EventJob) -> Outcome:
    """Assign the bot and its arguments to the card and settle the effect, in one transaction.

    A card that already has this bot is unchanged. Raises the same errors as `_update_card`.
    """
    subscription = job.subscription

    def promote(card: Card, transaction: Transaction) -> None:
        if card.bot != subscription.bot_id:
            store.part(MongoCards).put(
                replace(card, bot=subscription.bot_id, bot_args=dict(subscription.vars)), transaction
            )
        settlements = {job.effect.effect_id: Settlement(edge=DONE, outcome=PROMOTED)}
        store.effects.settle_in(transaction, [(job.claim, settlements)])

    outcome = _update_card(store, runtime, job, promote)
    if outcome is not None:
        return outcome
    job.result.committed = True
    return Delivered(outcome=PROMOTED)


def _update_card(
    store: Tenant, runtime: Runtime, job: EventJob, update: Callable[[Card, Transaction], Dropped | None]
) -> Outcome | None:
    """Call `update` with the effect's card in a transaction. Returns None after the commit, or else the outcome.

    The effect is dropped if the card is gone, and postponed if the store is unavailable. Raises ClaimLostError, with
    nothing written, if the effect was reclaimed, and UnclearCommitError if the commit may have succeeded.
    """
    try:
        with store.transactions.begin() as transaction:
            card = store.part(MongoCards).get(job.effect.attributes.subject, transaction)
            dropped = Dropped(DropReason.CARD_GONE) if card.gone else update(card, transaction)
            if dropped is None:
                transaction.commit()
            return dropped
    except CardNotFoundError:
        return Dropped(DropReason.CARD_GONE)
    except UnclearCommitError:
        raise
    except TransientError as error:
        return contended(runtime, job.effect, job.now(), error)


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """One call of a bot. `started_at` is in server time."""

    bot: Bot
    effect: Effect
    subscription: Subscription
    event: Event
    started_at: datetime
    hold: Callable[..., None]
    endpoints: EndpointHolds
    lifespan: Lifespan | None

    def run(self, transaction: BotTransaction | None) -> Run:
        """Return what the bot receives, with its own copy of the event."""
        return Run(
            effect_id=self.effect.effect_id,
            tenant=self.effect.tenant_id,
            event=self.event.copy(),
            attempt=self.effect.attempts + 1,
            transaction=transaction,
            on_hold=self.hold if self.bot.flow.limited else None,
            endpoints=self.endpoints,
            webhook_id=self.effect.trace.get(WEBHOOK_ID, ""),
            app_lifespan=self.lifespan,
        )

    def call(self, transaction: BotTransaction | None = None) -> Any:  # noqa: ANN401 - a bot's result
        """Call the bot with its own copy of the arguments, and return its result as JSON."""
        run = self.run(transaction)
        with (
            acting_for(run.tenant),
            assigned(current_cause, caused_by(self.effect)),
            assigned(current_launch, self.effect),
            failing_if_refused(self.effect),
        ):
            result = self.bot.function(run, **launch_arguments(self.subscription, self.event))
            awaited = transaction is None and inspect.iscoroutine(result)
            return result_as_json(run_coroutine(result) if awaited else result)

    def failure_recorder(self, job: EventJob) -> Callable[[str], RunRecord]:
        """Return a function that builds a failed run's record from its error message."""
        return lambda error: self.record(job.now(), error=error)

    def record(self, finished_at: datetime, result: Any = None, error: str | None = None) -> RunRecord:  # noqa: ANN401
        """Return the record of the run."""
        return RunRecord(
            bot_id=self.bot.bot_id,
            args=self.subscription.vars,
            started_at=self.started_at,
            finished_at=finished_at,
            result=result,
            error=error,
        )


def _launch_bot(stores: Stores, runtime: Runtime, job: EventJob, launch: Launch) -> Outcome | None:
    """Run the bot and return its outcome, or None if its transaction may have committed.

    Bot errors become outcomes. Raises ClaimLostError if another worker has claimed the effect.
    """
    if launch.bot.transactional:
        return _in_transaction(stores(job.effect.tenant_id), runtime, job, launch)
    try:
        with (
            attempt(runtime, launch.effect, launch.bot.bot_id),
            running(runtime, job, launch.bot.bot_id, launch.bot.limit(runtime.limits)),
        ):
            result = launch.call()
    except NotSent as error:
        return Paused() if isinstance(error, PausedMeanwhile) else postpone_delivery(job, error.delay, str(error))
    except EndpointGoneError as error:
        run = launch.record(job.now(), error=bounded(str(error)))
        return pause_gone_endpoint(stores(job.effect.tenant_id), runtime, launch.subscription, error, run)
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
        outcome = outcome_from_exception(error, launch.failure_recorder(job))
        if isinstance(outcome, Postponed) and launch.bot.sends_webhooks:
            run = launch.record(job.now(), error=bounded(outcome.error))
            return refused_delivery(runtime, job, launch.bot, outcome, run)
        return outcome
    return Delivered(launch.record(job.now(), result))


def _in_transaction(store: Tenant, runtime: Runtime, job: EventJob, launch: Launch) -> Outcome | None:
    """Commit the bot's writes, its run record and the done mark together, so the launch happens exactly once."""
    effect = launch.effect
    limit = launch.bot.limit(runtime.limits)
    try:
        with (
            attempt(runtime, effect, launch.bot.bot_id, ClaimLostError, TransientError, EventConflictError),
            claim_transaction(store, runtime, job, limit) as transaction,
        ):
            with running(runtime, job, launch.bot.bot_id, limit):
                result = launch.call(transaction)
            outcome = Delivered(launch.record(job.now(), result))
            commit_outcome(store, runtime, job, transaction, outcome)
    except ClaimLostError:
        raise
    except UnclearCommitError:
        # The next claim either finds the run record or runs the bot again.
        return None
    except (TransientError, EventConflictError) as error:
        return contended(runtime, effect, job.now(), error)
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
        return outcome_from_exception(error, launch.failure_recorder(job))
    return outcome


def launch_task(runtime: Runtime, job: EventJob, *, provisional: bool = False) -> Outcome:
    """End a launch by enqueuing its subscription's task, which then runs with its own queue and retries."""
    effect = job.effect
    subscription = job.subscription
    handler = runtime.tasks.get(subscription.bot_id)
    if handler is None:
        return PassedOver(f"{THIS_WORKER} does not know the task {subscription.bot_id!r}")
    task_id = call_id_of(effect.effect_id)
    now = job.now()
    args = [event_argument(job.event)] if subscription.declared else []
    headers = {name: value for name, value in job.event.trace.items() if name == SCHEMA_HEADER}
    try:
        with acting_for(effect.tenant_id):
            task = handler.call(effect.tenant_id, task_id, args, launch_arguments(subscription, job.event), headers)
    except RetryLater as error:
        return outcome_from_exception(error)
    except catchable() as error:  # Routers and key functions are user code.
        return replace(failure_from_exception(error), definitive=True)
    if effect.rank == BACKFILL_RANK:
        task = replace(task, rank=BACKFILL_RANK)
    if effect.moved_to is not None:
        task = replace(task, queue=str(replace(StoredQueue.parse(task.queue), name=effect.moved_to)))
    dependent = not (subscription.declared or task.unique)  # Other calls may be merged into a unique task.
    origin = Origin(effect.sub_id, effect.event_id, effect.seq, dependent, provisional=provisional)
    trace = without_tags(effect.trace) | only_tags(task.trace)
    job.result.follow_ons.append(replace(task, trace=trace, origin=origin, matched_at=effect.created_at))
    run = RunRecord(
        bot_id=task.bot_id, args=subscription.vars, started_at=now, finished_at=now, result={"task_id": task.task_id}
    )
    return Delivered(run, ENQUEUED)
