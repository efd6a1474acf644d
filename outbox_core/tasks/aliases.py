"""Notice that a subscriber's pydantic model has ignored a value, because the event has it under the field's name."""

from __future__ import annotations

from functools import lru_cache, wraps
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.tasks.internals import pydantic_cell

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


def watch_aliases(task: Any, function: Callable[..., Any]) -> None:
    """With `pydantic=True`, compare the model with its event before the task's function gets it."""
    cell = pydantic_cell(function)
    if cell is None:
        return
    inner = cell.cell_contents

    @wraps(inner)
    def checked(*args: Any, **kwargs: Any) -> Any:
        for value in args:
            kind: type = type(value)
            if _has_aliases(kind):
                _compare(task, value)
        return inner(*args, **kwargs)

    cell.cell_contents = checked


def _compare(task: Any, model: object) -> None:
    event = next(iter(task.request.args or ()), None)
    if not (isinstance(event, dict) and event.keys() >= {"event_id", "seq", "data"}):
        return
    if ignored := sorted(set(_ignored_fields(model, event))):
        detail = f"task {task.name} ignores the event's value of {', '.join(ignored)}"
        checks_of(task.app).fail(Check.MODEL_WITH_ALIASES, task.name, detail, example=event["event_id"])


@lru_cache(maxsize=1_000)
def _has_aliases(kind: type) -> bool:
    """The schema includes those of nested models."""
    return "validation_alias" in repr(getattr(kind, "__pydantic_core_schema__", None))


def _ignored_fields(value: Any, stored: object) -> Iterator[str]:
    """Yield the fields that have their defaults, although the stored data has values under their names."""
    fields = getattr(type(value), "model_fields", None)
    if fields is not None and isinstance(stored, dict):
        keys = {field.validation_alias for field in fields.values() if isinstance(field.validation_alias, str)}
        for name, field in fields.items():
            alias = field.validation_alias
            if name in value.model_fields_set:
                key = alias if isinstance(alias, str) and alias in stored else name
                yield from _ignored_fields(getattr(value, name), stored.get(key))
            elif alias and name in stored and name not in keys:
                yield f"{type(value).__name__}.{name}"
    elif isinstance(value, dict) and isinstance(stored, dict):
        for key, item in value.items():
            yield from _ignored_fields(item, stored.get(str(key)))
    elif isinstance(value, list | tuple) and isinstance(stored, list):
        for item, stored_item in zip(value, stored, strict=False):
            yield from _ignored_fields(item, stored_item)
