"""Describe a call's charges: its key and its cost under each limit that has a function for them.

The sender computes the charges and stores them with the call, so a worker decides whether the call may start without
reading its arguments. A limiter's id has only the digest of a key, because a key may be personal data.
"""

from __future__ import annotations

import hashlib
import math
from decimal import Decimal
from numbers import Real
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from outbox_core.common.ids import as_id, join_key
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

CHARGES = "limits"
LIMIT_KEYS = "limit_keys"
"""The indexed field that lists a call's keys, each as the key of its limit and its digest."""

DEFAULT_COST = 1.0
MAX_COST = 1e15
"""Larger costs count as this one, so that a sum of costs stays finite."""

_DIGEST_CHARS = 24
_SHOWN_CHARS = 200


class Key(NamedTuple):
    """A value by which a limit is divided. `text` is for operators, and may be shortened."""

    text: str
    digest: str

    @classmethod
    def of(cls, value: object) -> Key:
        """Convert an application's value. None and "" are the same key. Raises InvalidInputError."""
        text = "" if value is None else as_id(value)
        if not isinstance(text, str):
            kind = type(value).__name__
            raise InvalidInputError(f"a key must be a string, int, UUID, ObjectId or None, not a {kind}")
        digest = hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:_DIGEST_CHARS]
        storable = text[:_SHOWN_CHARS].encode("utf-8", "replace").decode()
        return cls(storable, digest)


class Charge(NamedTuple):
    """A call's key and cost under the limit whose `Quota.key` is `limit`. None means that it has no such function."""

    limit: str
    key: Key | None = None
    cost: float | None = None


Charges: TypeAlias = tuple[Charge, ...]


def as_cost(value: object) -> float:
    """Convert an application's cost. Raises InvalidInputError unless it is a finite number of at least 0."""
    if isinstance(value, bool) or not isinstance(value, Real | Decimal):
        raise InvalidInputError(f"a cost must be a number, not a {type(value).__name__}")
    try:
        cost = float(value)
    except OverflowError:
        cost = MAX_COST if value > 0 else -MAX_COST  # type: ignore[operator]
    except ValueError:
        cost = math.nan
    if not (math.isfinite(cost) and cost >= 0):
        raise InvalidInputError(f"a cost must be a finite number of at least 0, not {cost:g}")
    return min(cost, MAX_COST)


def charge_for(charges: Charges, limit: str) -> Charge:
    """Return the charge under a limit, which is empty if there is none."""
    return next((charge for charge in charges if charge.limit == limit), Charge(limit))


def cost_of(calls: Iterable[Charges], limit: str) -> float:
    """Return what one run costs under a limit, given the charges of its call, or of each call of its batch."""
    costs = [cost for charges in calls if (cost := charge_for(charges, limit).cost) is not None]
    return sum(costs) if costs else DEFAULT_COST


def charge_fields(charges: Charges) -> dict[str, Any]:
    """Return the stored fields. A call without charges has none, and one without keys enters no index."""
    fields: dict[str, Any] = {}
    if charges:
        fields[CHARGES] = list(map(_entry, charges))
    if keys := [join_key(charge.limit, charge.key.digest) for charge in charges if charge.key]:
        fields[LIMIT_KEYS] = keys
    return fields


def charge_update(charges: Charges) -> dict[str, Any]:
    """Return the fields of a pipeline's `$set` that replace a call's charges."""
    values = {name: {"$literal": value} for name, value in charge_fields(charges).items()}
    return {CHARGES: "$$REMOVE", LIMIT_KEYS: "$$REMOVE", **values}


def unchanged_charges(rows: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return a filter that leaves out the debounced calls that have got other charges since they were read."""
    mergeable = (row for row in rows if row.get("unique_key") and CHARGES in row)
    changed = [{"_id": row["_id"], CHARGES: {"$ne": row[CHARGES]}} for row in mergeable]
    return {"$nor": changed} if changed else {}


def _entry(charge: Charge) -> dict[str, Any]:
    entry: dict[str, Any] = {"limit": charge.limit}
    if charge.key:
        entry |= {"key": charge.key.text, "digest": charge.key.digest}
    if charge.cost is not None:
        entry["cost"] = charge.cost
    return entry


def read_charges(fields: Mapping[str, Any]) -> Charges:
    """Read the result of `charge_fields` from a document or row. A damaged key or cost is absent."""
    stored = fields.get(CHARGES)
    if not isinstance(stored, list):
        return ()
    return tuple(_read_entry(entry) for entry in stored if isinstance(entry, dict))


def _read_entry(entry: Mapping[str, Any]) -> Charge:
    digest = entry.get("digest")
    is_digest = isinstance(digest, str) and len(digest) == _DIGEST_CHARS and digest.isalnum()
    key = Key(str(entry.get("key", "")), str(digest)) if is_digest else None
    cost = entry.get("cost")
    is_cost = isinstance(cost, int | float) and 0 <= cost <= MAX_COST
    return Charge(str(entry.get("limit")), key, cost if is_cost else None)
