"""Let the keys of a tenant take turns, in the cyclic order of their digests.

The first calls of a backlog may all have one key. A claim therefore also reads the calls of the keys that follow the
one that this process served last. That position never passes a key that was not read, so a waiting key gets a start
after about one claim for each other waiting key. It is not stored, and losing it only changes the order.

A claim parks the calls of the full keys that it reads, which is too slow if thousands of keys are full. After a search
has found only full keys, the tenant's next search therefore also *skims*: it reads many more calls with their limiters,
and keeps only those whose keys have room. The others stay in the queue until a later round parks them.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.engine.limits.charges import read_charges
from outbox_core.engine.model.stored import StoredEffect

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.common.system import Clock
    from outbox_core.engine.limits.backlogs import Backlog
    from outbox_core.engine.limits.choice import Candidate
    from outbox_core.engine.limits.claiming.reading import Reading
    from outbox_core.engine.limits.lines import Row
    from outbox_core.engine.limits.quotas import Quota

_MAX_TENANTS = 10_000
_AFTER_ALL_KEYS = "~"

_SKIMMED_LIMITERS = 2_000
_SKIMMED_PERMITS = 10_000


def _skim_size(keyed: Sequence[Quota]) -> int:
    """Return how many calls a skim reads. A limiter is read with the call of each permit, and lasting ones add up."""
    permits = sum(quota.concurrency or 0 for quota in keyed if quota.is_lasting)
    return min(_SKIMMED_LIMITERS // len(keyed), _SKIMMED_PERMITS // max(1, permits))


class KeyTurns:
    """The turns of keys in one claim. The task's first limit with `per_key` decides what a call's key is."""

    def __init__(self, reading: Reading, last_keys: dict[str, str], backlog: Backlog, clock: Clock) -> None:
        """`last_keys` is that of the planned queue's `Backlog`. Claims that read only lines thus have their own."""
        self._reading = reading
        self._clock = clock
        self._last_keys = last_keys
        self._passing_ids = backlog.passing_ids
        self._skimming = backlog.skimming
        self._keyed = [use.limit.quota for use in reading.rules.flow.uses if use.limit.per_key]
        self._quota = self._keyed[0] if self._keyed else None
        self._read_to: dict[str, str] = {}
        """The last digest that a search has read, for its tenant."""
        self._has_wrapped = False

    def search(self, tenant_ids: Sequence[str], size: int) -> Sequence[Row]:
        """Return the calls of the next keys of one tenant: the one whose position was moved longest ago.

        While that tenant's searches are passing full keys, it skims further keys. It also adds the calls that need not
        wait for their turn: those of the newest keys, and those of the next keys of the task's other limits.
        """
        reading = self._reading
        quota = self._quota
        if quota is None or reading.first.is_complete or not tenant_ids:
            return ()
        order = {one: index for index, one in enumerate(self._last_keys)} if len(tenant_ids) > 1 else {}
        tenant_id = min(tenant_ids, key=lambda one: order.get(one, -1))
        is_passing = tenant_id in self._passing_ids
        self._passing_ids.discard(tenant_id)
        began_at = self._clock.monotonic()
        skims = is_passing and not self._skimming.wait_s(began_at)
        limit = max(size, _skim_size(self._keyed)) if skims else size
        after = self._last_keys.get(tenant_id, "")
        rows = reading.surveys.of_later_keys(reading.source, tenant_id, quota.key, after, limit, reading.now)
        self._has_wrapped = not rows
        if after and not rows:
            self._last_keys[tenant_id] = ""
            rows = reading.surveys.of_later_keys(reading.source, tenant_id, quota.key, "", limit, reading.now)
        self._read_to[tenant_id] = self._digest(rows[-1]) if rows else _AFTER_ALL_KEYS
        if not is_passing:
            return rows
        found = list(rows[:size])
        if rows:
            newest = reading.surveys.of_newest_keys(reading.source, tenant_id, quota.key, size, limit, reading.now)
            found += newest[:size]
            found += [row for other in self._keyed[1:] for row in self._search_other(tenant_id, other, size)]
            skimmed = newest[size:]
        else:  # The index `key_turns` is pending. The older index `keyed` has the keys of all tenants together.
            skimmed = self._search_other(tenant_id, quota, limit, of_all_tenants=True) if skims else ()
        if skims:
            open_ids = reading.with_open_keys([*rows[size:], *skimmed])
            later = [row for row in rows[size:] if row["_id"] in open_ids]
            if len(later) > size:
                self._read_to[tenant_id] = self._digest(later[size - 1])
            found += [*later[:size], *[row for row in skimmed if row["_id"] in open_ids][:size]]
            self._skimming.note(began_at, self._clock.monotonic(), is_busy=False)
        return found

    def _search_other(self, tenant_id: str, quota: Quota, size: int, *, of_all_tenants: bool = False) -> Sequence[Row]:
        """Return a tenant's calls of the next keys of a limit, from a position that does not affect the turns.

        One full key of another limit, such as a host, can block the calls of any number of keys.
        """
        reading = self._reading
        position = join_key(tenant_id, quota.key)
        after = self._last_keys.pop(position, "")
        searched_id = None if of_all_tenants else tenant_id
        rows = reading.surveys.of_later_keys(reading.source, searched_id, quota.key, after, size, reading.now)
        if rows:
            self._last_keys[position] = quota.digest_in(read_charges(rows[-1]))
        return [row for row in rows if row["tenant_id"] == tenant_id]

    def in_order(self, tenant_id: str, rows: Sequence[Row]) -> Sequence[Row]:
        """Sort a tenant's calls by priority, then each key's first call before any second one, and then by turn.

        They are given in claim order. In a short queue, that order replaces the turns until a key has been served,
        and whenever no key has two calls. Keys that the search has not reached come last, or the oldest calls, which
        every claim reads, would take the turns of the keys that were not read.
        """
        if self._quota is None:
            return rows
        digests = list(map(self._digest, rows))
        may_repeat = tenant_id in self._last_keys and len(set(digests)) < len(rows)
        has_turns = may_repeat or not self._reading.first.is_complete
        counts: Counter[str] = Counter()
        order = {}
        for row, digest in zip(rows, digests, strict=True):
            counts[digest] += 1
            turn = self._turn(tenant_id, digest)
            is_unreached = self._is_unreached(tenant_id, digest)
            order[row["_id"]] = StoredEffect(row).rank, is_unreached, counts[digest], has_turns and turn
        return sorted(rows, key=lambda row: order[row["_id"]])

    def advance(self, started: Collection[Candidate]) -> bool:
        """Move past the keys that were served or are full. Returns whether only full keys were read, and more follow.

        A tenant's position stays if it was not searched, and a backlog may hide some of its keys.
        """
        reading = self._reading
        hiding_ids = {call.tenant_id for call in reading.calls.values() if not (call.line or reading.first.is_complete)}
        served_ids = [call.tenant_id for call in started if self._quota and call.tenant_id not in hiding_ids]
        has_passed_full_keys = False
        for tenant_id in dict.fromkeys((*self._read_to, *served_ids)):
            own = [call for call in reading.calls.values() if call.tenant_id == tenant_id]
            served = [self._turn(tenant_id, self._digest(call.row)) for call in own if call in started]
            searched = (call for call in own if not self._is_unreached(tenant_id, self._digest(call.row)))
            if tenant_id in self._read_to and all(call not in started and call.has_full_key for call in searched):
                self._passing_ids.add(tenant_id)
            if not served and any(call.has_open_keys for call in own):
                continue
            bounds = [max(served)] if served else []
            if tenant_id in self._read_to:
                bounds.append(self._turn(tenant_id, self._read_to[tenant_id]))
            _is_next_round, digest = min(bounds)
            self._last_keys.pop(tenant_id, None)
            self._last_keys[tenant_id] = digest
            has_passed_full_keys |= not served
        while len(self._last_keys) > _MAX_TENANTS:
            del self._last_keys[next(iter(self._last_keys))]
        if len(self._passing_ids) > _MAX_TENANTS:
            self._passing_ids.clear()
        return has_passed_full_keys and not self._has_wrapped

    def _is_unreached(self, tenant_id: str, digest: str) -> bool:
        """Return whether a tenant was searched, and the search has ended before the turn of a key."""
        read_to = self._read_to.get(tenant_id)
        return read_to is not None and self._turn(tenant_id, digest) > self._turn(tenant_id, read_to)

    def _turn(self, tenant_id: str, digest: str) -> tuple[bool, str]:
        """Return the key by which digests are sorted in the order of their next turns."""
        return digest <= self._last_keys.get(tenant_id, ""), digest

    def _digest(self, row: Row) -> str:
        return self._quota.digest_in(read_charges(row)) if self._quota else ""
