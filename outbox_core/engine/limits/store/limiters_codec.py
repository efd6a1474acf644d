"""Convert limiters to and from documents, and build the updates that change one atomically.

An operator's override and hold are in a separate document, whose id begins with OPERATED. That document does not
expire, and a transaction that writes it does not lock the limiter.

A document with a hold or override for one tenant or key names its limit in the field `limit`. Polls read only the
documents without that field.
"""

from __future__ import annotations

import math
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import is_number, stored_count, stored_text
from outbox_core.engine.limits.controls import OVERRIDABLE, Controls, Hold, Override
from outbox_core.engine.limits.limiters import IDLE_AFTER, LONGEST_WAIT_S, NOT_WAITING, ROUNDING, Permit, WaitingQueue
from outbox_core.engine.limits.quotas import BURST_S, Quota, capacity_of, control_keys, limit_of
from outbox_core.engine.model.order import EPOCH, in_ms
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from outbox_core.engine.limits.limiters import PermitRequest, Ticket, Unused

    Stages = list[dict[str, Any]]

LIMITERS = "limiters"
OPERATED = "#operated:"
IDLE_AT = "idle_at"
"""The field with the time from which the sweep checks whether a document can be deleted."""

_MAX_QUEUES = 200
_MINUTE_MS = 60_000
_MS = timedelta(milliseconds=1)


def granting(request: PermitRequest) -> Stages:
    """Return the update that grants permits. It computes `Limiter.owed_now` and `Limiter.allows` on the server."""
    quota = request.quota
    capacity = capacity_of(quota.rate, quota.burst)
    ended = {"$in": [[f"$$this.{name}" for name in Permit._fields], {"$literal": list(map(list, request.ended))}]}
    offers = {"$literal": [{"permit": offer.permit._asdict(), "cost": offer.cost} for offer in request.offers]}
    has_permit = {"$in": ["$$this.permit.effect_id", "$permits.effect_id"]}
    before = {**_settled(quota.rate, capacity), "permits": _entries("$permits", Permit._fields, {"$not": [ended]})}
    free = {"$filter": {"input": offers, "cond": {"$not": [has_permit]}}}
    granted = {"$slice": ["$free.permit", "$granted.count"]}
    place = WaitingQueue(request.queue, request.tenant_id, request.waits_until)
    after = {
        "owed": {"$add": ["$owed", "$granted.cost"]} if quota.rate else 0,
        "last_cost": {"$cond": ["$granted.count", "$granted.last_cost", "$last_cost"]},
        "permits": {"$concatArrays": ["$permits", granted]},
        "places": {"$cond": ["$granted.count", _moved_last(place), "$places"]},
        "tickets": {"$cond": ["$tickets", _other_tickets(_served(request.queue)), "$$REMOVE"]},
        **_counted("$granted.count"),
        **{name: {"$literal": value} for name, value in request.fields().items()},
    }
    stages = (before, {"free": free}, {"granted": _granted(request)}, after, _stored(quota.rate, capacity, quota))
    return [*({"$set": stage} for stage in stages), {"$unset": ["free", "granted"]}]


def _granted(request: PermitRequest) -> dict[str, Any]:
    """Return the expression for how many of the free offers the limit allows, and for their cost."""
    quota = request.quota
    is_held = {"$gt": [_date("$held_until"), NOW]}
    bounds: list[object] = [{"$cond": [is_held, 0, request.count]}]
    most_permits = filter(None, (quota.concurrency, request.most_permits))
    bounds += [{"$subtract": [most, {"$size": "$permits"}]} for most in most_permits]
    fits: list[object] = [{"$lt": ["$$value.count", {"$min": bounds}]}]
    if quota.rate:
        tolerated = capacity_of(quota.rate, quota.burst) - 1 + ROUNDING
        fits.append({"$lte": [{"$add": ["$owed", "$$value.cost"]}, tolerated]})
    one_more = {
        "count": {"$add": ["$$value.count", 1]},
        "cost": {"$add": ["$$value.cost", "$$this.cost"]},
        "last_cost": "$$this.cost",
    }
    step = {"$cond": [{"$and": fits}, one_more, "$$value"]}
    return {"$reduce": {"input": "$free", "initialValue": {"count": 0, "cost": 0}, "in": step}}


def _settled(rate: object, capacity: object) -> dict[str, Any]:
    """Return the fields that move `granted_at` to now. Until `_stored` follows, `owed` includes the debt."""
    since = _date("$granted_at")
    covered = {"$multiply": [{"$max": [0, {"$subtract": [NOW, since]}]}, rate, 0.001]}
    owed = {"$add": [{"$min": [_amount("$owed"), capacity]}, _amount("$debt")]}
    return {
        "owed": {"$max": [0, {"$subtract": [owed, covered]}]},
        "granted_at": {"$max": [NOW, since]},  # $$NOW is when the command began, which may precede another's write.
    }


