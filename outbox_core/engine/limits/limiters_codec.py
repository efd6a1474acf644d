"""Convert limiters to and from documents, and build the updates that change one atomically.

An operator's override and hold are in a separate document, whose id begins with OPERATED. That document does not
expire, and a transaction that writes it does not lock the limiter.
"""

from __future__ import annotations

from dataclasses import asdict
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_count, stored_text
from outbox_core.engine.limits.controls import OVERRIDABLE, Controls, Hold, Override
from outbox_core.engine.limits.limiters import Permit, WaitingQueue
from outbox_core.engine.limits.quotas import Quota, capacity_of
from outbox_core.engine.model.order import EPOCH, in_ms
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.engine.limits.limiters import PermitRequest

    Stages = list[dict[str, Any]]

LIMITERS = "limiters"
OPERATED = "#operated:"

_MAX_QUEUES = 200
_MINUTE_MS = 60_000


def granting(request: PermitRequest) -> Stages:
    """Return the update that grants permits. It computes `Limiter.owed_now` and `Limiter.available` on the server."""
    quota = request.quota
    capacity = capacity_of(quota.rate, quota.burst)
    since = _date("$granted_at")
    covered = {"$multiply": [{"$max": [0, {"$subtract": [NOW, since]}]}, quota.rate / 1000]}
    owed = {"$min": [{"$cond": [{"$isNumber": "$owed"}, "$owed", 0]}, capacity]}
    ended = {"$in": [[f"$$this.{name}" for name in Permit._fields], {"$literal": list(map(list, request.ended))}]}
    offers = {"$literal": [offer._asdict() for offer in request.offers]}
    free = {"$filter": {"input": offers, "cond": {"$not": [{"$in": ["$$this.effect_id", "$permits.effect_id"]}]}}}
    is_held = {"$gt": [_date("$held_until"), NOW]}
    bounds: list[object] = [{"$cond": [is_held, 0, request.count]}, {"$size": "$free"}]
    if quota.rate:
        bounds.append({"$floor": {"$subtract": [capacity, "$owed"]}})
    if quota.concurrency:
        bounds.append({"$subtract": [quota.concurrency, {"$size": "$permits"}]})
    if request.most_permits:
        bounds.append({"$subtract": [request.most_permits, {"$size": "$permits"}]})
    before = {
        "owed": {"$max": [0, {"$subtract": [owed, covered]}]},
        "permits": _entries("$permits", Permit._fields, {"$not": [ended]}),
        "granted_at": {"$max": [NOW, since]},  # $$NOW is when the command began, which may precede another's write.
    }
    after = {
        "owed": {"$add": ["$owed", "$granted"]},
        "permits": {"$concatArrays": ["$permits", {"$slice": ["$free", "$granted"]}]},
        "places": {
            "$cond": [
                "$granted",
                _moved_last(WaitingQueue(request.queue, request.tenant_id, request.waits_until)),
                "$places",
            ]
        },
        **_counted(),
        **{name: {"$literal": value} for name, value in request.fields().items()},
    }
    stages = (before, {"free": free}, {"granted": {"$max": [0, {"$min": bounds}]}}, after)
    return [*({"$set": stage} for stage in stages), {"$unset": ["free", "granted"]}]


def _counted() -> dict[str, Any]:
    """Return the fields that count the starts of this minute and of the previous one."""
    minute = {"$floor": {"$multiply": [{"$toLong": "$granted_at"}, 1 / _MINUTE_MS]}}
    is_same = {"$eq": ["$minute", minute]}
    is_next = {"$eq": ["$minute", {"$subtract": [minute, 1]}]}
    return {
        "minute": minute,
        "starts": {"$sum": [{"$cond": [is_same, "$starts", 0]}, {"$toLong": "$granted"}]},
        "earlier_starts": {"$cond": [is_same, "$earlier_starts", {"$cond": [is_next, "$starts", 0]}]},
    }


def starts_since(stored: Mapping[str, Any], since: datetime) -> int:
    """Return a limiter's starts from the beginning of the previous minute."""
    is_current = stored.get("minute") == in_ms(since) // _MINUTE_MS + 1
    return stored_count(stored, "starts") + (stored_count(stored, "earlier_starts") if is_current else 0)


def waiting_update(waiting: WaitingQueue) -> Stages:
    """Return the update of `LimiterStore.set_waiting`."""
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


def holding(length: timedelta, by: str) -> Stages:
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
    return [{"$set": fields}]


def operating(override: Override | None, hold: Hold | None) -> Stages:
    """Return the update that stores an operator's override and hold. An unchanged hold keeps its `held_at`."""
    until = hold.until if hold else None
    fields = {
        "override": {"$literal": asdict(override) if override else None},
        "held_until": until,
        "held_by": {"$literal": hold.by if hold else None},
        "held_at": {"$cond": [{"$eq": ["$held_until", until]}, "$held_at", NOW]} if hold else None,
    }
    return [{"$set": fields}]


def _in_force(now: datetime) -> dict[str, datetime]:
    """Return the time fields of a hold and an override, each with the value that it exceeds while in force."""
    return {"held_until": now, "override.at": EPOCH}


def _version(field: str, after: datetime) -> dict[str, Any]:
    return {"$cond": [{"$gt": [_date(f"${field}"), after]}, {"$toLong": _date(f"${field}")}, 0]}


def control_stages(now: datetime) -> Stages:
    """Return the stages that read what `decode_controls` needs."""
    in_force = [{field: {"$gt": after}} for field, after in _in_force(now).items()]
    version = {"$add": [_version(field, after) for field, after in _in_force(now).items()]}
    return [
        {"$match": {"$or": in_force}},
        {"$project": {"held_until": 1, "held_by": 1, "override": 1, "version": version}},
    ]


def version_stages(now: datetime) -> list[Stages]:
    """Return pipelines whose results add up to `Controls.version`.

    The version is the sum of the times at which the current holds end and at which the overrides were set.
    """
    return [
        [{"$match": {field: {"$gt": after}}}, {"$group": {"_id": None, "version": {"$sum": _version(field, after)}}}]
        for field, after in _in_force(now).items()
    ]


def decode_controls(documents: Iterable[Mapping[str, Any]]) -> Controls:
    """Decode the holds and overrides in limiters and operators' documents. Damaged ones are ignored."""
    overrides = {}
    holds: dict[str, Hold] = {}
    version = 0
    for document in documents:
        version += document["version"]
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
    values = {name: stored.get(name) for name in OVERRIDABLE}
    try:
        return Quota(stored_text(stored, "key"), per_tenant=stored.get("per_tenant") is True, **values)
    except InvalidInputError:
        return None


def _entries(field: str, names: Sequence[str], condition: object) -> dict[str, Any]:
    """Select those entries of a list that meet a condition, and are two texts and a time."""
    valid = map(_has_type, (f"$$this.{name}" for name in names), ("string", "string", "date"))
    return {"$filter": {"input": {"$cond": [{"$isArray": field}, field, []]}, "cond": {"$and": [*valid, condition]}}}


def _date(field: str) -> dict[str, Any]:
    return {"$cond": [_has_type(field, "date"), field, EPOCH]}


def _has_type(value: str, name: str) -> dict[str, Any]:
    return {"$eq": [{"$type": value}, name]}
