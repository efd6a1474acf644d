"""List, show, replay and discard the dead letters of one tenant or all tenants."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from outbox_core.boards.store.observed import ObservedCards
from outbox_core.common.ids import TASKS, require_id
from outbox_core.common.limits import DEFAULT_RATE
from outbox_core.common.pages import pages_of
from outbox_core.common.scanning import note_scanned
from outbox_core.common.user_code import require_callbacks
from outbox_core.engine.model.dead_letters import (
    DeadFilter,
    LetterKind,
    SettleReport,
    Settling,
    delivery_of,
    letter_of_effect,
    letter_position_text,
    order_of,
    parse_letter_position,
    require_rate,
    tenant_of,
)
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.states import EDGES, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.errors import EffectNotFoundError, InvalidInputError, LetterNotFoundError
from outbox_core.observers.consumers import LetterState, letter_of_delivery
from outbox_core.observers.observers import forbid_in_observer
from outbox_core.observers.store.protocols import LifecycleDatabase, MongoLifecycle
from outbox_core.operations.despite import with_despite
from outbox_core.operations.failed_signals import with_signals_in_order
from outbox_core.operations.masking import for_display
from outbox_core.operations.replay import PageSettler, RateLimiter, with_retries
from outbox_core.operations.retrying import survey
from outbox_core.operations.tasks.changes import TaskAction
from outbox_core.operations.tasks.lookup import rows_by_id
from outbox_core.operations.tasks.reading import TaskReader
from outbox_core.operations.tasks.undos import preview_undos
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from outbox_core.engine.model.dead_letters import DeadLetter, LetterGroup, LetterPosition
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.store.store import Store
    from outbox_core.observers.consumers import DeliveryLetter
    from outbox_core.observers.store.protocols import LifecycleStore
    from outbox_core.subscriptions.runtime import Runtime


_TENANT_PAGE = 100
_LETTER_PAGE = 500
_SETTLE_PAGE = 100
"""Dead letters that are settled in one transaction."""

_MAX_LISTED = 10_000
_MILLISECOND = timedelta(milliseconds=1)

_DEAD_LETTER_EDGES = frozenset(edge.name for edge in EDGES if edge.target is State.FAILED)


@dataclass(frozen=True, slots=True)
class BothDatabases:
    """Presents the dead letters of two databases as those of one."""

    effects: ObservedCards
    lifecycle: LifecycleDatabase

    @property
    def maintenance(self) -> BothDatabases:
        """The operations that span tenants."""
        return self

    def now(self) -> datetime:
        """Return the later of the servers' times."""
        return max(self.effects.maintenance.now(), self.lifecycle.maintenance.now())

    def dead_tenants(self, after: str, limit: int) -> list[str]:
        """Return a page of the tenants with dead letters in either database."""
        first = self.effects.maintenance
        second = self.lifecycle.maintenance
        return sorted({*first.dead_tenants(after, limit), *second.dead_tenants(after, limit)})[:limit]

    def tenant(self, tenant_id: str) -> MongoLifecycle:
        """Return a tenant's effects together with its consumers."""
        return self.effects.tenant(tenant_id)._replace(consumers=self.lifecycle.tenant(tenant_id).consumers)


LetterSource: TypeAlias = LifecycleDatabase | BothDatabases


@dataclass(frozen=True, slots=True, kw_only=True)
class WholeLetter:
    """A dead letter with its stored details: either `row` (the effect, with `history` and `run`) or `delivery`.

    `dead` is whether it is still a dead letter. `state` is the state of the effect or delivery.
    """

    letter: DeadLetter
    dead: bool
    state: str
    row: Mapping[str, Any] | None = None
    delivery: DeliveryLetter | None = None


@dataclass(frozen=True, slots=True)
class ListedLetters:
    """A page of dead letters, by tenant and oldest first. `next_after` is the next page's cursor, or "" at the end."""

    letters: Sequence[DeadLetter]
    next_after: str