def _stored(rate: object, capacity: object, quota: Quota | None = None) -> dict[str, Any]:
    """Return the fields that split `owed` at the burst, and say when the limiter of a tenant or key is idle."""
    paying_ms = {"$min": [{"$divide": [{"$multiply": ["$owed", 1000]}, rate]}, LONGEST_WAIT_S * 1000]} if rate else 0
    idle_at = {"$add": ["$granted_at", IDLE_AFTER // _MS, {"$cond": [rate, paying_ms, 0]}]}
    is_divided = quota.is_divided if quota else f"${IDLE_AT}"
    return {
        "owed": {"$min": ["$owed", capacity]},
        "debt": {"$cond": [{"$gt": ["$owed", capacity]}, {"$subtract": ["$owed", capacity]}, "$$REMOVE"]},
        IDLE_AT: {"$cond": [is_divided, idle_at, "$$REMOVE"]},
    }


HAS_RATE = {"granted_at": {"$type": "date"}, "rate": {"$gt": 0}}
"""The filter that `refunding` needs."""

HAS_GRANTED = {"granted_at": {"$type": "date"}, "rate": {"$gte": 0}}
"""The filter that `adding_cost` needs. An operator may have restored a rate that the last grant did not have."""

_OWN_CAPACITY = {"$max": [{"$sum": ["$burst"]}, {"$add": [1, {"$multiply": ["$rate", BURST_S]}]}]}


def refunding(unused: Unused) -> Stages:
    """Return the update that refunds the cost of unused permits; see `MongoLimiters.give_back`."""
    elapsed_ms = {"$max": [0, {"$subtract": ["$granted_at", unused.since]}]}
    refunded = {"$max": [0, {"$subtract": [unused.cost, {"$multiply": [elapsed_ms, "$rate", 0.001]}]}]}
    owed = {"$max": [0, {"$subtract": [{"$add": [_amount("$owed"), _amount("$debt")]}, refunded]}]}
    return [{"$set": {"owed": owed}}, {"$set": _stored("$rate", _OWN_CAPACITY)}]


def adding_cost(difference: float) -> Stages:
    """Return the update of `MongoLimiters.add_cost`."""
    owed = {"$max": [0, {"$add": ["$owed", difference]}]}
    stages = (_settled("$rate", _OWN_CAPACITY), {"owed": owed}, _stored("$rate", _OWN_CAPACITY))
    return [{"$set": stage} for stage in stages]


def ticket_update(ticket: Ticket) -> Stages:
    """Return the update that adds a ticket or replaces its holder's, unless a claim has just served the holder."""
    holder = {"$literal": ticket.holder}
    permitted = {"$map": {"input": _entries("$permits", Permit._fields, condition=True), "in": "$$this.effect_id"}}
    has_permit = {"$in": [holder, permitted]}
    had_turn = {"$and": [{"$eq": ["$queue", holder]}, {"$gt": ["$granted_at", ticket.read_at]}]}
    added = {"$cond": [{"$or": [has_permit, had_turn]}, [], {"$literal": [ticket._asdict()]}]}
    return [{"$set": {"tickets": {"$concatArrays": [_other_tickets([holder]), added]}}}]


def _served(queue: str) -> dict[str, Any]:
    """Return the expression for the holders whose tickets a grant has used."""
    effect_ids = {"$slice": ["$free.permit.effect_id", "$granted.count"]}
    return {"$concatArrays": [effect_ids, {"$cond": ["$granted.count", {"$literal": [queue]}, []]}]}


def _other_tickets(holders: object) -> dict[str, Any]:
    is_kept = {
        "$and": [{"$gt": ["$$this.until", NOW]}, {"$not": [{"$in": [{"$ifNull": ["$$this.holder", ""]}, holders]}]}]
    }
    return {"$filter": {"input": {"$cond": [{"$isArray": "$tickets"}, "$tickets", []]}, "cond": is_kept}}


def _counted(count: object) -> dict[str, Any]:
    """Return the fields that count the starts of this minute and of the previous one."""
    minute = {"$floor": {"$multiply": [{"$toLong": "$granted_at"}, 1 / _MINUTE_MS]}}
    is_same = {"$eq": ["$minute", minute]}
    is_next = {"$eq": ["$minute", {"$subtract": [minute, 1]}]}
    return {
        "minute": minute,
        "starts": {"$sum": [{"$cond": [is_same, "$starts", 0]}, {"$toLong": count}]},
        "earlier_starts": {"$cond": [is_same, "$earlier_starts", {"$cond": [is_next, "$starts", 0]}]},
    }


def adding_starts(minute: int, count: int) -> Stages:
    """Return the update that counts starts of this or the previous minute in another limiter."""
    granted_at = {"$max": [NOW, _date("$granted_at")]}
    is_current = {"$eq": ["$minute", minute]}
    is_previous = {"$eq": ["$minute", minute + 1]}
    added = {
        "starts": {"$sum": ["$starts", {"$cond": [is_current, count, 0]}]},
        "earlier_starts": {"$sum": ["$earlier_starts", {"$cond": [is_previous, count, 0]}]},
    }
    return [{"$set": {"granted_at": granted_at}}, {"$set": _counted(0)}, {"$set": added}]


def stored_minute(stored: Mapping[str, Any]) -> int:
    """Return the minute in which a limiter has counted its `starts`. MongoDB computes it as a double."""
    minute = stored.get("minute")
    return int(minute) if is_number(minute) else 0


def starts_since(stored: Mapping[str, Any], since: datetime) -> int:
    """Return a limiter's starts from the beginning of the previous minute."""
    minutes = stored_minute(stored) - in_ms(since) // _MINUTE_MS
    counts = (stored_count(stored, "starts"), stored_count(stored, "earlier_starts"))
    return sum(counts[: max(0, minutes + 1)])


def renewing_turns(until: datetime) -> Stages:
    """Return the update that reserves a permit again for each queue that was waiting when it was last refused."""
    renewed = {"queue": "$$this.queue", "tenant": "$$this.tenant", "until": until}
    entry = {"$cond": [{"$gt": ["$$this.until", NOT_WAITING]}, renewed, "$$this"]}
    entries = _entries("$places", WaitingQueue._fields, condition=True)
    return [{"$set": {"places": {"$map": {"input": entries, "in": entry}}}}]


def waiting_update(waiting: WaitingQueue) -> Stages:
    """Return the update of `MongoLimiters.set_waiting`."""
    queue = {"$literal": waiting.queue}
    own = {"queue": "$$this.queue", "tenant": "$$this.tenant", "until": waiting.until}
    changed = {"$map": {"input": "$places", "in": {"$cond": [{"$eq": ["$$this.queue", queue]}, own, "$$this"]}}}
    added = {"$concatArrays": [{"$literal": [waiting._asdict()]}, "$places"]}
    queues = {"$cond": [{"$in": [queue, "$places.queue"]}, changed, added]}
    return [
        {"$set": {"places": _entries("$places", WaitingQueue._fields, condition=True)}},
        {"$set": {"places": queues}},
    ]


def _moved_last(waiting: WaitingQueue) -> dict[str, Any]:
    """Return the expression for the order of turns with this queue at its end."""
    others = _entries("$places", WaitingQueue._fields, {"$ne": ["$$this.queue", {"$literal": waiting.queue}]})
    return {"$slice": [{"$concatArrays": [others, {"$literal": [waiting._asdict()]}]}, -_MAX_QUEUES]}


def holding(key: str, length: timedelta, by: str) -> Stages:
    """Return the update that sets a limiter's hold, unless it has a longer one.

    A new document also gets `granted_at`, without which it would never expire.
    """
    until = {"$add": [NOW, length // timedelta(milliseconds=1) + 1]}
    is_longer = {"$gt": [until, _date("$held_until")]}
    fields = {
        "held_until": {"$cond": [is_longer, until, "$held_until"]},
        "held_by": {"$cond": [is_longer, {"$literal": by}, "$held_by"]},
        "held_at": {"$cond": [is_longer, NOW, "$held_at"]},
        "granted_at": {"$ifNull": ["$granted_at", NOW]},
    }
    if mark := divided_mark(key):
        fields |= {**mark, IDLE_AT: {"$ifNull": [f"${IDLE_AT}", until]}}
    return [{"$set": fields}]


def divided_mark(key: str) -> dict[str, Any]:
    """Return the field that marks the controls of one tenant or key, or nothing for those of a whole limit."""
    limit = limit_of(key)
    return {} if limit == key else {"limit": {"$literal": limit}}


def control_ids(keys: Collection[str]) -> list[str]:
    """Return the ids of the operators' documents that apply to these limiters."""
    return list(dict.fromkeys(OPERATED + one for key in keys for one in control_keys(key)))


def operating(key: str, override: Override | None, hold: Hold | None, key_text: str | None = None) -> Stages:
    """Return the update of `MongoLimiters.operate`. An unchanged hold keeps its `held_at`."""
    until = hold.until if hold else None
    fields: dict[str, Any] = {
        "override": {"$literal": asdict(override) if override else None},
        "held_until": until,
        "held_by": {"$literal": hold.by if hold else None},
        "held_at": {"$cond": [{"$eq": ["$held_until", until]}, "$held_at", NOW]} if hold else None,
    }
    if override is None:
        fields["key"] = "$$REMOVE"
    elif key_text is not None:
        fields["key"] = {"$literal": key_text}
    if mark := divided_mark(key):
        fields |= {**mark, IDLE_AT: "$$REMOVE" if override else until or NOW}
    return [{"$set": fields}]


def _in_force(now: datetime) -> dict[str, datetime]:
    """Return the time fields of a hold and an override, each with the value that it exceeds while in force."""
    return {"held_until": now, "override.at": EPOCH}


def _version(field: str, after: datetime) -> dict[str, Any]:
    return {"$cond": [{"$gt": [_date(f"${field}"), after]}, {"$toLong": _date(f"${field}")}, 0]}


def control_stages(now: datetime) -> Stages:
    """Return the stages that read what `decode_controls` needs."""
    in_force = [{"limit": None, field: {"$gt": after}} for field, after in _in_force(now).items()]
    version = {"$add": [_version(field, after) for field, after in _in_force(now).items()]}
    return [
        {"$match": {"$or": in_force}},
        {"$project": {"held_until": 1, "held_by": 1, "override": 1, "control_version": version}},
    ]


def version_stages(now: datetime) -> list[Stages]:
    """Return pipelines whose results add up to `Controls.version`.

    The version is the sum of the times at which the current holds end and at which the overrides were set.
    """
    return [
        [
            {"$match": {"limit": None, field: {"$gt": after}}},
            {"$group": {"_id": None, "version": {"$sum": _version(field, after)}}},
        ]
        for field, after in _in_force(now).items()
    ]


def decode_controls(documents: Iterable[Mapping[str, Any]]) -> Controls:
    """Decode the holds and overrides in limiters and operators' documents. Damaged ones are ignored."""
    overrides = {}
    holds: dict[str, Hold] = {}
    version = 0
    for document in documents:
        version += document.get("control_version", 0)
        key = str(document["_id"]).removeprefix(OPERATED)
        if override := decode_override(document):
            overrides[key] = override
        if hold := decode_hold(document):
            holds[key] = max(hold, holds.get(key, hold))
    return Controls(overrides, holds, version)


def decode_hold(document: Mapping[str, Any]) -> Hold | None:
    """Return a document's hold, which may have ended."""
    until = document.get("held_until")
    return Hold(until, stored_text(document, "held_by")) if isinstance(until, datetime) else None


def decode_override(document: Mapping[str, Any]) -> Override | None:
    """Return a document's override, if it is valid."""
    stored = document.get("override")
    if not (isinstance(stored, dict) and isinstance(stored.get("values"), dict)):
        return None
    values = {name: value for name, value in stored["values"].items() if name in OVERRIDABLE}
    if decode_quota({"key": "", **values}) is None or not isinstance(stored.get("at"), datetime):
        return None
    replaced = _decode_replaced(stored.get("replaced"), values)
    return Override(values, stored_text(stored, "by"), stored_text(stored, "why"), stored["at"], replaced)


def _decode_replaced(stored: object, values: Mapping[str, Any]) -> dict[str, Any]:
    if not isinstance(stored, dict) or decode_quota({**stored, "key": ""}) is None:
        return {}
    return {name: value for name, value in stored.items() if name in values}


def decode_quota(stored: Mapping[str, Any]) -> Quota | None:
    """Return the limit with these values, if they are valid."""
    values: dict[str, Any] = {name: stored.get(name) for name in OVERRIDABLE}
    values |= {name: stored.get(name) is True for name in ("per_tenant", "per_key")}
    try:
        return Quota(stored_text(stored, "key"), **values)
    except InvalidInputError:
        return None


def _entries(field: str, names: Sequence[str], condition: object) -> dict[str, Any]:
    """Select those entries of a list that meet a condition, and are two texts and a time."""
    valid = map(_has_type, (f"$$this.{name}" for name in names), ("string", "string", "date"))
    return {"$filter": {"input": {"$cond": [{"$isArray": field}, field, []]}, "cond": {"$and": [*valid, condition]}}}


def _amount(field: str) -> dict[str, Any]:
    """Return an expression for a stored cost, which is 0 if it is damaged. NaN sorts below every number."""
    return {"$cond": [{"$and": [{"$isNumber": field}, {"$gt": [field, 0]}, {"$lt": [field, math.inf]}]}, field, 0]}


def _date(field: str) -> dict[str, Any]:
    return {"$cond": [_has_type(field, "date"), field, EPOCH]}


def _has_type(value: str, name: str) -> dict[str, Any]:
    return {"$eq": [{"$type": value}, name]}
