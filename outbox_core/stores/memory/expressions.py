"""The part of MongoDB's filters and update expressions that the effect stores share, evaluated in memory."""

from __future__ import annotations

import operator
import re
from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence

    from outbox_core.stores.memory.database import Document

_MISSING = object()
_COMPARABLE = ((5, datetime), (4, bool), (2, str), (1, int), (1, float))
"""Ranks in MongoDB's order of types. Null is 0, and documents, arrays and bytes are 3."""

_COMPARISONS = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}


def select(
    table: Mapping[Hashable, Document], query: Mapping[str, Any], now: datetime, sort: Sequence[tuple[str, int]] = ()
) -> list[Document]:
    """Return the documents that match a filter. Ties keep creation order, in the direction of the sort."""
    rest = dict(query)
    if "_id" in rest:
        candidates = _by_id(table, [rest.pop("_id")])
    elif "$or" in rest and all(clause.keys() == {"_id"} for clause in rest["$or"]):
        candidates = _by_id(table, [clause["_id"] for clause in rest.pop("$or")])
    else:
        candidates = list(table.values())
    found = [document for document in candidates if matches(document, rest, now)]
    if sort:
        found.sort(key=lambda document: [_order(document.get(name)) for name, _ in sort])
        if sort[0][1] < 0:
            found.reverse()
    return found


def _by_id(table: Mapping[Hashable, Document], conditions: Sequence[Mapping[str, Any]]) -> list[Document]:
    """Look up lists and exclusive ranges of ids, in id order. Matching each document to each range is quadratic."""
    ids = {key for condition in conditions for key in condition.get("$in", ()) if key in table}
    ranges = [condition for condition in conditions if "$in" not in condition]
    if ranges:
        keys = sorted(key for key in table if isinstance(key, str))
        for bounds in ranges:
            ids.update(keys[bisect_right(keys, bounds["$gt"]) : bisect_left(keys, bounds["$lt"])])
    return [table[key] for key in sorted(ids, key=_order)]


def matches(document: Document, query: Mapping[str, Any], now: datetime) -> bool:
    """Return whether a document matches a filter."""
    for name, condition in query.items():
        if name == "$expr":
            holds = _is_true(_evaluate(condition, document, now))
        elif name == "$or":
            holds = any(matches(document, clause, now) for clause in condition)
        elif name == "$nor":
            holds = not any(matches(document, clause, now) for clause in condition)
        elif isinstance(condition, dict):
            holds = _satisfies(document.get(name), condition)
        else:
            holds = document.get(name) == condition
        if not holds:
            return False
    return True


def _satisfies(value: Any, condition: Mapping[str, Any]) -> bool:  # noqa: ANN401 - any stored value
    for name, operand in condition.items():
        match name:
            case "$in":
                holds = value in operand
            case "$nin":
                holds = value not in operand
            case "$ne":
                holds = value != operand
            case "$not":
                holds = not _satisfies(value, operand)
            case "$regex":
                holds = isinstance(value, str) and re.search(operand, value) is not None
            case "$type" if operand == "date":
                holds = isinstance(value, datetime)
            case _:
                # Unlike an expression, a filter compares only values of the same type.
                holds = _order(value)[0] == _order(operand)[0] and _COMPARISONS[name](value, operand)
        if not holds:
            return False
    return True


def updated(document: Document, update: Mapping[str, Any] | Sequence[Mapping[str, Any]], now: datetime) -> Document:
    """Return a copy of a document after a pipeline of `$set` stages, or after the operator `$set`."""
    if isinstance(update, Mapping):
        return _changed(document, update["$set"])
    for stage in update:
        changes = {name: _evaluate(expression, document, now) for name, expression in stage["$set"].items()}
        document = _changed(document, changes)
    return document


def _changed(document: Document, changes: Mapping[str, Any]) -> Document:
    document = dict(document)
    for path, value in changes.items():
        name, _, inner = path.partition(".")
        document[name] = _changed(document.get(name, {}), {inner: value}) if inner else value
    return _without_missing(document)


def _evaluate(expression: object, document: Document, now: datetime) -> Any:  # noqa: ANN401, PLR0911 - one per form
    match expression:
        case "$$NOW":
            return now
        case "$$REMOVE":
            return _MISSING
        case str() if expression.startswith("$"):
            return document.get(expression[1:], _MISSING)
        case list():
            return [_evaluate(item, document, now) for item in expression]
        case {"$literal": value}:
            return value
        case dict():
            values = {name: _evaluate(item, document, now) for name, item in expression.items()}
            name = next(iter(values))
            if not name.startswith("$"):
                return _without_missing(values)
            arguments = values[name] if isinstance(expression[name], list) else [values[name]]
            return _OPERATORS[name](*arguments)
        case _:
            return expression


def _without_missing(fields: Document) -> Document:
    return {name: value for name, value in fields.items() if value is not _MISSING}


def _order(value: object) -> tuple[int, Any]:
    """Return a key that sorts as MongoDB does: by type, then by value."""
    for rank, kind in _COMPARABLE:
        if isinstance(value, kind):
            return rank, value
    return (0, "") if _is_null(value) else (3, repr(value))


def _is_null(value: object) -> bool:
    return value is None or value is _MISSING


def _is_true(value: object) -> bool:
    return not _is_null(value) and value != 0


def _add(value: datetime | float, amount: float) -> datetime | float:
    return value + timedelta(milliseconds=amount) if isinstance(value, datetime) else value + amount


_OPERATORS: dict[str, Callable[..., object]] = {
    "$add": _add,
    "$and": lambda *values: all(map(_is_true, values)),
    "$concatArrays": operator.add,
    "$setUnion": lambda first, second: sorted({*first, *second}),
    "$cond": lambda condition, then, otherwise: then if _is_true(condition) else otherwise,
    "$eq": operator.eq,
    "$gt": lambda left, right: _order(left) > _order(right),
    "$ifNull": lambda value, default: default if _is_null(value) else value,
    "$in": lambda value, values: value in values,
    "$isArray": lambda value: isinstance(value, list),
    "$isNumber": lambda value: isinstance(value, int | float) and not isinstance(value, bool),
    "$lt": lambda left, right: _order(left) < _order(right),
    "$lte": lambda left, right: _order(left) <= _order(right),
    "$max": lambda *values: max(values, key=_order),
    "$min": lambda *values: min((value for value in values if not _is_null(value)), key=_order),
    "$or": lambda *values: any(map(_is_true, values)),
    "$not": lambda value: not _is_true(value),
    "$slice": lambda values, count: values[count:] if count < 0 else values[:count],
}
