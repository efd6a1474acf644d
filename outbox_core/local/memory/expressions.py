"""MongoDB's aggregation expressions. An operator that is not listed here raises NotImplementedError."""

from __future__ import annotations

import math
import operator
import zlib
from datetime import UTC, datetime, timedelta
from functools import reduce
from typing import TYPE_CHECKING, Any

import bson

from outbox_core.local.memory.values import MISSING, is_null, is_number, or_null, order, type_name, value_at

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.local.memory.values import Document

    Variables = Mapping[str, Any]

_EPOCH = datetime.fromtimestamp(0, UTC)
_MILLISECOND = timedelta(milliseconds=1)


def evaluate(expression: Any, document: Document, variables: Variables) -> Any:  # noqa: PLR0911 - one case per form
    """Return the value of an expression. Raises TypeError or ValueError where MongoDB would report an error."""
    kind = type(expression)
    if kind is str:
        return _referenced(expression, document, variables) if expression[:1] == "$" else expression
    if kind is list:
        return [or_null(evaluate(item, document, variables)) for item in expression]
    if kind is not dict:
        return expression
    for name, operand in expression.items():
        if name in _EAGER:
            if type(operand) is not list:
                return _EAGER[name](evaluate(operand, document, variables))
            return _EAGER[name](*[evaluate(item, document, variables) for item in operand])
        if name in _LAZY:
            return _LAZY[name](operand, document, variables)
        if name.startswith("$"):
            raise NotImplementedError(f"the expression operator {name}")
    fields = ((field, evaluate(item, document, variables)) for field, item in expression.items())
    return {field: value for field, value in fields if value is not MISSING}


def is_true(value: object) -> bool:
    """Return whether a value counts as true. Unlike in Python, an empty text or array does."""
    return value is not None and value is not MISSING and value != 0


def _referenced(reference: str, document: Document, variables: Variables) -> Any:
    if reference[:2] != "$$":
        return value_at(document, reference[1:])
    name, _, path = reference[2:].partition(".")
    if name == "REMOVE":
        return MISSING
    value = document if name == "ROOT" else variables[name]
    return value_at(value, path) if path else value


# Operators that evaluate their own operands


def _cond(operands: list[Any], document: Document, variables: Variables) -> Any:
    condition, then, otherwise = operands
    return evaluate(then if is_true(evaluate(condition, document, variables)) else otherwise, document, variables)


def _switch(operand: Document, document: Document, variables: Variables) -> Any:
    for branch in operand["branches"]:
        if is_true(evaluate(branch["case"], document, variables)):
            return evaluate(branch["then"], document, variables)
    return evaluate(operand["default"], document, variables)


def _let(operand: Document, document: Document, variables: Variables) -> Any:
    values = {name: evaluate(expression, document, variables) for name, expression in operand["vars"].items()}
    return evaluate(operand["in"], document, {**variables, **values})


def _map(operand: Document, document: Document, variables: Variables) -> Any:
    items = evaluate(operand["input"], document, variables)
    if is_null(items):
        return None
    return [or_null(evaluate(operand["in"], document, {**variables, "this": item})) for item in _array(items)]


def _filter(operand: Document, document: Document, variables: Variables) -> Any:
    items = evaluate(operand["input"], document, variables)
    if is_null(items):
        return None
    return [item for item in _array(items) if is_true(evaluate(operand["cond"], document, {**variables, "this": item}))]


def _reduce(operand: Document, document: Document, variables: Variables) -> Any:
    value = evaluate(operand["initialValue"], document, variables)
    for item in _array(evaluate(operand["input"], document, variables)):
        value = evaluate(operand["in"], document, {**variables, "this": item, "value": value})
    return value


def _replace_one(operand: Document, document: Document, variables: Variables) -> Any:
    text, old, new = evaluate([operand["input"], operand["find"], operand["replacement"]], document, variables)
    return text.replace(old, new, 1)


def _convert(operand: Document, document: Document, variables: Variables) -> Any:
    value = evaluate(operand["input"], document, variables)
    if is_null(value):
        return operand["onNull"]
    try:
        return _CONVERSIONS[operand["to"]](value)
    except (TypeError, ValueError, OverflowError):
        return operand["onError"]


def _date_diff(operand: Document, document: Document, variables: Variables) -> Any:
    if operand["unit"] != "millisecond":
        raise NotImplementedError(f"the unit {operand['unit']}")
    start, end = evaluate([operand["startDate"], operand["endDate"]], document, variables)
    return _subtract(end, start)


def _rand(_operand: Document, document: Document, _variables: Variables) -> float:
    """Return a number from 0 to 1 that depends on the document's id, so that tests are repeatable."""
    return zlib.crc32(repr(document.get("_id")).encode()) / 2**32


