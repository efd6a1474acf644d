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
    if not any(one.name == "by_name" or one.kind is one.VAR_KEYWORD for one in parameters):
        return annotation  # The model overrides the method.

    class ByName(BaseModel, defer_build=True):
        @classmethod
        def model_validate(cls, obj: Any, **options: Any) -> Any:
            return model.model_validate(obj, **{**options, "by_name": True})

    return ByName if model is annotation else ByName | None
