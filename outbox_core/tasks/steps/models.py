"""The option `result_type` of a step. Only the result's JSON is stored, so the current code decides its class."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any

from pydantic import BaseModel, TypeAdapter, ValidationError
from pydantic_core import to_json

from outbox_core.common.user_code import catchable
from outbox_core.errors import InvalidInputError

_cached_adapter = lru_cache(maxsize=1_000)(TypeAdapter)


class ResultType:
    """Converts a step's result to JSON values and back. All methods raise InvalidInputError."""

    def __init__(self, kind: Any) -> None:
        try:
            self._adapter: TypeAdapter[Any] = _cached_adapter(kind) if _is_hashable(kind) else TypeAdapter(kind)
            self._adapter.core_schema["type"]  # This raises for a name that pydantic cannot resolve.
        except catchable():  # Building a schema runs user code.
            raise InvalidInputError(f"step.using: pydantic cannot validate the result_type {kind!r:.80}") from None

    def dump(self, label: str, value: object) -> object:
        """Return the JSON form of a result, if later runs can load that."""
        try:
            valid = self._adapter.validate_python(value)
            for by_alias in (False, True):  # A model may accept its fields' names, their aliases or both.
                text = self._adapter.dump_json(valid, by_alias=by_alias, round_trip=True)
                with suppress(ValidationError):
                    if _is_same(self._adapter.validate_json(text), valid):
                        return json.loads(text)
        except catchable() as error:  # Validators and serializers are user code.
            raise _misfit(label, error) from None
        raise InvalidInputError(
            f"step {label!r}: its result would come back changed from the JSON of its result_type, "
            "for example because a field is secret, is excluded or has an alias only for one direction"
        )

    def load(self, label: str, stored: object) -> Any:
        """Return the result that has this JSON form."""
        try:
            return self._adapter.validate_json(to_json(stored))
        except catchable() as error:  # As above.
            raise _misfit(label, error) from None


def _is_same(loaded: Any, given: Any) -> bool:
    """Compare the fields that the loaded value has. Private attributes and the fields of a subclass do not count."""
    if isinstance(loaded, BaseModel) or is_dataclass(loaded):
        names = dict(loaded) if isinstance(loaded, BaseModel) else [one.name for one in fields(loaded)]
        return isinstance(given, type(loaded)) and all(
            _is_same(getattr(loaded, one), getattr(given, one)) for one in names
        )
    if isinstance(loaded, list | tuple) and isinstance(given, list | tuple):
        return len(loaded) == len(given) and all(map(_is_same, loaded, given))
    if isinstance(loaded, dict) and isinstance(given, dict):
        return loaded.keys() == given.keys() and all(_is_same(loaded[key], given[key]) for key in loaded)
    return bool(loaded == given) or repr(loaded) == repr(given) == "nan"


def _is_hashable(kind: object) -> bool:
    try:
        hash(kind)
    except TypeError:
        return False
    return True


def _misfit(label: str, error: Exception) -> InvalidInputError:
    """Name the field and the rule, but not the value, which may be a secret."""
    reason = type(error).__name__
    if isinstance(error, ValidationError):
        first = error.errors()[0]
        reason = f"{'.'.join(map(str, first['loc'])) or 'the value'}: {first['type']}"
    return InvalidInputError(f"step {label!r}: its result does not fit result_type ({reason})")
