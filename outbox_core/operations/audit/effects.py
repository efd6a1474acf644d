"""Find missing, altered and unexpected effects."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, split_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.effects.dead_letters import SETTLED_BY_OPERATORS
from outbox_core.effects.model import DEAD_EVENT, LAUNCH, PROJECTION, key_of
from outbox_core.events.model import Event
from outbox_core.events.subscriptions import Subscription, mismatch
from outbox_core.operations.audit.report import Fault, Finding, may_have_run

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.effects.model import NewEffect
    from outbox_core.effects.store import CreatedEffect
    from outbox_core.operations.audit.log import Expected
    from outbox_core.store import TenantStore

STANDING, RAN, LEFT, SETTLED = "standing", "ran", "left", "settled"
RACED, REMATCHED = "raced", "rematched"
_MARGIN = timedelta(hours=1)
"""Allowance for server clock adjustments when deciding whether an effect may have expired."""

_AT_ONCE = 1_000
_CACHE_SIZE = 1_000


class EffectAuditor:
    """Checks effects for one audit. `rows` counts the effects that passed, by reason."""

    def __init__(self, store: TenantStore, floor: int = 0) -> None:
        self._pruned = range(1, floor + 1)  # An effect can outlast its event, whose id may then be reused.
        self.rows: Counter[str] = Counter()
        self._store = store
        self._versions: dict[str, Sequence[Subscription]] = {}

    def seek(self, expected: Sequence[Expected], now: datetime) -> Iterator[Finding]:
        """Yield findings for these entries' effects, using one or two reads per thousand effects."""
        chunk: list[Expected] = []
        count = 0
        for item in expected:
            chunk.append(item)
            count += max(1, len(item.rows))
            if count >= _AT_ONCE:
                yield from self._check_chunk(chunk, now)
                chunk, count = [], 0
        yield from self._check_chunk(chunk, now)

    def check_task(self, row: CreatedEffect) -> Iterator[Finding]:
        """Check a task against its key. No other record of it exists, so a deleted task cannot be detected."""
        tenant_id = self._store.tenant_id
        if key_of(row.kind, tenant_id, row.event_id, row.sub_id) == row.effect_id:
            self.rows[STANDING] += 1
            return
        text = "its key does not match its kind and task id"
        yield Finding(
            fault=Fault.ROW_ALTERED, tenant_id=tenant_id, first_seq=0, last_seq=0, text=text, effect_id=row.effect_id
        )

    def _check_chunk(self, chunk: Sequence[Expected], now: datetime) -> Iterator[Finding]:
        events = {item.entry.event_id: item for item in chunk if isinstance(item.entry, Event)}
        dead = [row.document_id for item in chunk for row, _since in item.rows.values() if row.kind == DEAD_EVENT]
        if not events and not dead:
            return
        stored = {row.effect_id: row for row in self._store.effects.made(events, dead)}
        absent: list[tuple[Expected, NewEffect, datetime | None]] = []
        for item in chunk:
            for effect_id, (effect, since) in item.rows.items():
                row = stored.pop(effect_id, None)
                if row is None:
                    absent.append((item, effect, since))
                elif (altered := _differences(row, effect)) is None or (row.seq or 0) in self._pruned:
                    self.rows[STANDING] += 1
                else:
                    yield self._finding(Fault.ROW_ALTERED, row, item, f"the effect's {altered} changed after creation")
        for row in stored.values():
            parts = split_key(row.effect_id)
            owner = events.get(join_key(*parts[1:-1])) or events.get(parts[1])
            if owner is not None and (row.seq or 0) not in self._pruned:
                yield from self._check_unexpected(row, owner)
        yield from self._check_absent(absent, now)

    def _check_absent(
        self, absent: Sequence[tuple[Expected, NewEffect, datetime | None]], now: datetime
    ) -> Iterator[Finding]:
        launches = [effect.effect_id for _item, effect, _since in absent if may_have_run(effect)]
        finished = self._store.effects.finished_runs(launches) if launches else frozenset()
        recent: list[tuple[NewEffect, datetime]] = []
        for item, effect, since in absent:
            if effect.effect_id in finished:
                self.rows[RAN] += 1
            elif (earliest := _earliest_creation(item, since)) is None or now - earliest >= DONE_TTL - _MARGIN:
                self.rows[LEFT] += 1
            else:
                recent.append((effect, earliest))
        effect_ids = [effect.effect_id for effect, _earliest_creation in recent]
        settled = self._store.audit.subjects(SETTLED_BY_OPERATORS, effect_ids) if effect_ids else frozenset()
        for effect, earliest in recent:
            if effect.effect_id in settled:
                self.rows[SETTLED] += 1
            else:
                what = (
                    f"the launch of {effect.bot_id} by {effect.sub_id}"
                    if effect.kind == LAUNCH
                    else f"the {effect.kind}"
                )
                text = f"{what} is missing (expected since {earliest:%Y-%m-%d %H:%M:%SZ})"
                yield Finding(
                    fault=Fault.ROW_MISSING,
                    tenant_id=effect.tenant_id,
                    first_seq=effect.seq,
                    last_seq=effect.seq,
                    text=text,
                    effect_id=effect.effect_id,
                    event_id=effect.event_id,
                    owed=effect,
                )

    def _check_unexpected(self, row: CreatedEffect, item: Expected) -> Iterator[Finding]:
        """Check an effect whose event is in the log, but which no journal entry requires."""
        event = item.entry
        tenant_id = self._store.tenant_id
        if not isinstance(event, Event):
            return
        if key_of(row.kind, tenant_id, row.event_id, row.sub_id) != row.effect_id:
            yield self._finding(Fault.ROW_ALTERED, row, item, "its key does not match its kind, event and subscription")
        elif row.seq != event.seq or row.attributes != event.attributes:
            what = "sequence number" if row.seq != event.seq else "event attributes"
            yield self._finding(Fault.ROW_ALTERED, row, item, f"the effect's {what} changed after creation")
        elif (item.judged or item.parked) and not self._could_have_matched(row, event):
            text = "neither the subscriptions at drain time nor any stored version account for this effect"
            yield self._finding(Fault.ROW_UNOWED, row, item, text)
        elif item.parked:
            self.rows[REMATCHED] += 1
        elif item.judged:
            self.rows[RACED] += 1

    def _could_have_matched(self, row: CreatedEffect, event: Event) -> bool:
        """Return whether an uncommitted batch could have created the effect.

        This happens if a drain crashes or loses a race, and subscriptions or bindings change before the next drain.
        """
        if row.kind == PROJECTION:
            return event.attributes.tells_of_move
        return any(
            not rule.horizon.covers(event.seq) and mismatch(rule, event.attributes) is None
            for rule in self._versions_of(row.sub_id)
        )

    def _versions_of(self, sub_id: str) -> Sequence[Subscription]:
        """Return all known versions of a subscription. A drain stores them before it creates effects."""
        if sub_id not in self._versions:
            if len(self._versions) >= _CACHE_SIZE:
                self._versions.clear()
            current = self._store.subscriptions.get([sub_id]).get(sub_id)
            kept = self._store.subscriptions.versions(sub_id)
            self._versions[sub_id] = [*kept, *([current] if isinstance(current, Subscription) else [])]
        return self._versions[sub_id]

    def _finding(self, fault: Fault, row: CreatedEffect, item: Expected, text: str) -> Finding:
        return Finding(
            fault=fault,
            tenant_id=self._store.tenant_id,
            first_seq=item.entry.seq,
            last_seq=item.entry.seq,
            text=text,
            effect_id=row.effect_id,
            event_id=row.event_id,
        )


def _earliest_creation(item: Expected, since: datetime | None) -> datetime | None:
    """Return the earliest time at which an effect could have been created, or None if unknown.

    After a crashed drain or a cursor rewind, an effect can predate its journal entry, but never its event.
    """
    return min(since, item.entry.recorded_at) if since is not None and isinstance(item.entry, Event) else since


def _differences(row: CreatedEffect, effect: NewEffect) -> str | None:
    """Return the first altered field, or None. For dead events, compare only the sequence number and kind."""
    fields: Mapping[str, tuple[object, object]] = {
        "sequence number": (row.seq, effect.seq),
        "kind": (row.kind or LAUNCH, effect.kind),
        **(
            {}
            if effect.kind == DEAD_EVENT
            else {
                "event id": (row.event_id, effect.event_id),
                "subscription": (row.sub_id, effect.sub_id),
                "event attributes": (row.attributes, effect.attributes),
            }
        ),
    }
    return next((name for name, (actual, expected) in fields.items() if actual != expected), None)
