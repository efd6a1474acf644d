"""Check the definition of a task, and the options of its calls, for what will not do what it says.

An option has no effect if it is misspelt, or belongs to another task queue or workflow engine: Celery accepts it, and
nothing reads it. Such options only fail checks, because a name may be the application's own.

A check also fails if a task's own `apply_async` defers its call with `on_commit`, which a crash can then lose.
"""

from __future__ import annotations

import inspect
import re
from contextvars import ContextVar
from difflib import get_close_matches
from functools import lru_cache, partial, wraps
from inspect import getattr_static, unwrap
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any

from celery import Task

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.ids import LIBRARY_PREFIXES
from outbox_core.common.user_code import signature_of
from outbox_core.engine.limits.quotas import is_limit_name
from outbox_core.engine.model.batches import Batch
from outbox_core.errors import ConfigurationError
from outbox_core.tasks import framework
from outbox_core.tasks.internals import is_decorator_option
from outbox_core.tasks.sending.limits import limit_option, limits_in, objects_in
from outbox_core.tasks.sending.unique import UNIQUE_OPTIONS

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator

    from outbox_core.common.checks import Checks

_TASK_OPTIONS = (
    "transactional",
    "concurrency",
    "per_tenant",
    "ordering_key",
    "on_dead_letter",
    "keep_for",
    "retry_steps",
    *UNIQUE_OPTIONS,
)
_CALL_OPTIONS = ("tenant", "session", "ordering_key", "durable", *UNIQUE_OPTIONS)
_ONLY_FOR_CALLS = ("tenant", "session", "countdown", "eta")
_LIMIT_KEYS = ("concurrency_key", "rate_limit_key", "limit_key")
_LIMIT_KEY_HINT = "pass limit=Limit(..., per_key=True).using(key=...) to the task's decorator"
_OTHER_NAMES = {
    "max_attempts": "max_retries",
    "max_retry": "max_retries",
    "backoff": "retry_backoff",
    "max_concurrency": "concurrency",
    "concurrency_limit": "concurrency",
    "unique": "unique_key",
    "retries": "max_retries",
    "retry_for": "autoretry_for",
    "version": "versions",
}
_OTHER_CALL_NAMES = {"tenant_id": "tenant", "delay": "countdown"}
_NAMES_FROM_BOTS = ("max_attempts", "max_retry", "backoff")
"""These are taken for options even in a class, because a bot has them."""
_RETRY_OPTIONS = ("autoretry_for", "dont_autoretry_for", "retry_backoff", "retry_backoff_max", "retry_jitter")
_CELERY_TASK_OPTIONS = ("queue", "max_retries", "rate_limit", "time_limit", "soft_time_limit", *_RETRY_OPTIONS)
_CELERY_CALL_OPTIONS = ("queue", "task_id", "eta", "countdown", "expires", "priority", "time_limit", "soft_time_limit")
_DURABLE_CALL_OPTIONS = ("deadline", "undo", *_CELERY_CALL_OPTIONS)
_ONLY_FOR_TASKS = frozenset({"limit", "batch", "versions", "rate_limit", "max_retries", *_RETRY_OPTIONS})
_CELERYS = frozenset({*dir(Task), "queue", *_RETRY_OPTIONS})
_DEFAULTS = (None, False, "started", "block")
_FINDERS: dict[str, Callable[[Any], list[Any]]] = {"limit": limits_in, "batch": partial(objects_in, kind=Batch)}
_EXAMPLES = {"limit": 'Limit("provider", rate_limit="10/s")', "batch": "Batch(size=100)"}
_NEAR = 0.82

_calls: ContextVar[int] = ContextVar("outbox_calls", default=0)


def check_definition(cls: Any, checks: Checks, *, is_durable: bool) -> None:
    """Check a task's class. May raise ConfigurationError or StrictModeError."""
    if str(cls.name).startswith(LIBRARY_PREFIXES):
        return
    if not is_durable and is_decorator_option(cls, "versions"):
        raise ConfigurationError(f"task {cls.name}: versions: only a durable task has versions, so add it to durable=")
    for check, problem in _problems(cls, is_durable=is_durable):
        checks.fail_definition(check, cls.name, f"task {cls.name}: {problem}", cls.run)


