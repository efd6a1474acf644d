"""The options of a step. Those of `self.step.using` replace the ones that a plain step has from its task."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any

from celery.utils.time import get_exponential_backoff_interval

from outbox_core.errors import InvalidInputError
from outbox_core.tasks.internals import autoretry_limit
from outbox_core.workflows.models import ResultType

if TYPE_CHECKING:
    from collections.abc import Mapping

_MAX_SECONDS = 365 * 86_400
_OF_RETRIES = ("dont_autoretry_for", "default_retry_delay", "retry_backoff", "retry_backoff_max", "retry_jitter")


@dataclass(frozen=True, slots=True)
class StepOptions:
    """Apart from `result_type`, each has the meaning and the default of Celery's task option."""

    max_retries: int | None
    default_retry_delay: float
    autoretry_for: tuple[type[Exception], ...] = ()
    dont_autoretry_for: tuple[type[Exception], ...] = ()
    retry_backoff: float = False
    retry_backoff_max: float = 600
    retry_jitter: bool = True
    soft_time_limit: float | None = None
    result_type: ResultType | None = None

    def covers(self, error: BaseException) -> bool:
        """Return whether an error is one to retry."""
        return isinstance(error, tuple(self.autoretry_for)) and not isinstance(error, tuple(self.dont_autoretry_for))

    def allows_retry(self, retries: int) -> bool:
        """Return whether another retry may follow this many."""
        return bool(self.autoretry_for) and (self.max_retries is None or retries < self.max_retries)

    def delay(self, retries: int) -> float:
        """Return the seconds before the retry that follows this many."""
        if not self.retry_backoff:
            return self.default_retry_delay
        factor = int(max(1.0, float(self.retry_backoff)))
        delay: int = get_exponential_backoff_interval(factor, retries, int(self.retry_backoff_max), self.retry_jitter)
        return delay


_NAMES = [one.name for one in fields(StepOptions)]


def task_options(task: Any) -> StepOptions:
    """Return the options of a task's plain steps. The task's time limit is for a whole run, so they have none."""
    own = {name: getattr(task, name) for name in ("autoretry_for", *_OF_RETRIES) if hasattr(task, name)}
    own["default_retry_delay"] = getattr(task, "retry_kwargs", {}).get("countdown", task.default_retry_delay) or 0
    return StepOptions(max_retries=autoretry_limit(task), **own)


def step_options(task: Any, given: Mapping[str, Any]) -> StepOptions:
    """Return a task's options, with the given ones in their place. Raises InvalidInputError."""
    for name, value in given.items():
        if name not in _NAMES:
            raise InvalidInputError(f"step.using: {name} is not an option; use {', '.join(_NAMES)}")
        if expected := _expected_instead(name, value):
            raise InvalidInputError(f"step.using: {name} must be {expected}; got {value!r:.80}")
    changes = dict(given)
    if "default_retry_delay" in given:  # An inherited backoff would make it useless.
        changes.setdefault("retry_backoff", False)
    if given.get("result_type") is not None:
        changes["result_type"] = ResultType(given["result_type"])
    options = replace(task_options(task), **changes)
    asks_for_retries = options.max_retries != 0 and not given.keys().isdisjoint(("max_retries", *_OF_RETRIES))
    if asks_for_retries and not options.autoretry_for:
        raise InvalidInputError("step.using: no error would be retried; pass autoretry_for, such as (Exception,)")
    return options


def _expected_instead(name: str, value: Any) -> str:
    """Describe the valid values of an option, or return "" if this is one."""
    is_seconds = type(value) in {int, float} and 0 <= value <= _MAX_SECONDS
    seconds = "a number of seconds, at most a year"
    match name:
        case "autoretry_for" | "dont_autoretry_for":
            is_valid = isinstance(value, tuple | list) and all(map(_is_error_class, value))
            expected = "a tuple of exception classes"
        case "max_retries":
            is_valid = value is None or (type(value) is int and value >= 0)
            expected = "a whole number from 0, or None"
        case "retry_jitter":
            is_valid = isinstance(value, bool)
            expected = "True or False"
        case "retry_backoff":
            is_valid = isinstance(value, bool) or is_seconds
            expected = f"True, False or {seconds}"
        case "soft_time_limit":
            is_valid = value is None or (is_seconds and value > 0)
            expected = f"above 0, and {seconds}"
        case _:
            is_valid = name == "result_type" or is_seconds
            expected = seconds
    return "" if is_valid else expected


def _is_error_class(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Exception)
