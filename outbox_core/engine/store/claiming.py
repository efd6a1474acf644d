"""Claim due effects on MongoDB, and release claimed ones.

A claim has up to three steps:

1. Read the candidates, which are the first due effects of a queue.
2. Write a new `claim_id` and a lease to the chosen candidates that are still pending and due.
3. Read back the effects that have the `claim_id`, unless the write has already shown which they are.

Only the second step decides who gets an effect. If workers A and B both read `send_invoice` as a candidate and A writes
first, B's write does not match it. If A then dies, `leases.py` makes the call pending when its lease has expired.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import bson
import pymongo
from bson.raw_bson import RawBSONDocument

from outbox_core.common.ids import join_key
from outbox_core.common.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME
from outbox_core.common.payload import stored_ids
from outbox_core.engine.limits.charges import unchanged_charges
from outbox_core.engine.model import states
from outbox_core.engine.model.effect import MALFORMED_ROW, SUSPECT_ATTEMPTS, Claim, Effect
from outbox_core.engine.model.leases import LOCKING_CLAIM
from outbox_core.engine.model.order import EPOCH, batchable_ids, candidate_limit, in_run_order, select_candidates
from outbox_core.engine.model.outcomes import TransitionValues, bounded
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import LINEARIZABLE, TOLERANT
from outbox_core.engine.mongo.decoding import why_invalid
from outbox_core.engine.mongo.documents import decode, decode_leniently, ids_of, raw
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, CLAIM_ORDER, LIVE_STATES
from outbox_core.engine.mongo.locks import claimable, locked_among
from outbox_core.engine.pauses.store.pauses_mongo import unrunnable_filter
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS, decode_effect
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.engine.store.runs_codec import LAUNCHED, split_launch_id
from outbox_core.engine.store.transitions_codec import (
    DUE,
    MALFORMED,
    NOW,
    UNPARKED,
    edge_filter,
    edge_update,
    entering,
    own_entry,
)
from outbox_core.errors import AccessDeniedError, TransientError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.model.effect import Reservation
    from outbox_core.engine.model.work_kind import WorkKind
    from outbox_core.engine.pauses.scopes import Unrunnable


_Returned = list[RawBSONDocument] | int
"""The result of a claim's write: the claimed documents, or only their number if they must be read back."""

_SINGLE_WINDOW = 16
"""How many candidates a claim of one effect reads. It claims the first free one, so concurrent claims rarely fail."""

_DUE_MS = {"$convert": {"input": "$not_before", "to": "long", "onError": None}}
_CANDIDATE = {"runs_alone": 1, "now": NOW, "due_ms": _DUE_MS}
_SEARCHED = 2_000
"""How many effects are searched at each end of a queue when some tasks must be skipped."""

_READ_BACK_DELAY = 0.25


def _split_at_tie(chosen: Sequence[Any], candidates: Sequence[Mapping[str, Any]]) -> list[Sequence[Any]]:
    """Split the ids into the groups that a claim of one effect tries, one after the other.

    The queue's index lists effects that are due in the same millisecond in the order in which they were stored, but the
    claim's write sorts them by id. To keep the stored order, the first group ends with the first effect of a tie. The
    second group is tried only if other workers have claimed all of the first.
    """
    due_times = [candidate.get("due_ms") for candidate in candidates if candidate["_id"] in chosen]
    for count, (earlier, later) in enumerate(pairwise(due_times), start=1):
        if earlier == later:
            return [chosen[:count], chosen[count:]]
    return [chosen]