def _problems(cls: Any, *, is_durable: bool) -> Iterator[tuple[Check, str]]:
    for problem in unknown_options(cls, is_durable=is_durable):
        yield Check.UNKNOWN_OPTION, problem
    if not is_durable:
        if options := ", ".join(options_needing_durability(cls)):
            yield Check.OPTION_NEEDS_DURABLE, f"it has {options}"
        return
    for problem in ignored_options(cls):
        yield Check.IGNORED_OPTION, problem
    if cls.unique_key is None:
        if cls.debounce is not None and not cls.ordering_key and _parameters(cls):
            yield Check.DEBOUNCE_WITHOUT_KEY, "it has parameters and debounce, but no unique_key"
    elif named := _parameter_in_key(cls):
        yield Check.CONSTANT_UNIQUE_KEY, f"its unique_key names the parameter {named}"
    if cls.debounce is not None and isinstance(getattr(cls, "batch", None), Batch):
        yield Check.BATCH_WITH_DEBOUNCE, "it has both batch and debounce"


def _parameter_in_key(cls: Any) -> str:
    """Return a parameter that a constant key names, alone or as the field of a format string."""
    parts = objects_in(cls.unique_key, str)
    names = {*parts, *(field for part in parts for field in re.findall(r"(?:\{|%\()(\w+)", part))}
    return next((name for name in _parameters(cls) if name in names), "") if names else ""


def _parameters(cls: Any) -> list[str]:
    """Return the names of the parameters that a call's arguments are for."""
    try:
        return list(signature_of(cls.run.__get__(cls) if _takes_self(cls) else cls.run).parameters)
    except (TypeError, ValueError):
        return []


def _takes_self(cls: Any) -> bool:
    return isinstance(getattr_static(cls, "run"), FunctionType)


def options_needing_durability(cls: Any) -> Iterator[str]:
    """Yield the attributes of an ordinary task's class that only a durable task obeys."""
    for name in _own_attributes(cls):
        value = getattr_static(cls, name, None)
        is_option = name in _TASK_OPTIONS and value not in _DEFAULTS
        if is_option or any(find(value) for find in _FINDERS.values()):
            yield name


def unknown_options(cls: Any, *, is_durable: bool) -> Iterator[str]:
    """Describe each attribute of a task's class that looks like an option, but is not read as one."""
    problems = (_unknown_option(cls, name, is_durable=is_durable) for name in _own_attributes(cls))
    return filter(None, problems)


def _unknown_option(cls: Any, name: str, *, is_durable: bool) -> str:
    if name in _TASK_OPTIONS:
        return ""
    if is_durable and (problem := _misplaced_object(cls, name) or _wrong_value(cls, name)):
        return problem
    near = _nearest(name, (*_TASK_OPTIONS, *(_CELERY_TASK_OPTIONS if is_durable else ())))
    return f"{name} is not an option (did you mean {near}?)" if near and not _is_helper(cls, name, near) else ""


def ignored_options(cls: Any) -> Iterator[str]:
    """Describe the options of other products that a durable task has, and that `unknown_options` omits."""
    for name, advice in foreign_task_options(cls):
        if not _unknown_option(cls, name, is_durable=True):
            yield f"{name} is not an option ({advice})"


def _is_helper(cls: Any, name: str, option: str) -> bool:
    """Return whether a name is one that a class is likely to have beside an option, such as `get_unique_key`."""
    if option in name and name != f"{option}s":
        return True
    value = getattr_static(cls, name, None)
    return not is_decorator_option(cls, name) and (type(value) in {FunctionType, property} or name == "transactions")


def _misplaced_object(cls: Any, name: str) -> str:
    """Describe a Limit or a Batch that does not apply. A class may keep a further one for its own use."""
    for option, find in _FINDERS.items():
        applied = find(getattr(cls, option, None)) if _is_applied(cls, option) else []
        unused = [one for one in find(getattr_static(cls, name, None)) if one not in applied]
        if unused and (is_decorator_option(cls, name) or not applied):
            return f"the {option.title()} in {name} is not read (pass one as {option})"
    return ""


def _is_applied(cls: Any, option: str) -> bool:
    """Return whether `limit` or `batch` has a value that the outbox reads."""
    return limit_option(cls) is not None if option == "limit" else isinstance(getattr(cls, option, None), Batch)


def _wrong_value(cls: Any, name: str) -> str:
    value = getattr_static(cls, name, None)
    is_passed = is_decorator_option(cls, name) and value is not None and value is not False
    if name in _FINDERS and not _is_applied(cls, name) and (is_passed or is_limit_name(value)):
        return f"{name} is not a {name.title()} (pass one such as {_EXAMPLES[name]})"
    if name == "burst" and (cls.rate_limit or limit_option(cls)):
        return "burst is not an option of a task (pass it to a Limit)"
    if name in _LIMIT_KEYS and is_passed:
        return f"{name} is not an option ({_LIMIT_KEY_HINT})"
    if name in _ONLY_FOR_CALLS and is_passed:
        return f"{name} is not an option of a task (pass it to apply_async)"
    if name in _OTHER_NAMES and (is_passed or name in _NAMES_FROM_BOTS):
        return f"{name} is not an option (did you mean {_OTHER_NAMES[name]}?)"
    return ""


