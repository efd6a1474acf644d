"""Run a backfill over tenants' logs, one page at a time, so that its memory does not depend on its size.

What it covers is validated first: its events, and its subscription in each tenant. It also finds the tasks that had a
subscriber's events before that subscriber, under its former name or before a type was moved.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta
from difflib import get_close_matches
from functools import cached_property, partial
from itertools import islice
from typing import TYPE_CHECKING, TypeVar

from outbox_core.common.ids import is_text
from outbox_core.common.scanning import note_scanned
from outbox_core.common.times import as_time
from outbox_core.engine.model.dead_letters import MAX_REPORTED_FAILURES
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.mongo.client import UnlessIndexIsPending
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import (
    AccessDeniedError,
    InvalidInputError,
    OutboxError,
    SubscriptionNotFoundError,
    TransientError,
)
from outbox_core.events.model import Event, Undecodable
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.store.model import EventRange
from outbox_core.events.subscriptions import mismatch, require_readable
from outbox_core.operations.backfill.report import BackfillReport
from outbox_core.operations.events.store.model import EventFilter
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.operations.replay import with_retries
from outbox_core.subscriptions.backfill import EventGiver
from outbox_core.subscriptions.past_matches import past_receivers
from outbox_core.subscriptions.store.declarations import MongoDeclarations
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions, SharedSubscriptions

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.model import LogEntry
    from outbox_core.events.store.model import Declaration
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.subscriptions.runtime import Runtime

AUDIT_BACKFILLED = "subscription:backfilled"

_T = TypeVar("_T")
_PAGE = 200
_SCANNED = 10_000
"""The most log entries that one read examines, however few of them are in the range."""

_MILLISECOND = timedelta(milliseconds=1)


class Backfill:
    """One run. Without a `request`, it is a dry run. `report` has the result so far.

    `again_for` is the reason for which events are repeated.
    """

    def __init__(
        self,
        store: Store,
        runtime: Runtime,
        sub_id: str,
        wanted: EventRange,
        request: OperatorRequest | None,
        *,
        again_for: str | None = None,
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._sub_id = sub_id
        self._wanted = wanted
        self._request = request
        self._audited_tenant = ""
        self._again = None if again_for is None else LaunchName(sub_id).for_reason(again_for)
        self.report = BackfillReport(since=wanted.since, until=wanted.until, again=self._again is not None)

    @cached_property
    def _declarations(self) -> Mapping[str, Declaration]:
        return self._retried(self._store.part(MongoDeclarations).all)

    def run_tenant(self, tenant_id: str) -> Iterator[BackfillReport]:
        """Backfill a tenant, and yield the report after each page. Damaged data ends only that tenant's part."""
        try:
            subscription = self._retried(subscription_in, self._store, tenant_id, self._sub_id)
            if subscription is None or not subscription.enabled:
                return
            store = self._store.tenant(tenant_id)
            declarations = self._declarations if subscription.declared else {}
            giver = EventGiver(store, self._runtime, subscription)
            for entries in self._pages(store):
                self._give(store, giver, entries, declarations)
                yield self.report
            if self._retried(self._is_pruned, store):  # Checked last, because pruning may have overtaken the pages.
                self.report = replace(self.report, pruned_tenants=self.report.pruned_tenants + 1)
        except (TransientError, AccessDeniedError):
            raise
        except OutboxError as error:
            self._add_failures({tenant_id: str(error)})

    def _pages(self, store: Tenant) -> Iterator[Sequence[LogEntry]]:
        after = self._retried(_floor, store)
        last_seq = self._retried(store.part(MongoEventLog).head).last_seq
        if last_seq - after > _PAGE:
            after, last_seq = self._retried(self._narrowed, store.tenant_id, after, last_seq)
        while after < last_seq:
            upto = min(after + _SCANNED, last_seq)
            entries = self._retried(store.part(MongoEventLog).read_range, self._wanted, after, upto, _PAGE)
            yield entries
            reached = entries[-1].seq if len(entries) == _PAGE else upto
            note_scanned(reached - after, "events")
            after = reached

    def _narrowed(self, tenant_id: str, after: int, last_seq: int) -> tuple[int, int]:
        """Return the part of (after, last_seq] that has the wanted times. Numbers need not be in the order of times."""
        terms = EventFilter(tenant_id=tenant_id, since=self._wanted.since, until=self._wanted.until)
        lowest = last_seq + 1
        highest = after
        position = None
        with UnlessIndexIsPending():
            while True:
                scanned = self._store.part(MongoEventSearch).scan(terms, position, _SCANNED, _SCANNED)
                seqs = [one.seq for one in scanned.matches]
                lowest = min([lowest, *seqs])
                highest = max([highest, *seqs])
                note_scanned(len(seqs), "events")
                position = scanned.last
                if position is None:
                    return max(after, lowest - 1), min(last_seq, highest)
        return after, last_seq

    def _give(
        self,
        store: Tenant,
        giver: EventGiver,
        entries: Sequence[LogEntry],
        declarations: Mapping[str, Declaration],
    ) -> None:
        selection = self._retried(giver.select, [entry for entry in entries if isinstance(entry, Event)], self._again)
        launches = self._retried(giver.build_behind_live_work, selection)
        built = {launch.seq for launch in launches.effects}
        is_ordered = any(launch.placement and launch.placement.key for launch in launches.effects)
        former = self._retried(count_by_former_subscriber, store, declarations, self._sub_id, selection.new)
        given = len(launches.effects)
        if self._request is not None:
            if launches.effects and self._audited_tenant != store.tenant_id:
                self._retried(self._begin, store, self._request)
            given = self._retried(giver.write, launches, selection.unrecorded)
        self.report = replace(
            self.report,
            given=self.report.given + given,
            already_had=self.report.already_had + selection.had + len(launches.effects) - given,
            unknown=self.report.unknown + len(selection.unknown),
            dropped=self.report.dropped + sum(event.seq in built for event in selection.dropped),
            repeated=self.report.repeated + sum(event.seq in built for event in selection.repeated),
            unfinished=self.report.unfinished + selection.unfinished,
            with_failed_call=self.report.with_failed_call + selection.with_failed_call,
            former_subscribers=dict(Counter(self.report.former_subscribers) + former),
            ordered=self.report.ordered or is_ordered,
        )
        self._add_failures(launches.failures)
        self._add_failures({entry.document_id: entry.error for entry in entries if isinstance(entry, Undecodable)})

    def _begin(self, store: Tenant, request: OperatorRequest) -> None:
        """Write the tenant's audit record before its first launch, so that a killed backfill has one too."""
        store.part(MongoEventLog).mark_backfilled(
            self._sub_id, []
        )  # Fails now if the database user lacks this privilege.
        wanted = self._wanted
        detail = {"since": wanted.since.isoformat(), "until": wanted.until.isoformat(), "types": ",".join(wanted.types)}
        if self._again:
            detail["again"] = self._again.repeat
        with store.transactions.begin() as transaction:
            store.part(MongoAuditLog).note(AUDIT_BACKFILLED, self._sub_id, request, transaction, **detail)
            transaction.commit()
        self._audited_tenant = store.tenant_id

    def _is_pruned(self, store: Tenant) -> bool:
        floor = _floor(store)
        if not floor:
            return False
        oldest = store.part(MongoEventLog).read_after(floor, _PAGE, bare=True)
        return not any(isinstance(entry, Event) and entry.recorded_at < self._wanted.since for entry in oldest)

    def _add_failures(self, failures: Mapping[str, str]) -> None:
        listed = dict(islice({**self.report.failures, **failures}.items(), MAX_REPORTED_FAILURES))
        self.report = replace(self.report, failed=self.report.failed + len(failures), failures=listed)

    def _retried(self, call: Callable[..., _T], *args: object) -> _T:
        return with_retries(self._runtime, partial(call, *args))


