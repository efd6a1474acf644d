"""The versions of a task's `on`, which differ between workers during a deployment."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.events.subscriptions import CatchUp, Match, Subscription, mismatch

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.model.effect import Attributes
    from outbox_core.engine.model.workers import Worker
    from outbox_core.tasks.registry import TaskHandler, Tasks

_ANY_OF = ("sources", "types", "actions", "repos", "authors", "subject_states")
"""The terms of which an event needs one value. It needs all of `labels`."""


def declared_by(tasks: Tasks) -> dict[str, Subscription]:
    """Return the subscriptions that this process's tasks declare, by id."""
    handlers = filter(None, map(tasks.get, tasks.keys()))
    return {one.declared.sub_id: one.declared for one in handlers if one.declared}


def versions_of(stored: Subscription) -> dict[str, Match]:
    """Return the versions of a declared subscription, the newest first, by the tokens that their workers report."""
    as_in_code = replace(
        stored, created_at=None, enabled=True, other_matches=(), catch_up=CatchUp.NONE, predecessors=()
    )
    return {replace(as_in_code, match=match).version: match for match in stored.matches}


def reporting(workers: Iterable[Worker], token: str) -> list[Worker]:
    """Return the workers whose code has a version."""
    return [worker for worker in workers if token in worker.declared]


def declares(task: TaskHandler | None, attributes: Attributes) -> bool:
    """Return whether a task's `on` in this process matches an event."""
    return task is not None and task.declared is not None and mismatch(task.declared, attributes) is None


def given_up(old: Match, new: Subscription | None) -> Match | None:
    """Return terms that cover the events which `old` matches and `new` does not, or None if there are none."""
    if new is None or not set(new.match.labels) <= set(old.labels):
        return old
    narrowed = [term for term in _ANY_OF if _is_narrower(getattr(new.match, term), getattr(old, term))]
    if not narrowed:
        return None
    if len(narrowed) > 1:
        return old
    (term,) = narrowed
    dropped = tuple(value for value in getattr(old, term) if value not in getattr(new.match, term))
    return replace(old, **{term: dropped})


def without(match: Match, others: Iterable[Subscription]) -> Match | None:
    """Like `given_up`, for several subscriptions."""
    for other in others:
        rest = given_up(match, other)
        if rest is None:
            return None
        match = rest
    return match


def _is_narrower(new: Sequence[str], old: Sequence[str]) -> bool:
    """A term without values matches everything."""
    if not new:
        return False
    return not old or not set(old) <= set(new)


def overlap(first: Match, second: Match) -> bool:
    """Return whether an event may match both."""
    for term in _ANY_OF:
        first_values = {value.casefold() for value in getattr(first, term)}
        second_values = {value.casefold() for value in getattr(second, term)}
        if first_values and second_values and first_values.isdisjoint(second_values):
            return False
    return True