def _own_attributes(cls: Any) -> Iterator[str]:
    """Yield the names of the attributes that the application has set."""
    bases = [base for base in cls.__mro__ if not base.__module__.startswith(("celery.", "outbox_core."))]
    names = dict.fromkeys(name for base in bases for name in vars(base))
    return (name for name in names if not name.startswith(("_", "outbox_")) and name not in _CELERYS)


def check_call_options(
    app: Any, task_name: str, options: Iterable[str], *, is_durable: bool, stamps: Container[str] = ()
) -> None:
    """Check for options of a call that are nearly one of the outbox's or another product's, or that do not apply."""
    for name in options:
        if problem := _call_option_problem(name, is_durable=is_durable):
            checks_of(app).fail(Check.UNKNOWN_CALL_OPTION, task_name, f"task {task_name}: {problem}")
        elif is_durable and name not in stamps and (advice := advice_for_call(name)):
            if is_own_name(type(app.tasks.get(task_name)), name):
                continue
            detail = f"task {task_name}: {name} is not an option of a call ({advice})"
            checks_of(app).fail(Check.IGNORED_OPTION, task_name, detail)


@lru_cache(maxsize=1_000)
def _call_option_problem(name: str, *, is_durable: bool) -> str:
    if name == "tenant" and not is_durable:
        return "tenant needs a durable task"
    if name in _CALL_OPTIONS:
        return ""
    if name in _TASK_OPTIONS or (is_durable and name in _ONLY_FOR_TASKS):
        return f"{name} is an option of a task, not of a call"
    if is_durable and name in _LIMIT_KEYS:
        return f"{name} is not an option ({_LIMIT_KEY_HINT})"
    near = _nearest(name, (*_CALL_OPTIONS, *(_DURABLE_CALL_OPTIONS if is_durable else ())))
    if is_durable:
        near = _OTHER_CALL_NAMES.get(name, near)
    return f"{name} is not an option of a call (did you mean {near}?)" if near else ""


@lru_cache(maxsize=1_000)
def _nearest(name: str, options: tuple[str, ...]) -> str:
    near = get_close_matches(name.lower(), options, 1, _NEAR)
    return near[0] if near and name != "transaction" else ""


def _by_name(advice: dict[str, str]) -> dict[str, str]:
    return {name: text for names, text in advice.items() for name in names.split()}


_EVERYWHERE = _by_name({
    "start_to_close_timeout job_timeout task_timeout": "pass time_limit or soft_time_limit, in seconds",
    "timeouts execution_timeout max_duration run_timeout":
        "pass time_limit or soft_time_limit, in seconds, for one run, or deadline to apply_async for the whole call",
    "workflow_timeout schedule_to_close_timeout": 'pass deadline to apply_async, such as "2h"',
    "schedule_timeout schedule_to_start_timeout ttl max_age": "pass expires, in seconds",
    "maximum_attempts max_recovery_attempts retries_allowed attempts retry_when retry_on retry_exceptions "
    "retry_strategy": "give the task autoretry_for and max_retries",
    "min_backoff backoff_factor backoff_rate backoff_coefficient interval_seconds retry_delay retry_delay_seconds":
        "give the task retry_backoff or default_retry_delay",
    "max_backoff backoff_max_seconds": "give the task retry_backoff_max",
    "non_retryable_error_types": "give the task dont_autoretry_for",
    "throttle limiter": 'give the task a rate_limit, such as "10/m"',
    "worker_concurrency max_runs max_instances": "give the task a concurrency",
    "idempotency idempotency_key idempotency_key_ttl deduplication_id job_id workflow_id id_reuse_policy":
        "pass task_id to apply_async, or give the task a unique_key",
    "singleton unique_for queueing_lock": 'give the task a unique_key, with unique_until="finished"',
    "partition_key queue_partition_key": "pass ordering_key",
    "queue_name task_queue": "pass queue",
    "result_ttl": "give the task keep_for",
    "store_results": "pass ignore_result",
    "cancel cancel_on": "call app.control.revoke from a task that subscribes to the event with on=Match(types=[...])",
    "on_cancel on_cancellation on_stopped": "connect to the signal task_revoked, or read self.is_cancelled in the task",
    "cron crons on_crons cron_schedule periodic_schedule repeat":
        "add an entry to beat_schedule, with a crontab or an interval",
})  # fmt: skip

