"""Detect subscription terms that no event source can match."""

from __future__ import annotations

from difflib import get_close_matches
from typing import TYPE_CHECKING

from outbox_core.boards.changes import CARD_TYPE
from outbox_core.effects.model import APP, BOARD, CLOUDEVENTS, FORGE, SCHEDULE
from outbox_core.events.subscriptions import BOARD_MODE, DIRECT
from outbox_core.sources.deliveries import CARD_KINDS, COMMENT_KINDS, ISSUE_SIDE_KIND, ITEM_KINDS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from outbox_core.events.subscriptions import Match, Subscription

SOURCES = (BOARD, FORGE, APP, CLOUDEVENTS, SCHEDULE)
_UNRESTRICTED = {APP, CLOUDEVENTS, SCHEDULE}
"""Sources whose events may have any type and state."""

CARD_STATES = ("open", "closed", "merged")
"""The states of an issue and of a pull request."""

_IN_COLUMNS = (CARD_TYPE, *ITEM_KINDS)
"""Event types whose state is a column name, which can be any string."""

_MODES = (DIRECT, BOARD_MODE)
_TYPES_OF = {BOARD: (*CARD_KINDS, *_IN_COLUMNS), FORGE: (*COMMENT_KINDS, ISSUE_SIDE_KIND)}


def unmatchable_terms(subscription: Subscription) -> tuple[str, ...]:
    """Return a reason for each term that can never match.

    Application events and CloudEvents may have any type and state, so types and states are checked only if the
    subscription excludes both sources.
    """
    return tuple(_reasons(subscription))


def _reasons(subscription: Subscription) -> Iterator[str]:
    match = subscription.match
    if subscription.mode not in _MODES:
        yield f"mode {subscription.mode!r} is unknown; use {' or '.join(_MODES)}"
    for name in match.__slots__:
        if any(not value.strip() for value in getattr(match, name)):
            yield f"{name} contains an empty string"
    for term in (subscription.repo, *(term for name in match.__slots__ for term in getattr(match, name))):
        if term.strip() not in {term, ""}:
            yield f"the term {term!r} has surrounding white space (did you mean {term.strip()!r}?)"
    unknown = [source for source in match.sources if source not in SOURCES]
    for source in unknown:
        yield f"unknown source {source!r}{_suggestion(source, SOURCES)}; valid sources: {', '.join(SOURCES)}"
    if not unknown:
        yield from _outside_of_sources(match)
    if subscription.repo and match.repos and subscription.repo.casefold() not in map(str.casefold, match.repos):
        yield f"repo is {subscription.repo!r} but repos does not include it"


def _outside_of_sources(match: Match) -> Iterator[str]:
    """Yield a reason for each type or state that the selected sources never produce."""
    if not match.sources or _UNRESTRICTED & set(match.sources):
        return
    valid_types = [name for source in match.sources for name in _TYPES_OF[source]]
    for name in match.types:
        if name not in valid_types:
            yield f"no type {name!r} comes from {' or '.join(match.sources)}{_suggestion(name, valid_types)}"
    if BOARD in match.sources and (not match.types or set(match.types) & set(_IN_COLUMNS)):
        return
    for state in match.subject_states:
        if state not in CARD_STATES:
            yield f"no card has the state {state!r}{_suggestion(state, CARD_STATES)}"


def _suggestion(word: str, choices: Iterable[str]) -> str:
    closest = get_close_matches(word, list(choices), n=1)
    return f" (did you mean {closest[0]}?)" if closest else ""
