"""The options `unique_key`, `unique_until`, `debounce` and `debounce_max`, and the results of merged calls."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import dataclass, replace
from datetime import timedelta
from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.ids import as_id
from outbox_core.common.limits import as_duration
from outbox_core.common.user_code import require_synchronous
from outbox_core.engine.model.deadlines import deadline_of
from outbox_core.engine.model.effect import Unique
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_attempt

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.flow import OrderingKey

UNIQUE_OPTIONS = ("unique_key", "unique_until", "debounce", "debounce_max")

_AWAITED_BY = ("link", "link_error", "chain", "chord", "group_id")

_unresolved: WeakValueDictionary[tuple[str, int], Any] = WeakValueDictionary()
"""The results of calls that have not been written yet, as in a batch. Their numbers tell apart calls with one id."""

_result_numbers = count(1)


@dataclass(frozen=True, slots=True)
class UniqueOptions:
    """The options of a task, or those of one call. Raises InvalidInputError if one is invalid."""

    unique_key: Any = None
    unique_until: Any = "started"
    debounce: Any = None
    debounce_max: Any = None

    def __post_init__(self) -> None:
        if callable(self.unique_key):
            require_synchronous(self.unique_key, "unique_key", InvalidInputError)
        else:
            _key_text(self.unique_key)
        if self.unique_until not in ("started", "finished"):
            raise InvalidInputError(f'unique_until: {self.unique_until!r:.80} must be "started" or "finished"')
        debounce = _duration(self.debounce, "debounce")
        longest = _duration(self.debounce_max, "debounce_max")
        if self.debounce_max is not None and self.debounce is None:
            raise InvalidInputError("debounce_max: needs debounce")
        if self.debounce_max is not None and longest < debounce:
            raise InvalidInputError(f"debounce_max: {longest}, of the task or the call, is below debounce, {debounce}")
        if self.debounce is not None and self.unique_until == "finished":
            raise InvalidInputError('debounce: unique_until="finished" would drop the latest arguments; remove one')

    @property
    def is_exclusive(self) -> bool:
        """Whether calls with one key are meant never to run together."""
        return self.unique_key is not None and self.unique_until == "finished"

    def for_call(self, options: Mapping[str, Any], *, chosen_id: bool) -> UniqueOptions | None:
        """Apply a call's options. Returns None if it must be a task of its own, as when something waits for its id."""
        given = {name: options[name] for name in UNIQUE_OPTIONS if name in options}
        if _is_awaited(options, chosen_id=chosen_id):
            if given:
                raise InvalidInputError(
                    f"{next(iter(given))}: a call with a task_id or links, or in a chain, group or chord, "
                    "cannot be merged with others; remove the option"
                )
            return None
        if self.is_exclusive and not given and (deadline_of(options) or options.get("undo") is not None):
            return None
        applied = replace(self, **given) if given else self
        if "unique_until" in given and applied.unique_key is None and not applied.debounce:
            raise InvalidInputError("unique_until: needs unique_key")
        return applied

    def unique(self, name: str, args: Any, kwargs: Any, ordering_key: OrderingKey | None) -> Unique | None:
        """Return how a call of the named task is merged, or None if it has no key."""
        if self.unique_key is None and self.debounce is None:
            return None
        key = _key_text(_called(self.unique_key, args, kwargs) if callable(self.unique_key) else self.unique_key)
        if not key and self.unique_key is not None:
            return None
        scoped = json.dumps([name, key, ordering_key.name if ordering_key else None])
        return Unique(
            key=sha256(scoped.encode()).hexdigest()[:32],
            until_finished=self.unique_until == "finished",
            debounce=None if self.debounce is None else _duration(self.debounce, "debounce"),
            debounce_max=_duration(self.debounce_max, "debounce_max"),
        )


def _is_awaited(options: Mapping[str, Any], *, chosen_id: bool) -> bool:
    return chosen_id or any(map(options.get, _AWAITED_BY))


def check_merging(task: Any, options: Mapping[str, Any], *, has_arguments: bool, chosen_id: bool) -> None:
    """Check for a call that is merged with unrelated ones, or for a replacement that would need two unique keys."""
    own: UniqueOptions = task.outbox_unique
    is_debounced = options.get("debounce") is not None and own.debounce is None
    if is_debounced and task.outbox_flow.batch:
        detail = f"task {task.name}: it has batch, and a call has debounce"
        checks_of(task.app).fail(Check.BATCH_WITH_DEBOUNCE, task.name, detail)
    if (
        not (is_debounced or own.is_exclusive)
        or task.outbox_flow.ordering_key
        or options.get("ordering_key") is not None
    ):
        return
    if is_debounced and has_arguments and options.get("unique_key", own.unique_key) is None:
        detail = f"task {task.name}: a call has arguments and debounce, but no unique_key"
        checks_of(task.app).fail(Check.DEBOUNCE_WITHOUT_KEY, task.name, detail)
    attempt = current_attempt.get() if chosen_id and own.is_exclusive and task.concurrency != 1 else None
    is_replacement = attempt and attempt.task is not task and options["task_id"] == attempt.run.effect.task_id
    if attempt and is_replacement and attempt.run.call.unique_key:
        raise InvalidInputError(
            f"task {task.name} needs its own unique key, but as the replacement of {attempt.task.name} it would keep "
            "that task's; call it with step.call"
        )


def _called(function: Any, args: Any, kwargs: Any) -> object:
    try:
        return function(*args, **kwargs)
    except TypeError as error:
        raise InvalidInputError(f"unique_key: it takes the task's arguments, without self: {error}") from error


def _key_text(value: object) -> str:
    if isinstance(value, tuple):
        return json.dumps([_key_text(part) for part in value])
    text = as_id(value)
    if not isinstance(text, str | None):
        raise InvalidInputError(f"unique_key: a key must be a string, int, UUID, ObjectId or tuple, not {value!r:.80}")
    return text or ""


def _duration(value: Any, name: str) -> timedelta:
    if value is None or (value in (0, timedelta(0)) and value is not False):
        return timedelta(0)
    return as_duration(value, name)


def refuse_unique(name: str, options: Mapping[str, Any]) -> None:
    """Raise InvalidInputError if the call of an ordinary task has one of the options, or an undo."""
    for option in (*UNIQUE_OPTIONS, "undo"):
        if options.get(option) is not None:
            raise InvalidInputError(f"task {name} cannot have {option}, because it is not durable")


def expect_merge(result: Any, call: NewTask) -> NewTask:
    """Keep the AsyncResult of a call that may be a duplicate for `resolve_results`. Returns the call to write."""
    number = next(_result_numbers)
    result.duplicate = None
    _unresolved[call.task_id, number] = result
    return replace(call, result_number=number)


def resolve_results(
    tasks: Sequence[NewTask], merged: Mapping[str, str], duplicates: Container[str] | None
) -> dict[str, Any]:
    """Tell the results of written calls whether they are duplicates, and which tasks will run for the merged ones.

    `duplicates` has the ids that were stored already, or is None if that is unknown. Returns the results by call id.
    """
    results = {}
    uses_of_ids = Counter(task.task_id for task in tasks)
    for task in tasks:
        result = _unresolved.pop((task.task_id, task.result_number), None)
        if result is None:
            continue
        results[task.task_id] = result
        if task.unique:
            result.id = merged.get(task.task_id, task.task_id)
            result.duplicate = result.id != task.task_id
        elif duplicates is not None and uses_of_ids[task.task_id] == 1:  # Otherwise it is unknown which one was kept.
            result.duplicate = task.task_id in duplicates
    return results
