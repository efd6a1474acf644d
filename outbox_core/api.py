"""`Outbox`, the public entry point for applications and operators."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Self, TypeVar

from outbox_core.adapters.listeners import ProcessListeners
from outbox_core.adapters.mongo.async_session import in_thread
from outbox_core.audit.repair import repair_tenant
from outbox_core.audit.tenant import audit_tenant
from outbox_core.boards.api import Boards
from outbox_core.dead_letters.api import DeadLetters, dead_filter, settle_letters, whole_letter
from outbox_core.dead_letters.sources import BothDatabases, LetterSource
from outbox_core.domain.callbacks import require_callbacks
from outbox_core.domain.dead_letter import operator_request
from outbox_core.domain.durations import Duration, as_duration
from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.event import NewEvent
from outbox_core.domain.forge_delivery import Ignored
from outbox_core.domain.identity import Id, as_id, require_id
from outbox_core.domain.overview import with_consumers
from outbox_core.domain.payload import to_json
from outbox_core.domain.settling import DEFAULT_RATE, Settling
from outbox_core.domain.subscription import DIRECT, Match, Subscription
from outbox_core.domain.task import DEFAULT_TENANT
from outbox_core.enqueuing import Enqueuing
from outbox_core.events.append import append_events, append_in_session, new_event
from outbox_core.events.transaction import run_in_transaction
from outbox_core.inspection.explain import explain
from outbox_core.lifecycle.consumers import Consumers
from outbox_core.lifecycle.rows import Rows
from outbox_core.operating import Operating
from outbox_core.pausing.api import Pausing
from outbox_core.ports.hints import NoHints
from outbox_core.ports.runtime import RunScope, no_scope
from outbox_core.schedules.api import Scheduling
from outbox_core.settings import Settings, load_settings
from outbox_core.sources.cloudevents import read_bodies, read_body
from outbox_core.sources.github import read_delivery
from outbox_core.sources.ingest import ingest_delivery
from outbox_core.sources.reach import unmatchable_terms
from outbox_core.subscriptions import add_subscription, check_handler, update_subscription
from outbox_core.worker.entry_points import WorkerEntryPoints

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime

    from outbox_core.audit.tenant import Tell
    from outbox_core.dead_letters.queries import WholeLetter
    from outbox_core.domain.audit_report import AuditReport
    from outbox_core.domain.consumer import PollReport
    from outbox_core.domain.lifecycle_event import LifecycleEvent
    from outbox_core.domain.limits import Limits
    from outbox_core.domain.overview import Overview
    from outbox_core.domain.settling import SettleReport
    from outbox_core.events.append import Appended
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.inspection.explain import Explanation
    from outbox_core.local import BotsGiven, LocalOutbox, ProjectorsGiven
    from outbox_core.ports.hints import Hints
    from outbox_core.sources.ingest import Ingested

_logger = logging.getLogger("outbox.bootstrap")
_T = TypeVar("_T")
_EVENT_FIELDS = tuple(inspect.signature(new_event).parameters)[1:]


class Outbox(WorkerEntryPoints, Enqueuing, Operating, Pausing, Scheduling):
    """An outbox on one database.

    Thread-safe and fork-safe: each process connects on first use. Any method that uses the store may raise
    TransientError, and can then be retried.
    """

    @classmethod
    def from_settings(
        cls,
        settings: Settings | None = None,
        *,
        hints: Hints | None = None,
        offers: Hints | None = None,
        stopping: Callable[[], bool] | None = None,
        notice: Callable[[LifecycleEvent], object] | None = None,
        sink: Callable[[PollReport], object] | None = None,
        scope: RunScope = no_scope,
    ) -> Self:
        """Create an outbox from `settings`, or from the environment. Raises ConfigurationError for invalid settings.

        Workers find new work themselves. `hints` is an object of your own that is also told about it, and `offers` is
        told about the work that ticks find; it defaults to `hints`. `stopping` returns whether the process is shutting
        down. `scope(name, run_id)` returns a context manager that wraps each call of a bot, projector or observer.

        `notice` is called at most once for each deletion and restore that this process commits, and `sink` with the
        report of each consumer poll. Both are best effort, and are awaited for at most AUDIT_BOUND (L16).
        """
        resolved = settings or load_settings()
        listeners = ProcessListeners(resolved.limits.audit_bound, notice=notice, sink=sink)
        is_stopping = stopping or (lambda: False)
        return cls(
            resolved,
            hints=hints or NoHints(),
            offers=offers or hints or NoHints(),
            stopping=is_stopping,
            outlets=listeners,
            scope=scope,
        )

    @staticmethod
    def local(
        *,
        bots: BotsGiven | None = None,
        projectors: ProjectorsGiven | None = None,
        limits: Limits | None = None,
    ) -> LocalOutbox:
        """Return an in-memory outbox that needs no services and runs effects during `append`.

        `bots` is a mapping of ids to functions, or a list of `@bot` functions; `projectors` is the same by kind. Both
        default to everything registered. See `outbox_core.local.LocalOutbox`.
        """
        from outbox_core.local import LocalOutbox  # noqa: PLC0415 - circular import

        return LocalOutbox(bots=bots, projectors=projectors, limits=limits)

    def overview(self, top: int = 20) -> Overview:
        """Return the deployment's metrics, with each per-tenant list limited to `top` entries.

        Raises InvalidInputError if `top` is below 1.
        """
        if top < 1:
            raise InvalidInputError(f"top must be at least 1, not {top}")
        first, *others = (database.figures.read(top) for database in self.databases)
        return with_consumers(first, others[0]) if others else first

    def append(self, tenant: Id, *, session: object = None, **event: Any) -> Appended:  # noqa: ANN401 - as new_event
        """Append one event, given as the keywords of `events.append.new_event`.

        Repeating an `event_id` returns the original sequence number (E46). Without one, each call appends a new event.
        Raises InvalidInputError or EventTooLargeError, with nothing written. For `session`, see `append_many`.
        """
        return self.append_many(tenant, [new_event(self.runtime.entropy, **event)], session=session)[0]

    def append_many(
        self, tenant: Id, events: Iterable[NewEvent | Mapping[str, Any]], *, session: object = None
    ) -> Sequence[Appended]:
        """Append events in order, with one block of sequence numbers. Each is a mapping of the keywords of `append`.

        `session` is a pymongo ClientSession from any client of the same replica set. The events join its open
        transaction and become visible only if it commits (E02). Raises InvalidInputError unless its write concern is
        majority. ContentionError means that it aborted and must be retried, which `with_transaction` does for you.

        Append last, because the tenant's drain waits for the transaction to end.
        """
        if not isinstance(events, Iterable):
            raise InvalidInputError(f"events: expected a list of events, not {events!r:.80}")
        new_events = [event if isinstance(event, NewEvent) else self._new_event(event) for event in events]
        if session is None:
            return append_events(self.tenant(tenant), self.runtime, new_events)
        return append_in_session(self.tenant(tenant), self.runtime, new_events, session)

    async def aappend(self, tenant: Id, *, session: object = None, **event: Any) -> Appended:  # noqa: ANN401 - as append
        """Like `append`, without blocking the event loop. `session` may belong to an AsyncMongoClient."""
        return await in_thread(lambda usable: self.append(tenant, session=usable, **event), session)

    async def aappend_many(
        self, tenant: Id, events: Iterable[NewEvent | Mapping[str, Any]], *, session: object = None
    ) -> Sequence[Appended]:
        """Like `append_many`, without blocking the event loop. `session` may belong to an AsyncMongoClient."""
        return await in_thread(lambda usable: self.append_many(tenant, events, session=usable), session)

    def _new_event(self, fields: object) -> NewEvent:
        if not isinstance(fields, Mapping):
            raise InvalidInputError(f"events: expected a dict of event fields, not {fields!r:.80}")
        if unknown := [name for name in fields if name not in _EVENT_FIELDS]:
            raise InvalidInputError(
                f"events: unknown event field {unknown[0]!r:.40}; valid fields: {', '.join(_EVENT_FIELDS)}"
            )
        if "type" not in fields:
            raise InvalidInputError("events: an event needs a type")
        return new_event(self.runtime.entropy, **fields)

    def hint(self, tenant: Id) -> None:
        """Tell your own `hints` object that the tenant has new events. Celery workers do not need this."""
        self.runtime.hints.turn(self.tenant(tenant).tenant_id)

    def run_in_transaction(self, tenant: Id, body: Callable[[OutboxTransaction], _T]) -> _T:
        """Run `body` in a transaction that commits its writes and appends atomically (E02).

        Write through `transaction.database` with `session=transaction.session`, and append with
        `transaction.append(type=…)`. The body is retried after a conflict, so it must have no other side effects.
        """
        return run_in_transaction(self.tenant(tenant), self.runtime, body)

    def subscribe(  # noqa: PLR0913 - one keyword per subscription field
        self,
        tenant: Id,
        sub_id: Id,
        bot_id: str,
        *,
        repo: str = "",
        mode: str = DIRECT,
        consume_labels: Sequence[str] = (),
        vars: Mapping[str, Any] | None = None,  # noqa: A002 - the subscription field's name
        args_var: str = "",
        created_by: str = "",
        delay: Duration = 0,
        **match: Sequence[str],
    ) -> Subscription:
        """Create a subscription that launches a bot for matching events appended from now on (E07).

        The match terms are `sources`, `types`, `actions`, `repos`, `authors`, `subject_states` and `labels`. An event
        must have all the labels and one value of each other term. An empty term matches everything.

        `vars` are fixed arguments for the bot, and `args_var` names the argument that receives the event. Mode `board`
        assigns the bot to the card instead of launching it. `consume_labels` are removed from the card before the
        launch, so the bot launches once each time they are added (E36). `delay`, such as "10m", counts from the append.

        Idempotent, so it can be called on every start. Raises InvalidInputError if a different subscription has the id,
        a term is invalid, or the bot is registered in this process and does not accept the arguments.
        """
        terms: dict[str, Any] = {name: _as_tuple(values) for name, values in match.items()}
        try:
            subscription = Subscription(
                tenant_id=as_id(tenant),
                sub_id=as_id(sub_id),
                bot_id=bot_id,
                match=Match(**terms),
                repo=repo,
                mode=mode,
                consume_labels=_as_tuple(consume_labels),
                vars={} if vars is None else to_json(vars, "vars"),
                args_var=args_var,
                origin="app",
                created_by=created_by,
                delay=as_duration(delay, "delay"),
            )
        except TypeError:
            raise InvalidInputError(f"match: no such term among {', '.join(terms)}; see Outbox.subscribe") from None
        self._check_subscription(subscription)
        return add_subscription(self.tenant(tenant), subscription).rule

    def update_subscription(self, tenant: Id, sub_id: Id, **changes: Any) -> Subscription:  # noqa: ANN401 - as subscribe
        """Change a subscription in place, keeping its queued effects, and return it.

        Takes `bot_id`, `vars`, `args_var`, `repo`, `mode`, `consume_labels`, `delay` and the match terms. Each
        replaces that whole field. Queued effects run with the new bot and arguments; those that no longer match are
        dropped. Raises SubscriptionNotFoundError or InvalidInputError, with nothing written.
        """
        fields = {name: to_json(value, name) if name == "vars" else _as_tuple(value) for name, value in changes.items()}
        sub_id = require_id(as_id(sub_id), "subscription id")
        return update_subscription(self.store, self.runtime, as_id(tenant), sub_id, fields, self._check_subscription)

    def _check_subscription(self, subscription: Subscription) -> None:
        check_handler(subscription, self.tasks)
        for reason in unmatchable_terms(subscription):
            _logger.warning(
                "tenant %s: subscription %s will not match: %s", subscription.tenant_id, subscription.sub_id, reason
            )

    def boards(self, tenant: Id) -> Boards:
        """Return the API for a tenant's boards and cards. Raises InvalidInputError for an invalid id."""
        return Boards(self.tenant(tenant), self.runtime)

    def consumers(self, tenant: Id) -> Consumers:
        """Return the API for a tenant's consumers. Raises InvalidInputError for an invalid id."""
        return Consumers(self.lifecycle.tenant(as_id(tenant)))

    def rows(self, tenant: Id = DEFAULT_TENANT) -> Rows:
        """Return the API that deletes and restores a tenant's rows in the table OUTBOX_POSTGRES_TABLE."""
        return Rows(self.postgres.writer, tenant, self.runtime.writer)

    @property
    def _letters(self) -> LetterSource:
        return BothDatabases(self.store, self.lifecycle) if len(self.databases) > 1 else self.lifecycle

    def dead_letters(  # noqa: PLR0913 - the terms of a filter
        self,
        tenant: Id | None = None,
        *,
        kind: str | Iterable[str] = (),
        bot: str | None = None,
        subscription: str | None = None,
        consumer: str | None = None,
        error_class: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> DeadLetters:
        """Select the dead letters of one tenant, or of all tenants in turn (O01).

        `kind` is one or more of "effect", "event" and "delivery". `since` (inclusive) and `until` (exclusive) filter on
        the time of dead-lettering. Iterate over the result, or call its `page`, `count`, `replay` or `discard`. Raises
        InvalidInputError for an invalid filter.
        """
        query = dead_filter(
            kind=kind,
            bot=bot,
            subscription=as_id(subscription),
            consumer=consumer,
            error_class=error_class,
            since=since,
            until=until,
        )
        return DeadLetters(self._letters, self.runtime, as_id(tenant), query)

    def dead_letter(self, letter_id: str) -> WholeLetter:
        """Return a dead letter in full, even if it was replayed or discarded. Raises LetterNotFoundError."""
        return whole_letter(self._letters, letter_id)

    def replay_letters(
        self,
        *letter_ids: str,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Replay dead letters by id; see `DeadLetters.replay`. Raises LetterNotFoundError before any write."""
        settling, request = Settling.REPLAY, {"by": by, "why": why}
        return settle_letters(
            self._letters, self.runtime, settling, letter_ids, **request, rate=rate, stopping=stopping
        )

    def discard_letters(
        self,
        *letter_ids: str,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Discard dead letters by id; see `DeadLetters.discard`. Raises LetterNotFoundError before any write."""
        settling, request = Settling.DISCARD, {"by": by, "why": why}
        return settle_letters(
            self._letters, self.runtime, settling, letter_ids, **request, rate=rate, stopping=stopping
        )

    def explain(  # noqa: PLR0913 - one keyword per kind of target
        self,
        tenant: Id,
        *,
        event: Id | None = None,
        card: Id | None = None,
        subscription: str | None = None,
        effect: str | None = None,
        task: Id | None = None,
        before: int | None = None,
        limit: int | None = None,
        data: bool = False,
    ) -> Explanation:
        """Explain what happened to one event (by id or sequence number), card, subscription, effect or task.

        `limit` is the number of a card's events to show (default 20) below sequence number `before`, or of log entries
        to test a subscription against (default 100). `data` includes the event's payload. Raises a DefinitiveError if
        the target does not exist.
        """
        return explain(
            self.tenant(tenant),
            self.runtime.limits,
            self.store.pauses.all(),
            event=event if isinstance(event, int) else as_id(event),
            card=as_id(card),
            subscription=as_id(subscription),
            effect=effect,
            task=as_id(task),
            before=before,
            limit=limit,
            data=data,
        )

    def audit(
        self, tenant: Id, *, first_seq: int = 1, last_seq: int | None = None, tell: Tell | None = None
    ) -> AuditReport:
        """Verify that each event up to the cursor, or `last_seq`, has its effects or a recorded skip reason (O03).

        Read-only. A million events may take minutes. See `audit.tenant`.
        """
        require_callbacks(tell=tell)
        return audit_tenant(self.tenant(tenant), self.runtime, first_seq=first_seq, last_seq=last_seq, tell=tell)

    def repair(
        self,
        tenant: Id,
        *,
        by: str,
        why: str,
        first_seq: int = 1,
        last_seq: int | None = None,
        tell: Tell | None = None,
    ) -> AuditReport:
        """Audit the tenant and recreate missing effects, recording `by` and `why` for each.

        Idempotent. See `audit.repair`.
        """
        store, request = self.tenant(tenant), operator_request(by, why, self.runtime.entropy.token())
        require_callbacks(tell=tell)
        return repair_tenant(store, self.runtime, request, first_seq=first_seq, last_seq=last_seq, tell=tell)

    def ingest_github(self, tenant: Id, headers: Mapping[str, str], raw: bytes) -> Ingested | Ignored:
        """Ingest a GitHub webhook delivery from its headers and unmodified body.

        Verifies the signature if OUTBOX_GITHUB_SECRET is set, and deduplicates redeliveries. Raises InvalidInputError,
        with nothing written.
        """
        store, secret = self.tenant(tenant), self._settings.github_secret
        delivery = read_delivery(headers, raw, secret=secret.get_secret_value() if secret else None)
        return delivery if isinstance(delivery, Ignored) else ingest_delivery(store, self.runtime, delivery)

    def ingest_cloudevent(self, tenant: Id, headers: Mapping[str, str], body: bytes) -> Appended:
        """Ingest an HTTP request with one CloudEvent 1.0, in structured or binary content mode.

        Events are deduplicated by source and id. CloudEvents are unsigned, so the caller must authenticate the sender.
        Raises InvalidInputError, with nothing written.
        """
        store = self.tenant(tenant)
        return append_events(store, self.runtime, [read_body(headers, body, self._settings.limits)])[0]

    def ingest_cloudevents(self, tenant: Id, headers: Mapping[str, str], body: bytes) -> Sequence[Appended]:
        """Ingest an HTTP request in any CloudEvents JSON mode, including batch. One invalid event rejects them all."""
        store = self.tenant(tenant)
        return append_events(store, self.runtime, read_bodies(headers, body, self._settings.limits))


def _as_tuple(values: Any) -> Any:  # noqa: ANN401 - validated by Subscription
    """Convert an iterable other than a string or mapping to a tuple. Other values are left for validation."""
    return tuple(values) if isinstance(values, Iterable) and not isinstance(values, str | Mapping) else values