def _floor(store: Tenant) -> int:
    cursor = store.part(MongoDrainProgress).look()
    return cursor.floor if cursor else 0


def event_range(since: object, until: object, types: object, now: datetime) -> EventRange:
    """Build the range of a backfill. Without `until`, it includes the present. Raises InvalidInputError."""
    start = as_time("since", since, lambda: now)
    end = now + _MILLISECOND if until is None else as_time("until", until, lambda: now)
    if start >= end:
        bound = "now" if until is None else "until"
        raise InvalidInputError(f"since: {start:%Y-%m-%dT%H:%M:%SZ} is not earlier than {bound}")
    return EventRange(start, end, _types(types))


def _types(given: object) -> tuple[str, ...]:
    if given is None:
        return ()
    types = given if isinstance(given, list | tuple | set | frozenset) else [given]
    if not all(isinstance(one, str) and one and is_text(one) for one in types):
        raise InvalidInputError(f"type: {given!r:.60} is not an event type or a list of them")
    return tuple(map(str, types))


def subscription_in(store: Store, tenant_id: str, sub_id: str) -> Subscription | None:
    """Return the subscription that applies to a tenant. Raises InvalidInputError if it is unreadable or a one-shot."""
    found = store.tenant(tenant_id).part(MongoSubscriptions).get([sub_id]).get(sub_id)
    if found is None:
        return None
    subscription = require_readable(found, tenant_id, sub_id)
    if subscription.consume_labels:
        raise InvalidInputError(
            f"subscription {sub_id!r} of tenant {tenant_id} is a one-shot, which cannot be backfilled because it "
            "consumes labels; add the label to a card again to run it"
        )
    return subscription


