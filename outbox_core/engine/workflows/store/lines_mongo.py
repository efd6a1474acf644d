"""Read, count and finish the signals that wait in lines, on MongoDB; see `signal_lines.py`.

Counting a long line is slow, so the counter of its ordering key has a tally. Senders add to it before they insert, and
the line's holder subtracts what it has finished. A rollback or a crash leaves it too high, so it is corrected before it
refuses a signal.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany, UpdateOne

from outbox_core.common.ids import join_key, task_key
from outbox_core.common.limits import SHORTEST_RETENTION
from outbox_core.engine.keys.named import AWAITS_RELAY
from outbox_core.engine.model.outcomes import DELIVERED, TransitionValues
from outbox_core.engine.model.states import MOVE_SIGNAL, REFUSE_SIGNAL, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import LOCAL, TOLERANT
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS, WAITING_SIGNAL
from outbox_core.engine.store.transitions_codec import NOW, edge_filter, edge_update
from outbox_core.engine.workflows.signal_lines import Amount, WaitingSignal, delivery_prefix, read_delivery
from outbox_core.engine.workflows.steps import MAX_SIGNAL_BYTES, Signal, plain_message
from outbox_core.engine.workflows.store.inbox_codec import MOVED
from outbox_core.engine.workflows.store.steps_codec import waking
from outbox_core.errors import CallEndedError, InvalidInputError, InvariantError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

_FIELDS = ["bot_id", "message", "position", "created_at", "error_class", AWAITS_RELAY, WAITING_SIGNAL]
_IN_ORDER = [("position", 1), ("_id", 1)]
UNREAD_BY = "unread_by"
"""The field of a refused signal's call with the task that did not read it. That task's erasure includes the call."""

BLOCKED_SIGNALS: dict[str, Any] = {"state": State.BLOCKED.value}
UNMOVED_HOLDER: dict[str, Any] = {"key_held": True, MOVED: None}
"""The two parts of a line. They are read in this order, so a call that gets the key between the reads is not missed."""

_RECOUNT = timedelta(seconds=10)
_REFUSALS = {CallEndedError.__name__, InvalidInputError.__name__}


class SignalLines(EffectCollections):
    """The methods for lines. Each names a line by its ordering key."""

    def waiting_signals(self, line: str, limit: int, names: Collection[str] = ()) -> tuple[list[WaitingSignal], bool]:
        """Return the first signals of a line, or those with one of the `names`, and whether it may have more.

        They are at most `limit`, or about as many as a window takes. A damaged one has no name.
        """
        own: dict[str, Any] = {"tenant_id": self._tenant, "ordering_key": line}
        if names:
            own[f"{WAITING_SIGNAL}.name"] = {"$in": [*names, None]}
        effects = self._effects.with_options(codec_options=TOLERANT, read_concern=LOCAL)
        found: list[tuple[tuple[int, str], WaitingSignal]] = []
        size = 0

        def add(document: Mapping[str, Any]) -> int:
            one = decode_waiting(document)
            if names and one.signal.name not in names:
                return 0
            found.append(((StoredEffect(document).key_position, one.effect_id), one))
            return one.signal.size

        with translated():
            with effects.find(own | BLOCKED_SIGNALS, _FIELDS, sort=_IN_ORDER, hint="ordered", batch_size=limit) as rows:
                for document in rows:
                    size += add(document)
                    if len(found) >= limit or size > MAX_SIGNAL_BYTES:
                        break
            read = len(found)
            if holder := effects.find_one(own | UNMOVED_HOLDER, _FIELDS, hint="key_held"):
                add(holder)
        has_more = read >= limit or size > MAX_SIGNAL_BYTES
        in_order = [one for _place, one in sorted(dict(found).items(), key=itemgetter(0))]
        return in_order[:read] if has_more else in_order, has_more

    def finish_signals(
        self, line: str, signals: Sequence[WaitingSignal], error: Exception | None = None, task_id: str = ""
    ) -> None:
        """End the calls of signals that are in their window or, with an `error`, keep them as failed calls.

        The line's holder ends with its run, and is only marked. `task_id` is the task that refused signals were for.
        """
        ids = [one.effect_id for one in signals]
        if error is None:
            fields = edge_update(MOVE_SIGNAL, TransitionValues(outcome=DELIVERED, message=plain_message()))[0]["$set"]
            # The document of a relayed call keeps its row from being stored again, so a worker must review it.
            end = {"$add": [NOW, int(SHORTEST_RETENTION.total_seconds() * 1000)]}
            fields["expires_at"] = {"$cond": ["$keeps_id", "$$REMOVE", end]}
            fields["review_at"] = {"$cond": ["$keeps_id", end, "$$REMOVE"]}
        else:
            fields = edge_update(REFUSE_SIGNAL, TransitionValues(error=str(error), error_class=type(error).__name__))
            fields = {**fields[0]["$set"], UNREAD_BY: {"$literal": task_id}}
        fields["key_changed"] = "$$REMOVE"  # The holder's outcome has the key checked.
        blocked = edge_filter(MOVE_SIGNAL, self._tenant, ids)
        holder = {"tenant_id": self._tenant, "ordering_key": line, "key_held": True, "_id": {"$in": ids}}
        mark = {MOVED: True} if error is None else {UNREAD_BY: task_id}
        with translated():
            self._effects.bulk_write(
                [
                    UpdateMany(blocked, [{"$set": fields}], hint=BY_ID),
                    UpdateOne(holder, {"$set": mark}, hint="key_held"),
                ]
            )
        if sizes := [one.counted_bytes for one in signals if one.counted_bytes is not None]:
            self._add_to_tally(line, Amount(-len(sizes), -sum(sizes)), {}, {})

    def wake_holders(self, lines: Collection[str], tenant_id: str = "") -> None:
        """Make the holders of these lines look at them again. One that is running does so after its run."""
        with translated():
            self._effects.bulk_write([waking_holders(self._own(tenant_id or self._tenant), lines)])

    def line_start(self, line: str, tenant_id: str) -> int:
        """Return the first position in a line, or 0 if the line is empty."""
        own = {"tenant_id": self._own(tenant_id), "ordering_key": line}
        fields = ["position"]
        found = [
            *self._find(EFFECTS, own | BLOCKED_SIGNALS, fields, latest=True, hint="ordered", sort=_IN_ORDER, limit=1),
            *self._find(EFFECTS, own | UNMOVED_HOLDER, fields, latest=True, hint="key_held"),
        ]
        return min((StoredEffect(one).key_position for one in found), default=0)

    def waiting_amount(self, line: str, *, is_doubted: bool = False) -> Amount:
        """Return the tally of a line. If that `is_doubted`, count the line, unless that was done a moment ago."""
        fields = ["signals", "signal_bytes", "counted_at"]
        counter = next(iter(self._find("ordering_keys", self._counter(line), fields, latest=True, hint=BY_ID)), {})
        tally = Amount(counter.get("signals", 0), counter.get("signal_bytes", 0))
        counted_at = counter.get("counted_at")
        if not is_doubted or (counted_at and self._now() - counted_at < _RECOUNT):
            return tally
        exact = self.count_waiting(line)
        self._add_to_tally(line, exact.minus(tally), {"counted_at": counted_at}, {"counted_at": NOW})
        return exact

    def count_waiting(self, line: str, *, with_size: bool = True) -> Amount:
        """Count the signals of a line. Without their size, that reads only index keys."""
        own = {"tenant_id": self._tenant, "ordering_key": line}
        size = f"${WAITING_SIGNAL}.bytes" if with_size else 0
        sums = {"$group": {"_id": None, "signals": {"$sum": 1}, "size": {"$sum": size}}}
        with translated():
            found = [
                one
                for index, terms in (("ordered", BLOCKED_SIGNALS), ("key_held", UNMOVED_HOLDER))
                for one in self._effects.aggregate([{"$match": own | terms}, sums], hint=index)
            ]
        return Amount(sum(one["signals"] for one in found), sum(one["size"] for one in found))

    def left_signal(self, task_id: str, signal_id: str) -> str:
        """Return the id of the last call in which a task has left a signal unread, or ""."""
        ids = prefix_range(task_key(self._tenant, delivery_prefix(task_id, signal_id)))
        found = self._find(EFFECTS, {**ids, "tenant_id": self._tenant}, ["event_id", "created_at"], hint=BY_ID)
        return max(((one["created_at"], one["event_id"]) for one in found), default=(None, ""))[1]

    def _add_to_tally(self, line: str, amount: Amount, terms: Mapping[str, Any], fields: Mapping[str, Any]) -> None:
        update = [{"$set": {**tally_fields(amount), **fields, "at": NOW}}]
        with translated():
            self._database["ordering_keys"].update_one({**self._counter(line), **terms}, update, hint=BY_ID)

    def _own(self, tenant_id: str) -> str:
        if tenant_id not in {self._tenant, *self._others}:
            raise InvariantError(f"this store does not cover the tenant {tenant_id}")
        return tenant_id

    def _counter(self, line: str) -> dict[str, Any]:
        return {"_id": join_key(self._tenant, line), "tenant_id": self._tenant}


def tally_fields(added: Amount) -> dict[str, Any]:
    """Return the fields of a pipeline that changes the tally of a line."""
    return {
        name: {"$max": [0, {"$add": [{"$ifNull": [f"${name}", 0]}, number]}]}
        for name, number in zip(("signals", "signal_bytes"), added, strict=True)
    }


def waking_holders(tenant_id: str, lines: Collection[str], pause: timedelta = timedelta(0)) -> UpdateMany:
    """Return the write that wakes the holders of lines, but not within a `pause` after their last runs."""
    due = {"$max": [NOW, {"$add": ["$updated_at", int(pause.total_seconds() * 1000)]}]}
    holders = {"tenant_id": tenant_id, "ordering_key": {"$in": list(lines)}, "key_held": True}
    fields = waking({"$eq": ["$state", State.PENDING.value]}, 1, due)
    return UpdateMany(holders, [{"$set": fields}], hint="key_held")


def decode_waiting(document: Mapping[str, Any]) -> WaitingSignal:
    """Return the signal in a call of a line. A damaged one has no name."""
    stored = StoredEffect(document)
    one = WaitingSignal(stored.effect_id, Signal("", "", ""))
    with suppress(ValueError):
        one = read_delivery(stored.effect_id, stored.name, stored.message, stored.created_at)
    counted = document.get(WAITING_SIGNAL)
    return replace(
        one,
        was_retried=stored.error_class in _REFUSALS,
        awaits_relay=stored.awaits_relay,
        counted_bytes=counted.get("bytes") if isinstance(counted, dict) else None,
    )
