"""Warn of options that will have no effect. They are not errors, because a name may be the application's own."""

from __future__ import annotations

import logging
from difflib import get_close_matches
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from celery import Task

from outbox_core.effects.batches import Batch
from outbox_core.effects.quotas import Limit, is_limit_name
from outbox_core.tasks.sending.unique import UNIQUE_OPTIONS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_TASK_OPTIONS = (
    "transactional",
    "concurrency",
    "per_tenant",
    "ordering_key",
    "on_dead_letter",
    "keep_for",
    *UNIQUE_OPTIONS,
)
_CALL_OPTIONS = ("tenant", "session", "ordering_key", "durable", *UNIQUE_OPTIONS)
_IN_CELERY = {"max_attempts": "max_retries", "max_retry": "max_retries", "backoff": "retry_backoff"}
_RETRY_OPTIONS = ("autoretry_for", "dont_autoretry_for", "retry_backoff", "retry_backoff_max", "retry_jitter")
_CELERY_TASK_OPTIONS = ("max_retries", "rate_limit", "time_limit", "soft_time_limit", *_RETRY_OPTIONS)
_CELERY_CALL_OPTIONS = ("countdown", "expires", "priority", "time_limit", "soft_time_limit")
_CELERYS = frozenset({*dir(Task), *_RETRY_OPTIONS})
_OPTION_OF: dict[type, str] = {Limit: "limit", Batch: "batch"}
_NEAR = 0.82

_logger = logging.getLogger("outbox.run")


def warn_of_task_options(cls: Any, *, is_durable: bool) -> None:
    """Warn of a task's attributes that are nearly one of the outbox's options, or are one although it is ordinary."""
    if "outbox_was_checked" in vars(cls):  # Celery binds a task more than once.
        return
    cls.outbox_was_checked = True
    for name in _own_attributes(cls):
        if name in _TASK_OPTIONS:
            if not is_durable and getattr(cls, name):
                _logger.warning("task %s: %s has no effect, because the task is not durable", cls.name, name)
        elif option := _OPTION_OF.get(type(vars(cls).get(name))):
            if not is_durable:
                _logger.warning("task %s: %s has no effect, because the task is not durable", cls.name, name)
            elif type(getattr(cls, option, None)) not in _OPTION_OF:
                kind = option.title()
                _logger.warning("task %s: the %s in %s has no effect; did you mean %s?", cls.name, kind, name, option)
        elif is_durable and (advice := _limit_advice(cls, name)):
            _logger.warning("task %s: %s has no effect; %s", cls.name, name, advice)
        elif name in _IN_CELERY:
            if is_durable:
                _logger.warning("task %s: %s has no effect; did you mean %s?", cls.name, name, _IN_CELERY[name])
        elif near := _nearest(name, (*_TASK_OPTIONS, *(_CELERY_TASK_OPTIONS if is_durable else ()))):
            _logger.warning("task %s: %s is not an option; did you mean %s?", cls.name, name, near)


def _limit_advice(cls: Any, name: str) -> str:
    value = getattr(cls, name) if name in {"limit", "burst"} else None
    if name == "burst":
        return "pass it to a Limit" if cls.rate_limit or isinstance(getattr(cls, "limit", None), Limit) else ""
    if is_limit_name(value):
        return "pass the Limit itself, not its name"
    has_limits = isinstance(value, list | tuple | set) and any(isinstance(one, Limit) for one in value)
    return "a task has one limit, so pass one Limit" if has_limits else ""


def _own_attributes(cls: Any) -> Iterator[str]:
    bases = [base for base in cls.__mro__ if not base.__module__.startswith(("celery.", "outbox_core."))]
    names = dict.fromkeys(name for base in bases for name in vars(base))
    return (name for name in names if not name.startswith(("_", "outbox_")) and name not in _CELERYS)


def warn_of_call_options(task_name: str, options: Iterable[str], *, is_durable: bool) -> None:
    """Warn of those options of a call that are nearly one of the outbox's, or that do not apply to it."""
    for name in options:
        _warn_of_call_option(task_name, name, is_durable=is_durable)


@lru_cache(maxsize=10_000)
def _warn_of_call_option(task_name: str, name: str, *, is_durable: bool) -> None:
    if name == "tenant" and not is_durable:
        _logger.warning("task %s: tenant has no effect, because the task is not durable", task_name)
    elif name in _CALL_OPTIONS:
        return
    elif name in _TASK_OPTIONS:
        _logger.warning("task %s: %s has no effect on a call; pass it to the task's decorator", task_name, name)
    elif near := _nearest(name, (*_CALL_OPTIONS, *(_CELERY_CALL_OPTIONS if is_durable else ()))):
        _logger.warning("task %s: %s is not an option of a call; did you mean %s?", task_name, name, near)


@lru_cache(maxsize=1_000)
def _nearest(name: str, options: tuple[str, ...]) -> str:
    near = get_close_matches(name.lower(), options, 1, _NEAR)
    return near[0] if near and name != "transaction" else ""
