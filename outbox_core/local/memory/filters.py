"""MongoDB's query filters. An operator that is not listed here raises NotImplementedError."""

from __future__ import annotations

import operator
import re
from functools import reduce
from typing import TYPE_CHECKING, Any

from bson import MinKey, Regex

from outbox_core.local.memory.expressions import evaluate, is_true
from outbox_core.local.memory.values import MISSING, is_number, or_null, order, type_name, value_at

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from outbox_core.local.memory.expressions import Variables
    from outbox_core.local.memory.values import Document

    Test = Callable[[Any], bool]

_COMPARISONS = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}
_NEGATIONS = {"$ne": "$eq", "$nin": "$in"}
_PATTERNS = (Regex, re.Pattern)


def matching(documents: Iterable[Document], query: Document, variables: Variables) -> list[Document]:
    """Return the documents that match a filter, in their order."""
    found = list(documents)
    general = []
    for name, condition in query.items():
        texts = listed_texts(condition) if name[0] != "$" and "." not in name else None
        if texts is None:
            general.append((name, condition))
        else:
            found = _with_text(found, name, texts)
    for name, condition in general:  # As in MongoDB, an unknown operator fails even if no document is left.
        found = list(filter(_clause(name, condition, variables), found))
    return found


def both(first: Document, second: Document) -> Document:
    """Return the filter that requires two filters."""
    conflicts = [{name: second[name]} for name in second if name in first and first[name] != second[name]]
    merged = {**second, **first}
    return {**merged, "$and": [*merged.get("$and", ()), *conflicts]} if conflicts else merged


def listed_texts(condition: Any) -> tuple[str, ...] | None:
    """Return the texts of a condition that only lists a few, or None."""
    if type(condition) is str:
        return (condition,)
    values = condition.get("$in") if type(condition) is dict and len(condition) == 1 else None
    is_few = values is not None and len(values) < _MANY
    return tuple(values or ()) if is_few and all(type(value) is str for value in values or ()) else None


def _with_text(documents: list[Document], name: str, texts: tuple[str, ...]) -> list[Document]:
    """This is most of the work, and far faster than the general test."""
    return [
        document
        for document in documents
        if (value := document.get(name)) in texts or (type(value) is list and any(text in value for text in texts))
    ]


def equalities(query: Document) -> list[tuple[str, Any]]:
    """Return the fields that a filter fixes, from which an upsert starts."""
    fixed = []
    for name, condition in query.items():
        if not name.startswith("$") and not _has_operators(condition):
            fixed.append((name, condition))
    return fixed


def _has_operators(condition: Any) -> bool:
    return type(condition) is dict and next(iter(condition), "").startswith("$")


def all_of(query: Document, variables: Variables) -> Test:
    """Return the test of a filter."""
    tests = [_clause(name, condition, variables) for name, condition in query.items()]
    return reduce(_and, tests) if tests else lambda _document: True


def _and(first: Test, second: Test) -> Test:
    return lambda value: first(value) and second(value)


def _clause(name: str, condition: Any, variables: Variables) -> Test:
    if name == "$expr":
        return lambda document: is_true(evaluate(condition, document, variables))
    if name in _LOGICAL:
        tests = [all_of(query, variables) for query in condition]
        return lambda document: _LOGICAL[name](test(document) for test in tests)
    if name.startswith("$"):
        raise NotImplementedError(f"the query operator {name}")
    test = _condition(condition)
    return lambda document: test(value_at(document, name))


def _condition(condition: Any) -> Test:
    if not _has_operators(condition):
        return _operator("$eq", condition)
    tests = [_operator(name, operand) for name, operand in condition.items() if name != "$options"]
    return reduce(_and, tests)


def _operator(name: str, operand: Any) -> Test:
    if name == "$exists":
        return lambda value: (value is not MISSING) == bool(operand)
    if name == "$elemMatch":
        matches = item_test(operand)
        return lambda value: type(value) is list and any(map(matches, value))
    if name == "$not" or name in _NEGATIONS:
        negated = _condition(operand) if name == "$not" else _operator(_NEGATIONS[name], operand)
        return lambda value: not negated(value)
    test = _scalar_test(name, operand)
    return lambda value: test(value) or (type(value) is list and any(map(test, value)))


def item_test(condition: Any) -> Test:
    """Return the test that `$elemMatch` and `$pull` apply to each item of an array."""
    if type(condition) is not dict or _has_operators(condition):
        return _condition(condition)
    has_fields = all_of(condition, {})
    return lambda item: type(item) is dict and has_fields(item)


def _scalar_test(name: str, operand: Any) -> Test:
    if name in _COMPARISONS:
        return _comparison(_COMPARISONS[name], operand)
    if name == "$type":
        return is_number if operand == "number" else lambda value: type_name(value) == operand
    if name == "$regex":
        return _one_of([operand if isinstance(operand, _PATTERNS) else Regex(operand)])
    if name in {"$eq", "$in"}:
        return _one_of(operand if name == "$in" else [operand])
    raise NotImplementedError(f"the query operator {name}")


def _one_of(operands: list[Any]) -> Test:
    keys = {order(operand) for operand in operands}
    patterns = [_compiled(operand) for operand in operands if isinstance(operand, _PATTERNS)]
    if not patterns:
        return lambda value: order(or_null(value)) in keys
    return lambda value: order(or_null(value)) in keys or (type(value) is str and _is_found(patterns, value))


def _compiled(regex: Regex[str] | re.Pattern[str]) -> re.Pattern[str]:
    """Python has another name for the end of a text."""
    return re.compile(regex.pattern.replace("\\z", "\\Z"), regex.flags)


def _is_found(patterns: list[Any], text: str) -> bool:
    return any(pattern.search(text) for pattern in patterns)


def _comparison(compare: Callable[[Any, Any], bool], operand: Any) -> Test:
    """Unlike an expression, a filter compares only values of the same type."""
    bound = order(operand)

    def test(value: object) -> bool:
        key = order(or_null(value))
        return (key[0] == bound[0] or isinstance(operand, MinKey)) and compare(key, bound)

    return test


_MANY = 10
_LOGICAL: dict[str, Callable[[Iterable[bool]], bool]] = {"$and": all, "$or": any, "$nor": lambda found: not any(found)}
