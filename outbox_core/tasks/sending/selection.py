"""Make the tasks whose names match `install(app, durable=...)` durable, whatever their base class."""

from __future__ import annotations

import logging
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cache
from typing import TYPE_CHECKING, Any

from celery import Task

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.ids import LIBRARY_PREFIXES
from outbox_core.errors import ConfigurationError
from outbox_core.tasks.internals import change_class, registered_tasks
from outbox_core.tasks.sending.definition import check_definition
from outbox_core.tasks.task import DurableTask, is_durable, prepare_task

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.common.checks import Checks


class _SelectingRegistry(dict[str, Any]):
    """Mixed into an app's task registry, which every way of defining a task passes through."""

    durable_patterns: Sequence[str] = ()
    checks: Checks

    def __setitem__(self, name: str, task: Any) -> None:
        if _matches(self.durable_patterns, name):
            _make_durable(task, self.checks)
        check_definition(type(task), self.checks, is_durable=is_durable(task))
        if getattr(task, "on", None) and not name.startswith(LIBRARY_PREFIXES):
            from outbox_core.tasks.declared import declaration_of  # noqa: PLC0415 - most senders do not need it

            task.outbox_declared = declaration_of(task, self.checks, is_durable=is_durable(task))
        super().__setitem__(name, task)


def parse_patterns(durable: str | Iterable[str]) -> list[str]:
    """Return the patterns as a list. Raises ConfigurationError."""
    given = durable if isinstance(durable, list | tuple | set | frozenset) else [durable]
    patterns = [pattern for pattern in given if isinstance(pattern, str) and pattern]
    if len(patterns) != len(given):
        raise ConfigurationError(f'durable takes task names or patterns, such as ["shop.*"], not {durable!r:.80}')
    return patterns


def select_tasks(app: Any, patterns: Sequence[str]) -> None:
    """Apply patterns to the app's present and future tasks, and read their `on`, without finalizing it."""
    registry = registered_tasks(app)
    if not isinstance(registry, _SelectingRegistry):
        cls = type(registry)
        change_class(registry, type(cls.__name__, (_SelectingRegistry, cls), {}))
    registry.checks = checks_of(app)
    registry.durable_patterns = list(dict.fromkeys([*registry.durable_patterns, *patterns]))
    for name, task in list(registry.items()):
        registry[name] = task


def patterns_of(app: Any) -> Sequence[str]:
    """Return the patterns that were given for an app."""
    return getattr(registered_tasks(app), "durable_patterns", ())


def is_selected(app: Any, name: str) -> bool:
    """Return whether a task's name matches one of the app's patterns."""
    return _matches(patterns_of(app), name)


def stored_names(app: Any) -> list[str]:
    """Return the names of the durable tasks, and of the ordinary ones of which this process has met a stored call."""
    return sorted(
        name
        for name, task in app.tasks.items()
        if isinstance(task, DurableTask) and not name.startswith(LIBRARY_PREFIXES)
    )


def durable_names(app: Any) -> list[str]:
    """Return the names of the application's durable tasks."""
    return [name for name in stored_names(app) if is_durable(app.tasks[name])]


def unused_patterns(app: Any) -> list[str]:
    """Return the patterns that match no task that this process has imported."""
    return [pattern for pattern in patterns_of(app) if not any(_matches([pattern], name) for name in app.tasks)]


def _matches(patterns: Sequence[str], name: str) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns) and not name.startswith(LIBRARY_PREFIXES)


def _make_durable(task: Any, checks: Checks) -> None:
    """Insert DurableTask after the task's own base classes, so that their overrides still come first."""
    if isinstance(task, DurableTask):
        return
    cls = type(task)
    if _has_own_strategy(cls):
        checks.fail_definition(Check.TASK_STAYS_ORDINARY, task.name, f"task {task.name} has its own Strategy", cls.run)
        return
    checks.forget(Check.OPTION_NEEDS_DURABLE, task.name)  # An earlier `install` may have had other patterns.
    attributes = {"__module__": cls.__module__, "__doc__": cls.__doc__, "outbox_selected": True}
    change_class(task, type(cls.__name__, (cls, DurableTask), attributes))
    prepare_task(task)
    if "request_stack" in vars(cls):  # Celery has bound it already.
        task.bind(task.app)


def can_run_stored(task: Any) -> bool:
    """Return whether a task can run stored calls. An ordinary one is prepared for that, and still sends messages."""
    cls = type(task)
    if is_durable(task):
        return True
    if task.name.startswith(LIBRARY_PREFIXES) or (_has_own_strategy(cls) and not isinstance(task, DurableTask)):
        return False
    if not isinstance(task, DurableTask):
        attributes = {"__module__": cls.__module__, "__doc__": cls.__doc__, "outbox_ordinary": True}
        change_class(task, type(cls.__name__, (cls, DurableTask), attributes))
        with suppress(ConfigurationError):  # Its attributes may only have the names of our options.
            prepare_task(task)
            task.outbox_read_options(task.app)  # Binding it again would replace the request stack that Celery uses.
    return True


def _has_own_strategy(cls: Any) -> bool:
    is_default = cls.Strategy == Task.Strategy or getattr(cls.Strategy, "__module__", "") == "celery.worker.strategy"
    return not is_default or cls.start_strategy is not Task.start_strategy


def check_ordinary_tasks(app: Any) -> None:
    """Check them again, because Celery applies `task_annotations` only after it has registered a task."""
    for task in list(app.tasks.values()):
        if not is_durable(task):
            check_definition(type(task), checks_of(app), is_durable=False)


@cache
def warn_once(text: str) -> None:
    """Log a warning about a task, once in each process."""
    logging.getLogger("outbox.run").warning("%s", text)