class Claiming(EffectCollections):
    """The methods that claim and release effects."""

    def claim_due(  # noqa: PLR0913 - keyword options
        self,
        limit: int,
        *,
        worker: str,
        lease: timedelta,
        crowded: bool = False,
        queue: str = "",
        default_queue: str = "",
        reserved: Reservation | None = None,
        suspects: bool = True,
        skipped: Collection[Unrunnable] = (),
        slowed: Collection[WorkKind] = (),
    ) -> Claim:
        """Claim up to `limit` due pending effects of a stored queue under a new `claim_id`, by rank and due time.

        The effects under the name `default_queue` and those that are stored without a name are one queue.

        If the first effect was reclaimed, it is claimed alone, so that an effect that kills its worker does not
        interrupt the same other effects each time (E28). Otherwise the claim is filled with effects that were not
        reclaimed. The claim omits the `skipped` tasks and the `slowed` work. If `suspects` is false, it also omits the
        effects that have `is_suspect`.

        `crowded` reduces contention between workers: if four times `limit` effects are due, an eighth of the claim is
        the oldest ones and the rest is a sample. `Claim.lost` reports contention.

        Undecodable effects are dead-lettered without blocking the rest. If nothing is due, the effects that can never
        become due are dead-lettered. `Claim.dead_lettered` counts both. If the response to the write is lost, the
        method finds out what it has claimed before it returns.

        With `reserved`, the candidates were chosen beforehand. The claim then changes nothing if it reaches the server
        more than CLAIM_ARRIVAL after the reservation.
        """
        claim_id = reserved.claim_id if reserved else self._entropy.token()
        window = _SINGLE_WINDOW if limit == 1 else candidate_limit(limit, crowded=crowded)
        may_be_parked = reserved is not None and reserved.may_be_parked
        in_queue = one_queue(queue, default_queue, with_parked=may_be_parked)
        candidates = (
            self._unlocked(reserved)
            if reserved
            else self._candidates(window, in_queue, skipped, slowed, suspects=suspects)
        )
        read_at = self._clock.monotonic()
        if not candidates:
            # MongoDB compares a missing or mistyped `not_before` as always or never due (E45).
            dead_lettered = 0 if self._others else self._dead_letter_never_due()
            return Claim(
                claim_id=claim_id,
                worker=worker,
                effects=(),
                claimed_at=EPOCH,
                lease_ends=0.0,
                more=False,
                dead_lettered=dead_lettered,
            )
        batchable = batchable_ids(candidates)
        crowded = crowded and len(candidates) == window
        chosen = batchable if limit == 1 else select_candidates(batchable, limit, claim_id, crowded=crowded)
        wanted = min(limit, len(chosen))
        now = reserved.at if reserved else candidates[0]["now"]
        sent_at = self._clock.monotonic()
        unclear = False
        returned: _Returned = 0
        values = TransitionValues(claim_id=claim_id, worker=worker, duration=lease)
        update = edge_update(states.CLAIM, values)
        if reserved and reserved.is_batch:
            update[0]["$set"]["batch_size"] = own_entry(Counter(row["tenant_id"] for row in candidates), "$tenant_id")
        if may_be_parked:
            update[0]["$set"] |= UNPARKED
        if locking := {row["_id"]: claim_id for row in candidates if row.get("is_lock")}:
            update[0]["$set"][LOCKING_CLAIM] = own_entry(locking)
        if reserved and reserved.lasting:
            update.append(entering(reserved.lasting))
        known = [row["document"] for row in candidates if row.get("document") and row["_id"] in chosen]
        try:
            with translated(), pymongo.timeout(CLAIM_WRITE_TIME.total_seconds()):
                for ids in _split_at_tie(chosen, candidates) if wanted == 1 else [chosen]:
                    # A retry may have moved a candidate to another queue.
                    query = {**self._claim_filter(ids, now), "queue": in_queue, **unchanged_charges(candidates)}
                    if len(known) == len(ids) == wanted:
                        returned = self._claim_unchanged(query, update, known)
                    else:
                        returned = self._write_claim(query, update, single=wanted == 1)
                    if returned:
                        break
        except AccessDeniedError:
            raise
        except TransientError:
            # The write may have been applied or still be in flight. Read back only after its deadline.
            unclear = True
            returned = 0
            write_deadline = read_at + (CLAIM_ARRIVAL + CLAIM_WRITE_TIME).total_seconds()
            self._clock.sleep(max(0.0, write_deadline - self._clock.monotonic()))
        deadline = sent_at + lease.total_seconds() / 2
        effects, dead_lettered = self._read_back_until(deadline, claim_id, chosen, returned, unclear=unclear)
        return Claim(
            claim_id=claim_id,
            worker=worker,
            effects=in_run_order(effects, chosen),
            claimed_at=now,
            lease_ends=sent_at + lease.total_seconds(),
            more=wanted < len(candidates),
            dead_lettered=dead_lettered,
            lost=wanted - len(effects) - dead_lettered,
        )

    def _claim_unchanged(
        self, query: dict[str, Any], update: list[dict[str, Any]], inserted: Sequence[dict[str, Any]]
    ) -> _Returned:
        """Claim the effects whose documents still equal `inserted`, the copies from the change stream.

        If all of them do, return the claimed documents, which saves reading them back. Otherwise return the count.
        """
        is_unchanged = {"$in": ["$$ROOT", {"$literal": inserted}]}
        write = self._effects.update_one if len(inserted) == 1 else self._effects.update_many
        count = write({**query, "$and": [{"$expr": is_unchanged}]}, update, hint=BY_ID).modified_count
        if count < len(inserted) or any(one.get("claims") != 0 for one in inserted):
            return count
        return [RawBSONDocument(bson.encode({**one, "claims": 1, "due_at": one["not_before"]})) for one in inserted]

    def _write_claim(self, query: dict[str, Any], update: list[dict[str, Any]], *, single: bool) -> _Returned:
        """Claim the first match if `single`, or else all matches. Return the documents, or a count to read back.

        Drivers do not retry `update_many`, and the server may apply it after the worker has stopped waiting.
        CLAIM_ARRIVAL and CLAIM_WRITE_TIME limit that delay, so a worker whose response was lost can wait, and then read
        which effects it has claimed (E43).
        """
        if not single:
            return self._effects.update_many(query, update, hint=BY_ID).modified_count
        # The driver cannot report a write concern error from a raw response.
        found = self._effects.with_options(codec_options=TOLERANT).find_one_and_update(
            query, update, sort=CLAIM_ORDER, hint=BY_ID, return_document=pymongo.ReturnDocument.AFTER
        )
        if found is None:
            return []
        encoded = bson.encode(found)
        # Only a raw read shows whether a replacement character stands for invalid UTF-8.
        return 1 if "\N{REPLACEMENT CHARACTER}".encode() in encoded else [RawBSONDocument(encoded)]

    def _unlocked(self, reserved: Reservation) -> list[Mapping[str, Any]]:
        """Return the rows of a reservation, except those that an open transaction has locked."""
        suspects = [row["_id"] for row in reserved.rows if row.get("may_be_locked")]
        locked = list(locked_among(self._effects, self._tenants, suspects))
        return [row for row in reserved.rows if row["_id"] not in locked]

    def _candidates(
        self,
        limit: int,
        in_queue: object,
        skipped: Collection[Unrunnable],
        slowed: Collection[WorkKind],
        *,
        suspects: bool,
    ) -> list[dict[str, Any]]:
        """Return a queue's due pending effects in order, with the server time."""
        query = self._due_filter(in_queue, suspects=suspects)
        if slowed:  # Unlike skipped calls, these are never moved away, so the whole queue is searched.
            names = [{"tenant_id": work.tenant_id, "bot_id": work.bot_id} for work in slowed]
            query["$nor"] = [*query.get("$nor", ()), *names]
        if not skipped:
            return claimable(self._effects, query, _CANDIDATE, limit)
        # No index tells skipped tasks from the others, so only the two ends of a long queue are searched.
        runnable = {"$match": {"$nor": list(map(unrunnable_filter, skipped))}}
        in_order = {"$sort": dict(CLAIM_ORDER)}
        first = [in_order, {"$limit": _SEARCHED}, runnable]
        last = [{"$sort": dict.fromkeys(dict(CLAIM_ORDER), -1)}, {"$limit": _SEARCHED}, runnable, in_order]
        return self._search(query, first, limit) or self._search(query, last, limit)

    def _search(self, query: Mapping[str, Any], stages: Sequence[Any], limit: int) -> list[dict[str, Any]]:
        pipeline = [{"$match": query}, *stages, {"$limit": limit}, {"$project": {**_CANDIDATE, "unique_key": 1}}]
        with translated():
            found = list(self._effects.aggregate(pipeline, hint="queued", batchSize=limit + 1))
        locked = self._locked(found)
        return [one for one in found if one["_id"] not in locked]

    def _claim_filter(self, chosen: Sequence[Any], read_at: datetime) -> dict[str, Any]:
        """Return the filter of a claim's write. It matches nothing once CLAIM_ARRIVAL has elapsed since `read_at`."""
        found = edge_filter(states.CLAIM, self._tenants, chosen)
        in_time = {"$lt": [NOW, {"$add": [read_at, int(CLAIM_ARRIVAL.total_seconds() * 1000)]}]}
        return {**found, "$expr": {"$and": [found["$expr"], in_time]}}

    def _read_back_until(
        self,
        deadline: float,
        claim_id: str,
        chosen: Sequence[Any],
        returned: _Returned,
        *,
        unclear: bool,
    ) -> tuple[list[Effect], int]:
        """Return the claimed effects, and the number of malformed ones that were dead-lettered.

        If `returned` is only a count, the documents are read from a majority. `unclear` means that the write's response
        was lost. Transient errors are retried until `deadline`.
        """
        while True:
            try:
                if unclear:
                    self._await_majority(chosen)
                if not isinstance(returned, int):
                    return self._decode(claim_id, returned)
                documents = self._read_back(claim_id, chosen)
                if unclear or len(documents) >= returned:
                    return self._decode(claim_id, documents)
                # A new primary's majority snapshot can be older than a write that its predecessor acknowledged.
                unclear = True
            except TransientError:
                if self._clock.monotonic() >= deadline:
                    raise
                self._clock.sleep(_READ_BACK_DELAY)

    def _await_majority(self, chosen: Sequence[Any]) -> None:
        """Wait until the primary's writes reach a majority, which a majority read does not do.

        Otherwise, with lagging secondaries, a claim whose write concern failed would not be found and its effects would
        wait for the lease to expire.
        """
        with translated():
            self._effects.with_options(read_concern=LINEARIZABLE).find_one({"_id": chosen[0]}, {"_id": 1})

    def _read_back(self, claim_id: str, chosen: Sequence[Any]) -> list[RawBSONDocument]:
        query = {
            "_id": {"$in": list(chosen)},
            "tenant_id": self._tenants,
            "claim_id": claim_id,
            "state": State.CLAIMED.value,
        }
        with translated():
            return list(raw(self._effects).find(query).hint(BY_ID).batch_size(len(chosen) + 1))

    def _decode(self, claim_id: str, documents: Sequence[RawBSONDocument]) -> tuple[list[Effect], int]:
        """Decode claimed documents, and dead-letter the malformed ones. Return the effects and the malformed count."""
        effects = []
        malformed = []
        for document in documents:
            try:
                effects.append(decode_effect(decode(document)))
            except ValueError as error:
                # A list of pairs, because an `_id` may be a document, which is not hashable.
                malformed.append((decode_leniently(document).get("_id"), why_invalid(error)))
        for identity, reason in malformed:
            self._dead_letter_malformed([identity], reason, claim_id)
        return effects, len(malformed)

    def release(
        self, claim: Claim, effect_ids: Iterable[str], *, had_conflict: bool = False, interrupted: bool | None = None
    ) -> int:
        """Make claimed effects pending again without an outcome. Return how many of them the claim still held.

        They keep their due order, and use no attempt. `interrupted` says whether their runs had started, or is None if
        the caller does not know. Locked effects are treated as in `settle_claims`.
        """
        ids = list(effect_ids)
        values = TransitionValues(interrupted=interrupted is True, unstarted=interrupted is False)
        write = partial(self._move, states.RELEASE, ids, values, claim.claim_id)
        return self._write_claimed(ids, write, had_conflict=had_conflict)

    def finished_runs(self, effect_ids: Iterable[str]) -> frozenset[str]:
        """Return the ids that have a successful run record."""
        ids = list(effect_ids)
        query = {"_id": {"$in": ids}, "tenant_id": self._tenant, "finished_at": {"$type": "date"}, "error": None}
        recorded = frozenset(ids_of(self._find(RUNS, query, ["_id"], hint=BY_ID, batch_size=len(ids) + 1)))
        # The events come second, because a success is stored there before its record expires.
        return recorded | self._marked_in_events(set(ids) - recorded)

    def _marked_in_events(self, launch_ids: set[str]) -> set[str]:
        """Return the launches that their events list as successful; see LAUNCHED."""
        if not launch_ids:
            return set()
        keys = sorted({event_key for event_key, _name in map(split_launch_id, launch_ids)})
        query = {"_id": {"$in": keys}, "tenant_id": self._tenant}
        events = self._find("board_events", query, [LAUNCHED], hint=BY_ID, batch_size=len(keys) + 1)
        marked = {join_key(event["_id"], name) for event in events for name in stored_ids(event.get(LAUNCHED))}
        return launch_ids & marked

    def next_in_queue(self, queue: str, limit: int, default_queue: str = "") -> Sequence[str]:
        """Return the ids of the first due effects of a stored queue, in the order in which they would be claimed."""
        query = self._due_filter(one_queue(queue, default_queue), suspects=True)
        found = self._find(EFFECTS, query, ["_id"], hint="queued", sort=CLAIM_ORDER, limit=limit, batch_size=limit + 1)
        return ids_of(found)

    def _due_filter(self, in_queue: object, *, suspects: bool) -> dict[str, Any]:
        query = {"queue": in_queue, "tenant_id": self._tenants, "state": State.PENDING.value, **DUE}
        if not suspects:
            return {**query, "$nor": [{"runs_alone": True, "attempts": {"$gte": SUSPECT_ATTEMPTS}}]}
        return query

    def _dead_letter_never_due(self) -> int:
        """Dead-letter live effects whose due time is out of range or not a date."""
        query = {"tenant_id": self._tenants, "state": {"$in": LIVE_STATES}, **MALFORMED}
        found = self._find(EFFECTS, query, ["_id"], hint="live", limit=self._limits.claim_batch)
        return self._dead_letter_malformed(ids_of(found), "not_before: not a date in the supported range")

    def _dead_letter_malformed(self, effect_ids: Sequence[Any], reason: str, claim_id: str = "") -> int:
        values = TransitionValues(error=bounded(f"malformed: {reason}"), error_class=MALFORMED_ROW)
        return self._move(states.DEAD_LETTER_MALFORMED, effect_ids, values, claim_id)
