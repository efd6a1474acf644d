"""Dead letters of one tenant, or of all, as operators and applications list and settle them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from outbox_core.dead_letters.queries import WholeLetter, list_dead_letters, show_dead_letter
from outbox_core.dead_letters.resolve import RateLimiter, settle_dead_letters
from outbox_core.domain.callbacks import require_callbacks
from outbox_core.domain.dead_letter import (
    DeadFilter,
    LetterKind,
    operator_request,
    place_of,
    place_text,
    tenant_of,
)
from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.identity import require_id
from outbox_core.domain.observer import forbid_in_observer
from outbox_core.domain.settling import DEFAULT_RATE, SettleReport, Settling, require_rate

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from outbox_core.domain.dead_letter import DeadLetter, LetterGroup, Place
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store

_TENANTS_AT_ONCE = 100
_LETTERS_AT_ONCE = 500
MOST_LISTED = 10_000
_NEXT_MOMENT = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True)
class ListedLetters:
    """Letters, tenant by tenant, the longest dead first; `next_after` begins the next page, "" after the last."""

    letters: Sequence[DeadLetter]
    next_after: str


class DeadLetters:
    """What `Outbox.dead_letters(...)` returns: the letters that a filter finds, whenever it is asked.

    Every call may raise TransientError, and may then be made again. `by` says who asks and `why`: both are audited.
    """

    def __init__(self, store: Store, runtime: Runtime, tenant: str | None, asked: DeadFilter) -> None:
        """See `Outbox.dead_letters`."""
        self._store = store
        self._runtime = runtime
        self._tenant = None if tenant is None else require_id(tenant, "tenant")
        self._asked = asked

    @property
    def until(self) -> datetime | None:
        """Before when they were parked, None for whenever."""
        return self._asked.until

    def __iter__(self) -> Iterator[DeadLetter]:
        """Yield all of them, read in pages; what is parked or settled meanwhile may be among them or not."""
        for tenant in self._tenants(""):
            after: Place | None = None
            while True:
                page = list_dead_letters(self._store.tenant(tenant), self._asked, after=after, limit=_LETTERS_AT_ONCE)
                yield from page.letters
                if page.next is None:
                    break
                after = page.next

    def page(self, *, after: str = "", limit: int = 100) -> ListedLetters:
        """Return up to `limit` of them (10,000 at most) from `after`, a `next_after`, on."""
        _require_limit(limit)
        first, place = _begin(after)
        found: list[DeadLetter] = []
        for tenant in self._tenants(first):
            page = list_dead_letters(
                self._store.tenant(tenant),
                self._asked,
                after=place if tenant == first else None,
                limit=limit - len(found),
            )
            found += page.letters
            if page.next is not None:
                return ListedLetters(found, f"{tenant}@{place_text(page.next)}")
        return ListedLetters(found, "")

    def count(self) -> Mapping[str, Mapping[LetterGroup, int]]:
        """Return how many there are, by tenant, then by kind, bot (of deliveries: consumer) and error class.

        Counted by index keys: some seconds for a million.
        """
        counted = {tenant: self._count(tenant) for tenant in self._tenants("")}
        return {tenant: groups for tenant, groups in counted.items() if groups}

    def replay(
        self,
        *,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        dry_run: bool = False,
        progress: Callable[[SettleReport], object] | None = None,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Give each of them another chance: an effect a fresh budget of tries, an event another matching (O01).

        A delivery is observed again, alone, by its consumer's next poll. At most `rate` letters a second, in pages that
        each commit whole. What is parked after the call began, or after the filter's `until`, is left alone. The same
        call again goes on where one was cut short; give the report's `until` to leave out what has failed since. With
        `dry_run` nothing is written, and `settled` says how many it would be. `progress` is called with the report so
        far; `stopping` is asked between pages, and ends it where it says True.
        """
        if dry_run:
            return self._counted(by, why, rate)
        return self._settle(Settling.REPLAY, by, why, rate, progress, stopping)

    def discard(
        self,
        *,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        dry_run: bool = False,
        progress: Callable[[SettleReport], object] | None = None,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Settle each of them without running anything; otherwise as `replay`."""
        if dry_run:
            return self._counted(by, why, rate)
        return self._settle(Settling.DISCARD, by, why, rate, progress, stopping)

    def _settle(
        self,
        settling: Settling,
        by: str,
        why: str,
        rate: int,
        progress: Callable[[SettleReport], object] | None,
        stopping: Callable[[], bool] | None,
    ) -> SettleReport:
        require_callbacks(progress=progress)
        said, paced = operator_request(by, why, self._runtime.entropy.token()), require_rate(rate)
        forbid_in_observer(f"{settling.value} dead letters")
        asked, runtime = self._bounded(), _stopped_by(stopping, self._runtime)
        report, pace = SettleReport(until=asked.until), RateLimiter(runtime, paced)
        for tenant in self._tenants(""):
            before = report

            def tell(so_far: SettleReport, before: SettleReport = before) -> None:
                if progress is not None:
                    progress(before + so_far)

            store = self._store.tenant(tenant)
            report += settle_dead_letters(store, runtime, settling, said, asked, pace=pace, tell=tell)
            if not report.ended:
                break
        return report

    def _counted(self, by: str, why: str, rate: int) -> SettleReport:
        operator_request(by, why, self._runtime.entropy.token())
        require_rate(rate)
        bounded = self._bounded()
        counted = DeadLetters(self._store, self._runtime, self._tenant, bounded).count()
        return SettleReport(settled=sum(sum(groups.values()) for groups in counted.values()), until=bounded.until)

    def _bounded(self) -> DeadFilter:
        """Return the filter with an end: now at the latest; a letter of this very moment is one of them."""
        now = self._store.maintenance.now() + _NEXT_MOMENT
        return replace(self._asked, until=min(self._asked.until or now, now))

    def _count(self, tenant: str) -> Mapping[LetterGroup, int]:
        store = self._store.tenant(tenant)
        return {**store.effects.dead_counts(self._asked), **store.consumers.dead_counts(self._asked)}

    def _tenants(self, first: str) -> Iterator[str]:
        """Yield the tenants that are asked for, from `first` on."""
        if self._tenant is not None:
            if first <= self._tenant:
                yield self._tenant
            return
        if first:
            yield first
        after = first
        while page := self._store.maintenance.dead_tenants(after, _TENANTS_AT_ONCE):
            yield from page
            after = page[-1]


def _stopped_by(stopping: Callable[[], bool] | None, runtime: Runtime) -> Runtime:
    """Return surroundings that are to stop where `stopping` says so, too."""
    require_callbacks(stopping=stopping)
    return runtime if stopping is None else replace(runtime, stopping=lambda: stopping() or runtime.stopping())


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
    """Return what these terms ask for; raise InvalidInputError where one is none, or two exclude one another."""
    kinds = _kinds(kind)
    for name, text in (("bot", bot), ("subscription", subscription), ("consumer", consumer)):
        if text is not None:
            require_id(text, name)
    if consumer and (bot or subscription):
        raise InvalidInputError("consumer: a delivery has no bot and no subscription; ask for one or the other")
    if error_class is not None:
        _require_line("error_class", error_class)
    asked = DeadFilter(
        kinds=kinds,
        bot_id=bot or "",
        sub_id=subscription or "",
        consumer_id=consumer or "",
        error_class=error_class or "",
        since=_instant("since", since),
        until=_instant("until", until),
    )
    if kinds and not any(map(asked.asks_for, kinds)):
        raise InvalidInputError("kind: a delivery has a consumer, and no other letter has; ask for one or the other")
    return asked


def settle_letters(  # noqa: PLR0913 - as DeadLetters.replay
    store: Store,
    runtime: Runtime,
    settling: Settling,
    letter_ids: Sequence[str],
    *,
    by: str,
    why: str,
    rate: int,
    stopping: Callable[[], bool] | None = None,
) -> SettleReport:
    """Settle the letters that are named, of whatever tenants; LetterNotFoundError before anything is written.

    One that is not dead any more counts as `taken`.
    """
    said, runtime = operator_request(by, why, runtime.entropy.token()), _stopped_by(stopping, runtime)
    pace = RateLimiter(runtime, require_rate(rate))
    forbid_in_observer(f"{settling.value} dead letters")
    found = [whole_letter(store, letter_id).letter for letter_id in letter_ids]
    letters = {letter.letter_id: letter for letter in found}.values()
    report = SettleReport()
    for tenant in sorted({letter.tenant_id for letter in letters}):
        own = [letter for letter in letters if letter.tenant_id == tenant]
        report += settle_dead_letters(store.tenant(tenant), runtime, settling, said, own, pace=pace)
        if not report.ended:
            break
    return report


def whole_letter(store: Store, letter_id: str) -> WholeLetter:
    """Return a letter by its id; raise LetterNotFoundError, or InvalidInputError for what is no id of one."""
    if not isinstance(letter_id, str):
        raise InvalidInputError(f"{letter_id!r:.80} is no id of a dead letter")
    return show_dead_letter(store.tenant(tenant_of(letter_id)), letter_id)


def _begin(after: object) -> tuple[str, Place | None]:
    """Return with which tenant a page begins, and from where there."""
    if not isinstance(after, str):
        raise InvalidInputError(f"after: {after!r:.60} is no place in a list of dead letters")
    if not after:
        return "", None
    tenant, _, place = after.partition("@")
    return require_id(tenant, "after"), place_of(place)


def _kinds(kind: object) -> frozenset[LetterKind]:
    if not isinstance(kind, str | list | tuple | set | frozenset):
        raise InvalidInputError(f"kind: {kind!r:.40} must be one of {', '.join(LetterKind)}, or a list of them")
    kinds = [kind] if isinstance(kind, str) else kind
    for one in kinds:
        if not isinstance(one, str) or one not in set(LetterKind):
            raise InvalidInputError(f"kind: {one!r:.40} must be one of {', '.join(LetterKind)}")
    return frozenset(LetterKind(one) for one in kinds)


def _require_limit(limit: object) -> None:
    if isinstance(limit, bool) or not isinstance(limit, int) or not 1 <= limit <= MOST_LISTED:
        raise InvalidInputError(f"limit: {limit!r:.40} must be a whole number from 1 to {MOST_LISTED}")


def _require_line(name: str, text: object) -> None:
    if not isinstance(text, str) or not text or not text.isprintable():
        raise InvalidInputError(f"{name}: {text!r:.80} must be text on one line")


def _instant(name: str, moment: object) -> datetime | None:
    if moment is None:
        return None
    if not isinstance(moment, datetime) or moment.tzinfo is None:
        raise InvalidInputError(f"{name}: {moment!r:.60} must be a time with its zone, as datetime(…, tzinfo=UTC)")
    try:
        told = moment.astimezone(UTC)
    except OverflowError:
        raise InvalidInputError(f"{name}: {moment!r:.60} is no time that can be told in UTC") from None
    # As stored times are: a finer one would stand between two of them.
    return told.replace(microsecond=told.microsecond // 1_000 * 1_000)
