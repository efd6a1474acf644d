"""Look for the rows that events are owed, and at those that stand under their keys besides."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.domain.audit_report import Fault, Finding, may_have_run
from outbox_core.domain.dead_letter import SETTLED_BY_OPERATORS
from outbox_core.domain.effect import DEAD_EVENT, LAUNCH, PROJECTION, key_of
from outbox_core.domain.event import Event
from outbox_core.domain.identity import join_key, split_key
from outbox_core.domain.limits import DONE_TTL
from outbox_core.domain.subscription import Subscription, mismatch

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.audit.log import Expected
    from outbox_core.domain.effect import NewEffect
    from outbox_core.ports.effect_outbox import Made
    from outbox_core.ports.store import TenantStore

STANDING, RAN, LEFT, SETTLED = "standing", "ran", "left", "settled"
RACED, REMATCHED = "raced", "rematched"
_MARGIN = timedelta(hours=1)
"""How much sooner a row may have left than the times say: a server's clock may have been set."""

_AT_ONCE = 1_000
_MOST_KNOWN = 1_000


class EffectAuditor:
    """One audit's look at rows; `rows` counts those with which all is well, by why."""

    def __init__(self, store: TenantStore) -> None:
        self.rows: Counter[str] = Counter()
        self._store = store
        self._versions: dict[str, Sequence[Subscription]] = {}

    def seek(self, expected: Sequence[Expected], now: datetime) -> Iterator[Finding]:
        """Yield what is wrong with the rows of these numbers, in a read or two for each thousand of them."""
        chunk: list[Expected] = []
        owed = 0
        for one in expected:
            chunk.append(one)
            owed += max(1, len(one.rows))
            if owed >= _AT_ONCE:
                yield from self._seek(chunk, now)
                chunk, owed = [], 0
        yield from self._seek(chunk, now)

    def _seek(self, chunk: Sequence[Expected], now: datetime) -> Iterator[Finding]:
        events = {one.entry.event_id: one for one in chunk if isinstance(one.entry, Event)}
        dead = [row.document_id for one in chunk for row, _since in one.rows.values() if row.kind == DEAD_EVENT]
        if not events and not dead:
            return
        made = {row.effect_id: row for row in self._store.effects.made(events, dead)}
        absent: list[tuple[Expected, NewEffect, datetime | None]] = []
        for one in chunk:
            for effect_id, (owed, since) in one.rows.items():
                row = made.pop(effect_id, None)
                if row is None:
                    absent.append((one, owed, since))
                elif (altered := _differences(row, owed)) is None:
                    self.rows[STANDING] += 1
                else:
                    yield self._of_row(Fault.ROW_ALTERED, row, one, f"its {altered} is not what it was made with")
        for row in made.values():
            parts = split_key(row.effect_id)
            besides = events.get(join_key(*parts[1:-1])) or events.get(parts[1])
            if besides is not None:
                yield from self._besides(row, besides)
        yield from self._gone(absent, now)

    def _gone(self, absent: Sequence[tuple[Expected, NewEffect, datetime | None]], now: datetime) -> Iterator[Finding]:
        launches = [owed.effect_id for _one, owed, _since in absent if may_have_run(owed)]
        finished = self._store.effects.finished_runs(launches) if launches else frozenset()
        young: list[tuple[NewEffect, datetime]] = []
        for one, owed, since in absent:
            if owed.effect_id in finished:
                self.rows[RAN] += 1
            elif (stood_from := _stood_from(one, since)) is None or now - stood_from >= DONE_TTL - _MARGIN:
                self.rows[LEFT] += 1
            else:
                young.append((owed, stood_from))
        named = [owed.effect_id for owed, _stood_from in young]
        settled = self._store.audit.subjects(SETTLED_BY_OPERATORS, named) if named else frozenset()
        for owed, stood_from in young:
            if owed.effect_id in settled:
                self.rows[SETTLED] += 1
            else:
                what = f"the launch of {owed.bot_id} by {owed.sub_id}" if owed.kind == LAUNCH else f"the {owed.kind}"
                text = f"{what} was owed since {stood_from:%Y-%m-%d %H:%M:%SZ}, and is not there"
                yield Finding(
                    fault=Fault.ROW_MISSING,
                    tenant_id=owed.tenant_id,
                    first_seq=owed.seq,
                    last_seq=owed.seq,
                    text=text,
                    effect_id=owed.effect_id,
                    event_id=owed.event_id,
                    owed=owed,
                )

    def _besides(self, row: Made, one: Expected) -> Iterator[Finding]:
        """Judge a row that no entry of the journal owes, under the key of an event that is in the log."""
        event = one.entry
        tenant_id = self._store.tenant_id
        if not isinstance(event, Event):
            return
        if key_of(row.kind, tenant_id, row.event_id, row.sub_id) != row.effect_id:
            yield self._of_row(Fault.ROW_ALTERED, row, one, "its key is not that of its kind, event and subscription")
        elif row.seq != event.seq or row.attributes != event.attributes:
            what = "number" if row.seq != event.seq else "event's attributes"
            yield self._of_row(Fault.ROW_ALTERED, row, one, f"its {what} is not what it was made with")
        elif (one.judged or one.parked) and not self._may_be_owed(row, event):
            text = "no rule of then owed it, nor any version of its rule that was kept"
            yield self._of_row(Fault.ROW_UNOWED, row, one, text)
        elif one.parked:
            self.rows[REMATCHED] += 1
        elif one.judged:
            self.rows[RACED] += 1

    def _may_be_owed(self, row: Made, event: Event) -> bool:
        """Say whether a batch that did not count may have made the row.

        Its drain died, or came second, and the rules or the bindings were changed in between.
        """
        if row.kind == PROJECTION:
            return event.attributes.tells_of_move
        return any(
            not rule.horizon.covers(event.seq) and mismatch(rule, event.attributes) is None
            for rule in self._versions_of(row.sub_id)
        )

    def _versions_of(self, sub_id: str) -> Sequence[Subscription]:
        """Return every version of a rule that is known: a batch's rules are kept before rows are made by them."""
        if sub_id not in self._versions:
            if len(self._versions) >= _MOST_KNOWN:
                self._versions.clear()
            current = self._store.subscriptions.get([sub_id]).get(sub_id)
            kept = self._store.subscriptions.versions(sub_id)
            self._versions[sub_id] = [*kept, *([current] if isinstance(current, Subscription) else [])]
        return self._versions[sub_id]

    def _of_row(self, fault: Fault, row: Made, one: Expected, text: str) -> Finding:
        return Finding(
            fault=fault,
            tenant_id=self._store.tenant_id,
            first_seq=one.entry.seq,
            last_seq=one.entry.seq,
            text=text,
            effect_id=row.effect_id,
            event_id=row.event_id,
        )


def _stood_from(one: Expected, since: datetime | None) -> datetime | None:
    """Return since when a row may have stood, None where it is not known.

    A drain that died before its cursor moved, and one of before the cursor was set back, made it sooner than the
    journal tells, though never before its event was there.
    """
    return min(since, one.entry.recorded_at) if since is not None and isinstance(one.entry, Event) else since


def _differences(row: Made, owed: NewEffect) -> str | None:
    """Return what of a row is not as it was made, None where all is; of a dead event its number and kind are asked."""
    asked: Mapping[str, tuple[object, object]] = {
        "number": (row.seq, owed.seq),
        "kind": (row.kind or LAUNCH, owed.kind),
        **(
            {}
            if owed.kind == DEAD_EVENT
            else {
                "event id": (row.event_id, owed.event_id),
                "subscription": (row.sub_id, owed.sub_id),
                "event's attributes": (row.attributes, owed.attributes),
            }
        ),
    }
    return next((name for name, (stands, made) in asked.items() if stands != made), None)