class DeadLetters:
    """A lazy query over dead letters, returned by `Outbox.dead_letters(...)`.

    Any call may raise TransientError and is safe to retry. `by` (who) and `why` are written to the audit log.
    """

    def __init__(self, store: LetterSource, runtime: Runtime, tenant: str | None, criteria: DeadFilter) -> None:
        self._store = store
        self._runtime = runtime
        self._tenant = None if tenant is None else require_id(tenant, "tenant")
        self._filter = criteria

    @property
    def until(self) -> datetime | None:
        """The exclusive upper bound on the time of dead-lettering, or None."""
        return self._filter.until

    def __iter__(self) -> Iterator[DeadLetter]:
        """Yield all matches, reading in pages. Concurrent changes may or may not be included."""
        for tenant in self._tenants(""):
            after: LetterPosition | None = None
            while True:
                page = list_dead_letters(self._store.tenant(tenant), self._filter, after=after, limit=_LETTER_PAGE)
                yield from page.letters
                if page.next is None:
                    break
                after = page.next

    def page(self, *, after: str = "", limit: int = 100) -> ListedLetters:
        """Return up to `limit` dead letters (at most 10,000). `after` is the previous page's `next_after`."""
        require_limit(limit)
        first, cursor = _parse_cursor(after)
        found: list[DeadLetter] = []
        for tenant in self._tenants(first):
            page = list_dead_letters(
                self._store.tenant(tenant),
                self._filter,
                after=cursor if tenant == first else None,
                limit=limit - len(found),
            )
            found += page.letters
            if page.next is not None:
                return ListedLetters(found, f"{tenant}@{letter_position_text(page.next)}")
        return ListedLetters(found, "")

    def count(self) -> Mapping[str, Mapping[LetterGroup, int]]:
        """Count dead letters by tenant, then by kind, bot (consumer for deliveries) and error class.

        Reads only index keys, which takes a few seconds per million.
        """
        counted = {tenant: self._count(tenant) for tenant in self._tenants("")}
        return {tenant: groups for tenant, groups in counted.items() if groups}

    def replay(  # noqa: PLR0913 - the options of `outbox dead replay`
        self,
        *,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        from_start: bool = False,
        despite: Sequence[str] = (),
        dry_run: bool = False,
        progress: Callable[[SettleReport], object] | None = None,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Replay the matching dead letters, at most `rate` per second, committing page by page.

        An effect gets a fresh set of attempts, an event is matched again, and a delivery is observed individually at
        its consumer's next poll. Anything dead-lettered after the call began or after the filter's `until` is skipped.
        Repeat an interrupted call to continue it, filtering on the report's `until` to exclude newer failures.

        A task keeps its finished steps, unless `from_start` is set. It always keeps its signals. `despite`
        names the steps that may have finished after its error, as in `TaskQuery.change`.

        `dry_run` writes nothing and returns the count in `settled`. `progress` receives the report so far. `stopping`
        is called between pages and ends the replay by returning True.
        """
        request = replace(with_despite(self._request(by, why), despite), from_start=from_start)
        if dry_run:
            return self._dry_run(by, why, rate) + self._survey(request)
        if request.despite:
            self._survey(request)
        return self._settle(Settling.REPLAY, request, rate, progress, stopping)

    def discard(
        self,
        *,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        without_undo: bool = False,
        dry_run: bool = False,
        progress: Callable[[SettleReport], object] | None = None,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Settle the matching dead letters without running them.

        A task's undos are called, unless `without_undo` is set. The other arguments are as in `replay`.
        """
        if dry_run:
            scan = None if without_undo else self._scan_of_workflows()
            undos = preview_undos(self._task_reader(), scan, TaskAction.CANCEL) if scan else ()
            return self._dry_run(by, why, rate) + SettleReport(undos=undos)
        request = replace(self._request(by, why), without_undo=without_undo)
        return self._settle(Settling.DISCARD, request, rate, progress, stopping)

    def _request(self, by: str, why: str) -> OperatorRequest:
        return operator_request(by, why, self._runtime.entropy.token())

    def _settle(
        self,
        settling: Settling,
        request: OperatorRequest,
        rate: int,
        progress: Callable[[SettleReport], object] | None,
        stopping: Callable[[], bool] | None,
    ) -> SettleReport:
        require_callbacks(progress=progress)
        valid_rate = require_rate(rate)
        forbid_in_observer(f"{settling.value} dead letters")
        criteria = self._bounded()
        runtime = stopped_by(stopping, self._runtime)
        report = SettleReport(until=criteria.until)
        limiter = RateLimiter(runtime, valid_rate)
        for tenant in self._tenants(""):
            store = self._store.tenant(tenant)
            report = settle_dead_letters(
                store, runtime, settling, request, criteria, limiter=limiter, progress=progress, report=report
            )
            if not report.ended:
                break
        return report

    def _dry_run(self, by: str, why: str, rate: int) -> SettleReport:
        self._request(by, why)
        require_rate(rate)
        bounded = self._bounded()
        counted = DeadLetters(self._store, self._runtime, self._tenant, bounded).count()
        return SettleReport(settled=sum(sum(groups.values()) for groups in counted.values()), until=bounded.until)

    def _survey(self, request: OperatorRequest) -> SettleReport:
        """Review the replay of the matching effects. Events and deliveries have no review."""
        store = _store_of_effects(self._store)
        if store is None:
            return SettleReport()
        return survey(store, self._failed_effects(store), request, by_filter=True)

    def _failed_effects(self, store: Store) -> Iterator[Sequence[StoredEffect]]:
        if not self._filter.asks_for(LetterKind.EFFECT):
            return
        criteria = replace(self._bounded(), kinds=frozenset({LetterKind.EFFECT}))
        for tenant in self._tenants(""):
            for letters in _pages(self._store.tenant(tenant), self._runtime, criteria, _LETTER_PAGE):
                note_scanned(len(letters), "tasks", letters[-1].parked_at)
                yield rows_by_id(store, [letter.letter_id for letter in letters])

    def _task_reader(self) -> TaskReader:
        return TaskReader(cast("Store", _store_of_effects(self._store)), self._runtime, None, ())

    def _scan_of_workflows(self) -> TaskScan | None:
        """Return the scan for the matching tasks that have steps or undos, or None if no task can match."""
        criteria = self._bounded()
        has_effects = _store_of_effects(self._store) is not None
        if not has_effects or not criteria.asks_for(LetterKind.EFFECT) or criteria.sub_id not in {"", TASKS}:
            return None
        return TaskScan(
            now=self._task_reader().store.maintenance.now(),
            states=(TaskState.FAILED,),
            since=criteria.since,
            until=criteria.until and criteria.until - _MILLISECOND,
            tenant_id=self._tenant,
            name=criteria.bot_id or None,
            error=criteria.error_class or None,
            with_steps=True,
        )

    def _bounded(self) -> DeadFilter:
        """Return the filter with `until` capped so that it includes the current millisecond and nothing later."""
        now = self._store.maintenance.now() + _MILLISECOND
        return replace(self._filter, until=min(self._filter.until or now, now))

    def _count(self, tenant: str) -> Mapping[LetterGroup, int]:
        store = self._store.tenant(tenant)
        of_effects = effects.dead_counts(self._filter) if (effects := _effects_of(store)) else {}
        return {**of_effects, **store.consumers.dead_counts(self._filter)}

    def _tenants(self, first: str) -> Iterator[str]:
        """Yield the selected tenants, starting at `first`."""
        if self._tenant is not None:
            if first <= self._tenant:
                yield self._tenant
            return
        if first:
            yield first
        after = first
        while page := self._store.maintenance.dead_tenants(after, _TENANT_PAGE):
            yield from page
            after = page[-1]


def _store_of_effects(source: LetterSource) -> Store | None:
    cards = source.effects if isinstance(source, BothDatabases) else source
    return cards.store if isinstance(cards, ObservedCards) else None


def stopped_by(stopping: Callable[[], bool] | None, runtime: Runtime) -> Runtime:
    """Return a runtime that also stops when `stopping` returns True."""
    require_callbacks(stopping=stopping)
    return runtime if stopping is None else replace(runtime, stopping=lambda: stopping() or runtime.stopping())


@dataclass(frozen=True, slots=True)
class LetterPage:
    """A page of dead letters. `next` is the next page's cursor, or None at the end."""

    letters: Sequence[DeadLetter]
    next: LetterPosition | None


def list_dead_letters(
    store: LifecycleStore, criteria: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
) -> LetterPage:
    """Return up to `limit` dead letters following `after`, oldest first.

    Reads are indexed, so the cost is proportional to the page size. Dead letters settled during pagination are omitted,
    and new ones appear at the end.
    """
    documents = effects.dead(criteria, after=after, limit=limit) if (effects := _effects_of(store)) else ()
    deliveries = store.consumers.dead(criteria, after=after, limit=limit)
    found = [letter_of_effect(store.tenant_id, StoredEffect(document)) for document in documents]
    found += [letter_of_delivery(store.tenant_id, delivery) for delivery in deliveries]
    page = sorted(found, key=_order)[:limit]
    return LetterPage(page, page[-1].place if len(page) == limit else None)


def _effects_of(store: LifecycleStore) -> MongoAdministeredEffects | None:
    return store.tenant.part(MongoAdministeredEffects) if isinstance(store, MongoLifecycle) else None


def _order(letter: DeadLetter) -> tuple[object, ...]:
    """Return the sort key. The sort is stable, so non-string keys keep the store's order."""
    parked_at, rank, text = order_of(letter.parked_at, letter.key)
    return parked_at, rank, text if isinstance(letter.key, str) else ""


def settle_dead_letters(  # noqa: PLR0913 - `progress` and `report` are passed on to the limiter
    store: LifecycleStore,
    runtime: Runtime,
    settling: Settling,
    request: OperatorRequest,
    letters: DeadFilter | Sequence[DeadLetter],
    *,
    limiter: RateLimiter,
    progress: Callable[[SettleReport], object] | None = None,
    report: SettleReport | None = None,
) -> SettleReport:
    """Settle the given dead letters, or those matching a filter, and add the results to the report.

    A filter must set `until`, so that one command never replays a dead letter that fails again. One that failed again
    after its page was listed is also skipped. Each page of effects commits with its audit records in one transaction,
    and only one of several concurrent operators settles each dead letter.

    `progress` is called after each page. A shutdown or crash leaves complete pages; repeat the call to continue. Raises
    TransientError if the store is unavailable for GAP_GRACE. Completed work remains committed and audited.
    """
    settler = PageSettler(store, runtime, settling, request, by_filter=isinstance(letters, DeadFilter))
    size = min(_SETTLE_PAGE, limiter.rate)
    pages = _pages(store, runtime, letters, size) if isinstance(letters, DeadFilter) else pages_of(letters, size)
    if settling is Settling.REPLAY and (effects := _effects_of(store)):

        def read(ids: Sequence[str]) -> Iterable[StoredEffect]:
            return with_retries(runtime, partial(effects.stored, ids)).values()

        pages = with_signals_in_order(pages, size, read, partial(letter_of_effect, store.tenant_id))
    return limiter.apply(settler.settle, pages, report or SettleReport(), progress)


def _pages(store: LifecycleStore, runtime: Runtime, letters: DeadFilter, size: int) -> Iterator[Sequence[DeadLetter]]:
    after = None
    while True:
        page = with_retries(runtime, partial(list_dead_letters, store, letters, after=after, limit=size))
        if page.letters:
            yield page.letters
        if page.next is None:
            return
        after = page.next


def settle_letters(
    store: LetterSource,
    runtime: Runtime,
    settling: Settling,
    letter_ids: Sequence[str],
    request: OperatorRequest,
    *,
    rate: int,
    dry_run: bool = False,
) -> SettleReport:
    """Settle dead letters by id, across tenants. Those already settled count as `taken`.

    Raises LetterNotFoundError before writing anything.
    """
    limiter = RateLimiter(runtime, require_rate(rate))
    forbid_in_observer(f"{settling.value} dead letters")
    found = list({letter_id: whole_letter(store, letter_id) for letter_id in letter_ids}.values())
    letters = {whole.letter.letter_id: whole.letter for whole in found}.values()
    if dry_run or request.despite:
        # The effects are read again, because `WholeLetter.row` is masked for display.
        ids = [whole.letter.letter_id for whole in found if whole.dead and whole.letter.kind is LetterKind.EFFECT]
        effects = _store_of_effects(store)
        refused = survey(effects, [rows_by_id(effects, ids)], request, by_filter=False) if effects else SettleReport()
        if dry_run:
            dead = sum(whole.dead for whole in found)
            return SettleReport(settled=dead, taken=len(found) - dead) + refused
    report = SettleReport()
    for tenant in sorted({letter.tenant_id for letter in letters}):
        tenant_letters = [letter for letter in letters if letter.tenant_id == tenant]
        report += settle_dead_letters(store.tenant(tenant), runtime, settling, request, tenant_letters, limiter=limiter)
        if not report.ended:
            break
    return report


def whole_letter(source: LetterSource, letter_id: str) -> WholeLetter:
    """Return a dead letter by id, even if it has been settled.

    Raises LetterNotFoundError if it does not exist, has expired, or is an effect that was never dead-lettered, and
    InvalidInputError for a malformed id.
    """
    if not isinstance(letter_id, str):
        raise InvalidInputError(f"{letter_id!r:.80} is not a valid dead letter id; pass a string")
    tenant = source.tenant(tenant_of(letter_id))
    delivery_key = delivery_of(letter_id)
    if delivery_key is None:
        return _whole_effect(tenant, letter_id)
    return _whole_delivery(tenant, *delivery_key)


def _whole_effect(store: LifecycleStore, letter_id: str) -> WholeLetter:
    missing = LetterNotFoundError(f"tenant {store.tenant_id} has no dead letter {letter_id[:200]!r}")
    if not isinstance(store, MongoLifecycle):
        raise missing
    try:
        stored = StoredEffect(store.tenant.part(MongoAdministeredEffects).get(letter_id))
        document = for_display(with_paged_steps(store.tenant, stored).document)
    except EffectNotFoundError:
        raise missing from None
    effect = StoredEffect(document)
    is_dead = effect.state == State.FAILED
    was_dead = any(entry.edge in _DEAD_LETTER_EDGES for entry in effect.history)
    if not is_dead and not was_dead:
        raise LetterNotFoundError(f"{letter_id[:200]!r} is {effect.stored_state}, and never was a dead letter")
    letter = letter_of_effect(store.tenant_id, effect)
    return WholeLetter(letter=letter, dead=is_dead, state=str(effect.stored_state), row=document)


def _whole_delivery(store: LifecycleStore, consumer_id: str, event_id: str) -> WholeLetter:
    found = store.consumers.letter(consumer_id, event_id)
    document = {
        "consumer_id": consumer_id,
        "event_id": event_id,
        "sequence": found.sequence,
        "parked_at": found.parked_at,
        "attempts": found.attempts,
        "failure_class": found.failure_class,
        "replays": found.replays,
    }
    return WholeLetter(
        letter=letter_of_delivery(store.tenant_id, document),
        dead=found.state is LetterState.UNRESOLVED,
        state=found.state.value,
        delivery=found,
    )


def _parse_cursor(after: object) -> tuple[str, LetterPosition | None]:
    """Split a pagination cursor into a tenant and a position."""
    if not isinstance(after, str):
        raise InvalidInputError(f"after: {after!r:.60} is not a pagination cursor; use the previous page's next_after")
    if not after:
        return "", None
    tenant, _, cursor = after.partition("@")
    return require_id(tenant, "after"), parse_letter_position(cursor)


def dead_filter(
    *,
    kind: str | Iterable[str] = (),
    bot: str | None = None,
    subscription: str | None = None,
    consumer: str | None = None,
    error_class: str | None = None,
    since: datetime | None = None,
    until: datetime | None = None,
) -> DeadFilter:
    """Build a filter. Raises InvalidInputError for invalid or conflicting terms."""
    kinds = _kinds(kind)
    for name, text in (("bot", bot), ("subscription", subscription), ("consumer", consumer)):
        if text is not None and (name, text) != ("subscription", TASKS):
            require_id(text, name)
    if consumer and (bot or subscription):
        raise InvalidInputError("consumer: cannot be combined with bot or subscription; use one or the other")
    require_line("error_class", error_class)
    criteria = DeadFilter(
        kinds=kinds,
        bot_id=bot or "",
        sub_id=subscription or "",
        consumer_id=consumer or "",
        error_class=error_class or "",
        since=_instant("since", since),
        until=_instant("until", until),
    )
    if kinds and not any(map(criteria.asks_for, kinds)):
        raise InvalidInputError("kind: filter deliveries by consumer, and other kinds by bot or subscription")
    return criteria


def _kinds(kind: object) -> frozenset[LetterKind]:
    if not isinstance(kind, str | list | tuple | set | frozenset):
        raise InvalidInputError(f"kind: {kind!r:.40} must be one of {', '.join(LetterKind)}, or a list of them")
    kinds = [kind] if isinstance(kind, str) else kind
    for value in kinds:
        if not isinstance(value, str) or value not in set(LetterKind):
            raise InvalidInputError(f"kind: {value!r:.40} must be one of {', '.join(LetterKind)}")
    return frozenset(LetterKind(value) for value in kinds)


def require_limit(limit: object) -> None:
    """Raise InvalidInputError unless this is a valid page size."""
    if isinstance(limit, bool) or not isinstance(limit, int) or not 1 <= limit <= _MAX_LISTED:
        raise InvalidInputError(f"limit: {limit!r:.40} must be a whole number from 1 to {_MAX_LISTED}")


def require_line(name: str, text: object) -> None:
    """Raise InvalidInputError unless a term is None or a line of text."""
    if text is not None and not (isinstance(text, str) and text and text.isprintable()):
        raise InvalidInputError(f"{name}: {text!r:.80} must be text on one line")


def _instant(name: str, moment: object) -> datetime | None:
    if moment is None:
        return None
    if not isinstance(moment, datetime) or moment.tzinfo is None:
        raise InvalidInputError(f"{name}: {moment!r:.60} must be timezone-aware, such as datetime(…, tzinfo=UTC)")
    try:
        utc = moment.astimezone(UTC)
    except OverflowError:
        raise InvalidInputError(f"{name}: {moment!r:.60} is out of range when converted to UTC") from None
    # Truncate to milliseconds, the precision of stored times.
    return utc.replace(microsecond=utc.microsecond // 1_000 * 1_000)
