"""Let the models of a task with `pydantic=True` read a field by its name as well as by its alias.

A model that is published or returned is stored under its field names. A model that read only aliases would then give
such a field its default.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from celery.utils.annotations import annotation_issubclass, get_optional_arg
from pydantic import BaseModel

from outbox_core.tasks.internals import pydantic_cell

if TYPE_CHECKING:
    from collections.abc import Callable


def validate_by_name(function: Callable[..., Any]) -> None:
    """Change the annotations from which Celery's wrapper for `pydantic=True` takes the models of the arguments.

    The wrapper has no option for this. Only its own copies change, and not the annotations of the task's function.
    """
    cell = pydantic_cell(function, "task_signature")
    if cell is None:
        return
    signature = cell.cell_contents
    parameters = [one.replace(annotation=_by_name(one.annotation)) for one in signature.parameters.values()]
    cell.cell_contents = signature.replace(parameters=parameters)
    cell = pydantic_cell(function, "type_hints")  # Celery 5.5 does not resolve annotations.
    if cell is not None and (hints := cell.cell_contents):
        hints.update({name: _by_name(hint) for name, hint in hints.items() if name != "return"})


def _by_name(annotation: Any) -> Any:
    """Return an annotation whose `model_validate` calls that of the given model with `by_name=True`."""
    model = get_optional_arg(annotation) or annotation
    if not annotation_issubclass(model, BaseModel):
        return annotation
    parameters = inspect.signature(model.model_validate).parameters.values()
    takes_option = any(one.name == "by_name" or one.kind is one.VAR_KEYWORD for one in parameters)

    class ByName(BaseModel, defer_build=True):
        @classmethod
        def model_validate(cls, obj: Any, **options: Any) -> Any:
            if takes_option:
                return model.model_validate(obj, **{**options, "by_name": True})
            return model.model_validate(_with_aliases(model, obj), **options)

    return ByName if model is annotation else ByName | None


def _with_aliases(model: Any, data: object) -> object:
    """Rename the keys that are names of fields, for a model that overrides `model_validate` without `by_name`."""
    if not isinstance(data, dict):
        return data
    fields = model.model_fields.items()
    aliases = {name: field.validation_alias for name, field in fields if isinstance(field.validation_alias, str)}
    renamed = {name: alias for name, alias in aliases.items() if alias not in data and name not in aliases.values()}
    return {renamed.get(name, name): value for name, value in data.items()}