_OF_TASKS = _EVERYWHERE | _by_name({
    "timeout": _EVERYWHERE["timeouts"],
    "deadline undo": "pass it to apply_async",
    "retry retry_policy": _EVERYWHERE["attempts"],
    "schedule run_every": _EVERYWHERE["cron"],
    "trigger triggers event on_event on_events": 'subscribe with on=Match(types=["order.placed"])',
    "batch_events batch_size": "pass batch=Batch(size=100)",
    "default_priority": "pass priority",
    "input_validator": "annotate the parameter with a model, and pass pydantic=True",
    "on_error on_failure_task": "pass link_error to apply_async, or give the task an on_failure method",
    "parents depends_on": "call the tasks in a chain or a chord, or with self.step.call",
    "start_delay": "pass countdown to apply_async",
})  # fmt: skip

_OF_CALLS = _EVERYWHERE | _by_name({
    "max_attempts max_tries": _EVERYWHERE["attempts"],
    "rate_limits": _EVERYWHERE["throttle"],
    "backoff": _EVERYWHERE["min_backoff"],
    "unique": "pass unique_key",
    "start_delay schedule_in defer_by": "pass countdown, in seconds",
    "run_at scheduled_at schedule_at defer_until": "pass eta",
    "at_front": "pass priority",
    "depends_on": _OF_TASKS["depends_on"],
    "on_success": "pass link",
    "on_failure on_error": "pass link_error",
    "additional_metadata memo": "pass headers",
})  # fmt: skip
"""`timeout`, `retry`, `retry_policy` and `retries` are missing, because Celery gives them a meaning in a call."""


def foreign_task_options(cls: Any) -> Iterator[tuple[str, str]]:
    """Yield each such option in a task's decorator, with what to write instead."""
    for name, advice in _OF_TASKS.items():
        if not is_decorator_option(cls, name):
            continue
        value = getattr_static(cls, name)
        replaces_method = name == "retry" and isinstance(value, FunctionType)
        if value is not None and value is not False and not replaces_method and not is_own_name(cls, name):
            yield name, advice


def advice_for_call(name: str) -> str:
    """Return what to write instead of such an option of a call, or "" for any other name."""
    return _OF_CALLS.get(name, "")


def is_own_name(cls: Any, name: str) -> bool:
    """Return whether one of the application's base classes declares a name, or the task's code may read it."""
    for base in cls.__mro__:
        if base is object or base.__module__.startswith(("celery.", "outbox_core.")):
            continue
        attributes = vars(base)
        is_declared = name in attributes or name in attributes.get("__annotations__", ())
        if is_declared and "_decorated" not in attributes:
            return True
        if any(_mentions(_code_of(value), name) for value in attributes.values()):
            return True
    return False


def _code_of(value: object) -> object:
    """Return the code of a method or a property. Unlike `isinstance`, this evaluates no lazy object."""
    if type(value) is property:
        value = value.fget
    elif type(value) is staticmethod or type(value) is classmethod:
        value = value.__func__
    return getattr(unwrap(value), "__code__", None) if type(value) is FunctionType else None


def _mentions(code: object, name: str) -> bool:
    """Return whether code, or a function inside it, has a name as an attribute or as a string."""
    if not isinstance(code, CodeType):
        return False
    strings = [constant for constant in code.co_consts if isinstance(constant, str)]
    return name in code.co_names or name in strings or any(_mentions(inner, name) for inner in code.co_consts)


def note_call() -> None:
    """Count a durable call."""
    _calls.set(_calls.get() + 1)


def watch_for_deferral(cls: Any, name: str) -> None:
    """Wrap a method of a concrete task class."""
    own = vars(cls).get(name)

    @wraps(getattr(cls, name))
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        call = getattr(super(cls, self), name) if own is None else partial(own, self)
        host = framework.current()
        hooks = host.commit_hooks()
        calls = _calls.get()
        result = call(*args, **kwargs)
        if host.commit_hooks() > hooks and _calls.get() == calls and not self.app.conf.task_always_eager:
            detail = f"{name}() of task {self.name} added an on_commit function instead of making the call"
            checks_of(self.app).fail(Check.CALL_DEFERRED_TO_COMMIT, self.name, detail)
        return result

    if own is None or inspect.isfunction(own):
        setattr(cls, name, method)
