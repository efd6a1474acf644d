"""Find what an application's code needs the outbox for."""

from __future__ import annotations

import dis
import inspect
from itertools import pairwise
from types import CodeType
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import LIBRARY_PREFIXES
from outbox_core.common.user_code import is_async
from outbox_core.engine.model.batches import Batch
from outbox_core.tasks.registry import Dependencies
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.sending.limits import limit_option
from outbox_core.tasks.sending.selection import durable_names, unused_patterns

if TYPE_CHECKING:
    from collections.abc import Iterator

_OPTIONS = ("transactional", "concurrency", "ordering_key", "unique_key", "debounce")
_ATTRIBUTES = frozenset({"step", "output", "tenant", "lifespan", "is_cancelled", "hold_limit", "report_cost"})
_NAMES = frozenset({"RetryLater", "scheduled_for", "outbox"})


def dependencies(app: Any) -> Dependencies:
    """Read the app's settings, and its tasks' options and functions. The code that those call is not read."""
    tasks = {name: task for name, task in app.tasks.items() if not name.startswith(LIBRARY_PREFIXES)}
    features = {name: found for name, task in sorted(tasks.items()) if (found := sorted(set(_features(task))))}
    settings = {
        'result_backend="outbox"': isinstance(app.backend, OutboxBackend),
        "periodic=True": app.outbox_installation.is_periodic,
    }
    used_settings = [name for name, is_set in settings.items() if is_set]
    return Dependencies(durable_names(app), features, used_settings, unused_patterns(app))


def _features(task: Any) -> Iterator[str]:
    yield from (name for name in _OPTIONS if getattr(task, name, None))
    if isinstance(getattr(task, "batch", None), Batch):
        yield "batch"
    if limit_option(task):
        yield "limit"
    if getattr(task, "outbox_declared", None):
        yield "on"
    function = inspect.unwrap(task.run)
    if is_async(function):
        yield "async"
    codes = [code for code in [getattr(function, "__code__", None)] if code]
    while codes:
        code = codes.pop()
        codes += [one for one in code.co_consts if isinstance(one, CodeType)]
        yield from _NAMES.intersection(code.co_names)
        for first, second in pairwise(dis.get_instructions(code)):
            if first.argval == "self" and second.opname.startswith("LOAD_") and str(second.argval) in _ATTRIBUTES:
                yield f"self.{second.argval}"