_LAZY: dict[str, Callable[[Any, Document, Variables], Any]] = {
    "$rand": _rand,
    "$and": lambda operands, *scope: all(is_true(evaluate(item, *scope)) for item in operands),
    "$cond": _cond,
    "$convert": _convert,
    "$dateDiff": _date_diff,
    "$filter": _filter,
    "$let": _let,
    "$literal": lambda operand, *_scope: operand,
    "$map": _map,
    "$or": lambda operands, *scope: any(is_true(evaluate(item, *scope)) for item in operands),
    "$reduce": _reduce,
    "$replaceOne": _replace_one,
    "$switch": _switch,
}


# Operators on values


def _array(value: Any) -> list[Any]:
    if type(value) is not list:
        raise TypeError(f"expected an array, found {type_name(value)}")
    return value


def _number(value: Any) -> Any:
    if not is_number(value):
        raise TypeError(f"expected a number, found {type_name(value)}")
    return value


def _unless_null(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *values: None if None in values or MISSING in values else function(*values)


def _compared(compare: Callable[[Any, Any], bool]) -> Callable[..., bool]:
    return lambda left, right: compare(order(left), order(right))


def _add(*values: Any) -> Any:
    dates = [value for value in values if isinstance(value, datetime)]
    total = sum(_number(value) for value in values if not isinstance(value, datetime))
    return dates[0] + round(total) * _MILLISECOND if dates else total


def _subtract(left: Any, right: Any) -> Any:
    if isinstance(right, datetime):
        return (left - right) // _MILLISECOND
    return _add(left, -_number(right))


def _to_long(value: Any) -> int:
    return (value - _EPOCH) // _MILLISECOND if isinstance(value, datetime) else int(value)


def _to_string(value: Any) -> str:
    if isinstance(value, dict | list):
        raise TypeError(f"cannot convert {type_name(value)} to a string")
    return str(value)


def _items(values: tuple[Any, ...]) -> list[Any]:
    """Return the operands that are not null. A single array stands for its items."""
    items = values[0] if len(values) == 1 and type(values[0]) is list else values
    return [item for item in items if not is_null(item)]


def _item_at(items: Any, index: int) -> Any:
    return items[index] if -len(_array(items)) <= index < len(items) else MISSING


def _slice(items: Any, count: Any) -> list[Any]:
    return _array(items)[int(count) :] if count < 0 else _array(items)[: int(count)]


def _union(*arrays: Any) -> list[Any]:
    items = {order(item): item for array in arrays for item in _array(array)}
    return [items[key] for key in sorted(items)]


_CONVERSIONS: dict[str, Callable[[Any], Any]] = {"double": float, "int": int, "long": _to_long, "string": _to_string}

_EAGER: dict[str, Callable[..., Any]] = {
    "$add": _unless_null(_add),
    "$arrayElemAt": _unless_null(_item_at),
    "$bsonSize": _unless_null(lambda fields: len(bson.encode(fields))),
    "$concat": lambda *texts: "".join(texts),
    "$concatArrays": _unless_null(lambda *arrays: [item for array in arrays for item in _array(array)]),
    "$eq": _compared(operator.eq),
    "$first": _unless_null(lambda items: _item_at(items, 0)),
    "$floor": _unless_null(lambda value: math.floor(_number(value))),
    "$gt": _compared(operator.gt),
    "$gte": _compared(operator.ge),
    "$ifNull": lambda value, default: default if is_null(value) else value,
    "$in": lambda value, items: order(value) in map(order, _array(items)),
    "$indexOfArray": _unless_null(lambda items, value: items.index(value) if value in _array(items) else -1),
    "$isArray": lambda value: type(value) is list,
    "$isNumber": is_number,
    "$last": _unless_null(lambda items: _item_at(items, -1)),
    "$lt": _compared(operator.lt),
    "$lte": _compared(operator.le),
    "$max": lambda *values: max(_items(values), key=order, default=None),
    "$mergeObjects": lambda first, second: {**first, **second},
    "$min": lambda *values: min(_items(values), key=order, default=None),
    "$arrayToObject": _unless_null(lambda pairs: {pair["k"]: pair["v"] for pair in pairs}),
    "$divide": _unless_null(lambda first, second: _number(first) / _number(second)),
    "$multiply": _unless_null(lambda *values: reduce(operator.mul, map(_number, values))),
    "$ne": _compared(operator.ne),
    "$not": lambda value: not is_true(value),
    "$objectToArray": _unless_null(lambda fields: [{"k": name, "v": value} for name, value in fields.items()]),
    "$setUnion": _unless_null(_union),
    "$size": lambda items: len(_array(items)),
    "$slice": _unless_null(_slice),
    "$split": _unless_null(str.split),
    "$strLenBytes": lambda text: len(text.encode()),
    "$subtract": _unless_null(_subtract),
    "$sum": lambda *values: sum(filter(is_number, _items(values))),
    "$toLong": _unless_null(_to_long),
    "$toString": _unless_null(_to_string),
    "$type": type_name,
}