def require_subscription(store: Store, sub_id: str, tenant_ids: Iterable[str], place: str) -> None:
    """Raise unless the subscription is for all tenants or one of these has it, and it can be backfilled."""
    of_all = {one.sub_id: one for one in store.part(SharedSubscriptions).all()}
    exists = sub_id in of_all
    is_enabled = exists and of_all[sub_id].enabled
    for tenant_id in tenant_ids:
        if is_enabled:
            return
        if subscription := subscription_in(store, tenant_id, sub_id):
            exists = True
            is_enabled |= subscription.enabled
    if not exists:
        similar = get_close_matches(sub_id, of_all, n=1, cutoff=0.8)
        advice = f"did you mean {similar[0]!r}?" if similar else "for a new task with `on`, start its worker first"
        raise SubscriptionNotFoundError(f"there is no subscription {sub_id!r} in {place}; {advice}")
    if not is_enabled:
        is_declared = sub_id in of_all and of_all[sub_id].declared
        advice = "start a worker that declares it" if is_declared else "enable it first"
        raise InvalidInputError(f"subscription {sub_id!r} is not enabled in {place}; {advice}")


def count_by_former_subscriber(
    store: Tenant, declarations: Mapping[str, Declaration], sub_id: str, events: Sequence[Event]
) -> Counter[str]:
    """Count the events, given in order, that each other task of the service has had and no longer subscribes to."""
    counts: Counter[str] = Counter()
    own = declarations.get(sub_id)
    if own is None or not events:
        return counts
    matched = past_receivers(store, events)
    for event in events:
        backfilled = {name.sub_id for name in event.backfilled_launches}
        others = (matched[event.seq] | backfilled) - {sub_id}
        counts.update(one for one in others if one in declarations and _has_given_up(declarations[one], own, event))
    return counts


def _has_given_up(other: Declaration, own: Declaration, event: Event) -> bool:
    former = other.subscription
    if other.service.differs_from(own.service):
        return False
    if not former.enabled or mismatch(former, event.attributes) is not None:
        return True
    return any(one.sub_id == former.sub_id and one.moves(event.attributes) for one in own.subscription.predecessors)
