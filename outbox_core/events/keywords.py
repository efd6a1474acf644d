"""The keyword arguments of `publish`, `append` and `subscribe`, for type checkers."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Required, TypedDict

from outbox_core.common.ids import Id


class PublishKeywords(TypedDict, total=False):
    """An event's fields other than `type` and `data`."""

    action: str
    subject: Id
    source: str
    state: str
    from_state: str
    labels: Iterable[str]
    repo: str
    author: Id
    reason: str
    run_id: Id
    trace: Mapping[str, str] | None
    event_id: Id | None
    occurred_at: datetime | None


class AppendKeywords(PublishKeywords, total=False):
    """All of an event's fields."""

    type: Required[str]
    data: object


class MatchKeywords(TypedDict, total=False):
    """The terms of a `Match`."""

    sources: Sequence[str]
    types: Sequence[str]
    actions: Sequence[str]
    repos: Sequence[str]
    authors: Sequence[str]
    subject_states: Sequence[str]
    labels: Sequence[str]
