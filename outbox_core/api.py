"""`Outbox`, the public entry point for applications and operators."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Self, TypeVar

from outbox_core.adapters.listeners import ProcessListeners
from outbox_core.audit.repair import repair_tenant
from outbox_core.audit.tenant import audit_tenant
from outbox_core.boards.api import Boards
from outbox_core.bots import registry, require_arguments
from outbox_core.dead_letters.api import DeadLetters, dead_filter, settle_letters, whole_letter
from outbox_core.domain.callbacks import require_callbacks
from outbox_core.domain.dead_letter import operator_request
from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.event import NewEvent
from outbox_core.domain.forge_delivery import Ignored
from outbox_core.domain.identity import Id, as_id, require_id
from outbox_core.domain.payload import to_json
from outbox_core.domain.settling import DEFAULT_RATE, Settling
from outbox_core.domain.subscription import DIRECT, Match, Subscription
from outbox_core.events.append import append_events, append_in_session, new_event
from outbox_core.events.transaction import run_in_transaction
from outbox_core.inspection.explain import explain
from outbox_core.lifecycle.consumers import Consumers
from outbox_core.pausing.api import Pausing
from outbox_core.ports.hints import NoHints
from outbox_core.ports.runtime import RunScope, no_scope
from outbox_core.settings import Settings, load_settings
from outbox_core.sources.cloudevents import read_bodies, read_body
from outbox_core.sources.github import read_delivery
from outbox_core.sources.ingest import ingest_delivery
from outbox_core.sources.reach import unmatchable_terms
from outbox_core.subscriptions import add_subscription, update_subscription
from outbox_core.worker.entry_points import WorkerEntryPoints

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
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
_TENANTS_AT_ONCE = 1_000
_WORDS_OF_AN_EVENT = tuple(inspect.signature(new_event).parameters)[1:]


class Outbox(WorkerEntryPoints, Pausing):
    """A whole outbox on one database, for applications and for tasks.

    Safe for threads, and across forks: the connection is made on first use, in each process anew. Every method that
    asks the store may raise TransientError; the same call may then be made again.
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
        """Return an outbox over these settings, else over the environment's (ConfigurationError if they are wrong).

        `hints` tell a worker at once of what was written or left over; without them ticks find it. `offers` carry what
        a tick found; they are `hints` unless given. `stopping` says that this process shuts down. `notice` is told of
        each deletion and restore that this process commits, at most once, and `sink` of what each poll of a consumer
        came to: both are best effort, and waited for no longer than AUDIT_BOUND (L16). `scope(name, run_id)` returns a
        context manager that wraps each call of a bot, projector or observer.
        """
        sent, given = hints or NoHints(), settings or load_settings()
        outlets = ProcessListeners(given.limits.audit_bound, notice=notice, sink=sink)
        halt = stopping or (lambda: False)
        return cls(given, hints=sent, offers=offers or sent, stopping=halt, outlets=outlets, scope=scope)

    @staticmethod
    def local(
        *,
        bots: BotsGiven | None = None,
        projectors: ProjectorsGiven | None = None,
        limits: Limits | None = None,
    ) -> LocalOutbox:
        """Return an outbox in this process alone, without services, which runs what an append calls for at once.

        `bots` maps ids to functions, or lists functions that `@bot` registered; `projectors` likewise by kinds.
        None means what is registered. See `outbox_core.local.LocalOutbox`.
        """
        from outbox_core.local import LocalOutbox  # noqa: PLC0415 - it is made of this class

        return LocalOutbox(bots=bots, projectors=projectors, limits=limits)

    def overview(self, top: int = 20) -> Overview:
        """Return the numbers of the whole deployment, those by tenant for the first `top` of each kind.

        Raises InvalidInputError where `top` is below 1.
        """
        if top < 1:
            raise InvalidInputError(f"top must be at least 1, not {top}")
        return self.store.figures.read(top)

    def append(self, tenant: Id, *, session: object = None, **event: Any) -> Appended:  # noqa: ANN401 - as new_event
        """Append one event, described by the keywords of `events.append`.

        The same event_id again is the same event, under its first number (E46); without one, each call is another
        event, its own repeats after a lost answer excepted. Raises InvalidInputError or EventTooLargeError: nothing is
        written then. With `session`, see `append_many`.
        """
        return self.append_many(tenant, [new_event(self.runtime.entropy, **event)], session=session)[0]

    def append_many(
        self, tenant: Id, events: Iterable[NewEvent | Mapping[str, Any]], *, session: object = None
    ) -> Sequence[Appended]:
        """Append several events, each the keywords of `append` as a mapping, in this order, in one block of numbers.

        With `session`, a pymongo ClientSession of any client of the same replica set, they are written in its open
        transaction and become visible exactly if that commits (E02). It must commit to a majority (InvalidInputError).
        ContentionError means that the transaction is undone and must run again; `with_transaction` does so by itself.
        Append last: the tenant's drain waits for the transaction's end. After the commit, `hint` saves a tick.
        """
        if not isinstance(events, Iterable):
            raise InvalidInputError(f"events: takes several events in a list, not {events!r:.80}")
        made = [one if isinstance(one, NewEvent) else self._new_event(one) for one in events]
        if session is None:
            return append_events(self.tenant(tenant), self.runtime, made)
        return append_in_session(self.tenant(tenant), self.runtime, made, session)

    def _new_event(self, given: object) -> NewEvent:
        if not isinstance(given, Mapping):
            raise InvalidInputError(f"events: takes dicts of what append takes, not {given!r:.80}")
        if unknown := [name for name in given if name not in _WORDS_OF_AN_EVENT]:
            raise InvalidInputError(
                f"events: {unknown[0]!r:.40} is no word of an event; use {', '.join(_WORDS_OF_AN_EVENT)}"
            )
        if "type" not in given:
            raise InvalidInputError("events: an event needs a type")
        return new_event(self.runtime.entropy, **given)

    def hint(self, tenant: Id) -> None:
        """Tell a worker to look now: after the commit of a session of your own, of which nobody else tells.

        It may be lost, and then a tick finds what there is.
        """
        self.runtime.hints.turn(self.tenant(tenant).tenant_id)

    def run_in_transaction(self, tenant: Id, body: Callable[[OutboxTransaction], _T]) -> _T:
        """Run `body` in one transaction: what it writes and what it appends commits together, or not at all (E02).

        The body writes through `transaction.database`, passing `session=transaction.session`, and appends with
        `transaction.append(type=…)`. It may be run again after a conflict, so it must do nothing else.
        """
        return run_in_transaction(self.tenant(tenant), self.runtime, body)

    def subscribe(  # noqa: PLR0913 - the fields of a rule
        self,
        tenant: Id,
        sub_id: Id,
        bot_id: str,
        *,
        repo: str = "",
        mode: str = DIRECT,
        consume_labels: Sequence[str] = (),
        vars: Mapping[str, Any] | None = None,  # noqa: A002 - the word of the rule
        args_var: str = "",
        created_by: str = "",
        **match: Sequence[str],
    ) -> Subscription:
        """Make a rule that launches a bot for what is appended from now on (E07); history does not fire.

        `match` takes sources, types, actions, repos, authors, subject_states and labels: any of each, all of the
        labels, an empty one is any. `vars` are fixed arguments of the bot, `args_var` names the one that receives the
        event. Mode `board` stamps the bot on the card and launches nothing; `consume_labels` are taken off the card
        first, once per arming (E36). A repeat returns the rule that is there, so a deployment may say its rules each
        time. Raises InvalidInputError where the id is that of a rule that does something else, a term is none, or the
        bot, where this process knows it, does not take these arguments.
        """
        terms: dict[str, Any] = {name: _listed(values) for name, values in match.items()}
        try:
            rule = Subscription(
                tenant_id=as_id(tenant),
                sub_id=as_id(sub_id),
                bot_id=bot_id,
                match=Match(**terms),
                repo=repo,
                mode=mode,
                consume_labels=_listed(consume_labels),
                vars={} if vars is None else to_json(vars, "vars"),
                args_var=args_var,
                origin="app",
                created_by=created_by,
            )
        except TypeError:
            raise InvalidInputError(f"match: no such term among {', '.join(terms)}; see Outbox.subscribe") from None
        self._check_subscription(rule)
        return add_subscription(self.tenant(tenant), rule).rule

    def update_subscription(self, tenant: Id, sub_id: Id, **changes: Any) -> Subscription:  # noqa: ANN401 - as subscribe
        """Change a subscription in place, keeping its queued effects, and return it.

        Takes `bot_id`, `vars`, `args_var`, `repo`, `mode`, `consume_labels` and the match terms of `subscribe`. Each
        replaces that whole field. Queued effects run with the new bot and arguments; those that no longer match are
        dropped. Raises SubscriptionNotFoundError or InvalidInputError, with nothing written.
        """
        fields = {name: to_json(value, name) if name == "vars" else _listed(value) for name, value in changes.items()}
        sub_id = require_id(as_id(sub_id), "subscription id")
        return update_subscription(self.store, self.runtime, as_id(tenant), sub_id, fields, self._check_subscription)

    def _check_subscription(self, rule: Subscription) -> None:
        if (known := registry.get(rule.bot_id)) is not None:
            require_arguments(known, rule.vars, rule.args_var)
        for reason in unmatchable_terms(rule):
            _logger.warning("tenant %s: subscription %s will not match: %s", rule.tenant_id, rule.sub_id, reason)

    def boards(self, tenant: Id) -> Boards:
        """Return what changes a tenant's boards and cards; InvalidInputError where that is no id."""
        return Boards(self.tenant(tenant), self.runtime)

    def consumers(self, tenant: Id) -> Consumers:
        """Return what registers, shows and changes a tenant's consumers; InvalidInputError where that is no id."""
        return Consumers(self.tenant(tenant))

    def tenants(self) -> Iterator[str]:
        """Yield every tenant that has a log, by id."""
        after = ""
        while page := self.store.maintenance.tenants(after, _TENANTS_AT_ONCE):
            yield from page
            after = page[-1]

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
        """Return what was given up and waits for an operator: of one tenant, or of all, one after the other (O01).

        `kind` is "effect", "event" or "delivery", or several. `since` is inclusive and `until` exclusive, of when a
        letter was parked. Iterate over it, or ask for its `page`, `count`, `replay` or `discard`. Raises
        InvalidInputError for a term that is none.
        """
        asked = dead_filter(
            kind=kind,
            bot=bot,
            subscription=as_id(subscription),
            consumer=consumer,
            error_class=error_class,
            since=since,
            until=until,
        )
        return DeadLetters(self.store, self.runtime, as_id(tenant), asked)

    def dead_letter(self, letter_id: str) -> WholeLetter:
        """Return one letter with all that is stored of it, one that was settled too; or LetterNotFoundError."""
        return whole_letter(self.store, letter_id)

    def replay_letters(
        self,
        *letter_ids: str,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Replay these letters, as `dead_letters(...).replay`; LetterNotFoundError before anything is written."""
        settling, said = Settling.REPLAY, {"by": by, "why": why}
        return settle_letters(self.store, self.runtime, settling, letter_ids, **said, rate=rate, stopping=stopping)

    def discard_letters(
        self,
        *letter_ids: str,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Discard these letters, as `dead_letters(...).discard`; LetterNotFoundError before anything is written."""
        settling, said = Settling.DISCARD, {"by": by, "why": why}
        return settle_letters(self.store, self.runtime, settling, letter_ids, **said, rate=rate, stopping=stopping)

    def explain(  # noqa: PLR0913 - what may be asked about
        self,
        tenant: Id,
        *,
        event: Id | None = None,
        card: Id | None = None,
        subscription: str | None = None,
        effect: str | None = None,
        before: int | None = None,
        limit: int | None = None,
        data: bool = False,
    ) -> Explanation:
        """Say what became of an event (by its id, or its number), a card, a rule or a row, and why; changes nothing.

        Name one of them. `limit` is how many events of a card (20), from below the number `before`, or numbers a rule
        is tried on (100). An event's `data` comes along if asked for. Raises a DefinitiveError where it is not there.
        """
        return explain(
            self.tenant(tenant),
            self.runtime.limits,
            self.store.pauses.all(),
            event=event if isinstance(event, int) else as_id(event),
            card=as_id(card),
            subscription=as_id(subscription),
            effect=effect,
            before=before,
            limit=limit,
            data=data,
        )

    def audit(
        self, tenant: Id, *, first_seq: int = 1, last_seq: int | None = None, tell: Tell | None = None
    ) -> AuditReport:
        """Prove that each number up to the cursor, or to `last_seq`, has its rows or a recorded reason for none (O03).

        It may take minutes for a million events, and writes nothing. See `audit.tenant`.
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
        """Audit, and make the rows again that are missing, each audited with who asked and why; a repeat does nothing.

        See `audit.repair`.
        """
        store, said = self.tenant(tenant), operator_request(by, why, self.runtime.entropy.token())
        require_callbacks(tell=tell)
        return repair_tenant(store, self.runtime, said, first_seq=first_seq, last_seq=last_seq, tell=tell)

    def ingest_github(self, tenant: Id, headers: Mapping[str, str], raw: bytes) -> Ingested | Ignored:
        """Take in one webhook delivery of GitHub: its headers, and its body byte for byte.

        Its signature is verified where OUTBOX_GITHUB_SECRET is set. A redelivery is the same event. Raises
        InvalidInputError: nothing is written then.
        """
        store, secret = self.tenant(tenant), self._settings.github_secret
        delivery = read_delivery(headers, raw, secret=secret.get_secret_value() if secret else None)
        return delivery if isinstance(delivery, Ignored) else ingest_delivery(store, self.runtime, delivery)

    def ingest_cloudevent(self, tenant: Id, headers: Mapping[str, str], body: bytes) -> Appended:
        """Take in an HTTP request that carries one CloudEvent 1.0, in structured or binary content mode.

        The same source and id again is the same event. Who may post is the caller's to decide: CloudEvents are not
        signed. Raises InvalidInputError: nothing is written then.
        """
        store = self.tenant(tenant)
        return append_events(store, self.runtime, [read_body(headers, body, self._settings.limits)])[0]

    def ingest_cloudevents(self, tenant: Id, headers: Mapping[str, str], body: bytes) -> Sequence[Appended]:
        """Take in an HTTP request in any of CloudEvents' JSON modes, a batch included; one wrong event refuses all."""
        store = self.tenant(tenant)
        return append_events(store, self.runtime, read_bodies(headers, body, self._settings.limits))


def _listed(values: Any) -> Any:  # noqa: ANN401 - a rule's terms, checked by the rule itself
    """Return any iterable but a text as a tuple, and leave what is none for the rule to refuse by its name."""
    return tuple(values) if isinstance(values, Iterable) and not isinstance(values, str | Mapping) else values
