"""Refuse a subscription that cannot be stored, and find the terms that no event can match."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any

from outbox_core.common.limits import MAX_SUBSCRIPTION_BYTES, MAX_VARS_BYTES
from outbox_core.common.payload import require_json
from outbox_core.engine.model.effect import APP, BOARD, CLOUDEVENTS, FORGE, SCHEDULE
from outbox_core.errors import InvalidInputError
from outbox_core.events.model import CARD_KINDS, CARD_TYPE, COMMENT_KINDS, ISSUE_SIDE_KIND, ITEM_KINDS
from outbox_core.events.subscriptions import BOARD_MODE, DIRECT, Match, Subscription

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

SECRET_PREFIX = "whsec_"  # noqa: S105 - a prefix, not a secret
"""The prefix of a Standard Webhooks signing secret."""
_SOURCES = (BOARD, FORGE, APP, CLOUDEVENTS, SCHEDULE)
_UNRESTRICTED = {APP, CLOUDEVENTS, SCHEDULE}
"""Sources whose events may have any type and state."""
_CARD_STATES = ("open", "closed", "merged")
"""The states of an issue and of a pull request."""
_IN_COLUMNS = (CARD_TYPE, *ITEM_KINDS)
"""Event types whose state is a column name, which can be any string."""
_MODES = (DIRECT, BOARD_MODE)
_TYPES_OF = {BOARD: (*CARD_KINDS, *_IN_COLUMNS), FORGE: (*COMMENT_KINDS, ISSUE_SIDE_KIND)}


def require_storable(subscription: Subscription) -> None:
    """Raise InvalidInputError if the subscription cannot be stored, exceeds a limit or contains a secret."""
    require_json(dict(subscription.vars), "vars", MAX_VARS_BYTES)
    strings = {name: getattr(subscription, name) for name in ("repo", "mode", "args_var", "origin", "created_by")}
    document = {**strings, "match": asdict(subscription.match), "consume_labels": subscription.consume_labels}
    require_json(document, f"subscription {subscription.sub_id}", MAX_SUBSCRIPTION_BYTES)
    for name, value in subscription.vars.items():
        if any(SECRET_PREFIX in text for text in _strings_in(value)):
            raise InvalidInputError(
                f"vars: {name} contains a secret ({SECRET_PREFIX}…), but subscriptions are stored in plain text; "
                "put the secret into OUTBOX_WEBHOOK_SECRETS and give its name, or use webhook_sender"
            )


def _strings_in(value: Any) -> Iterator[str]:  # noqa: ANN401 - a value of a JSON object
    match value:
        case str():
            yield value
        case Mapping():
            for key, inner in value.items():
                yield key
                yield from _strings_in(inner)
        case list() | tuple():
            for inner in value:
                yield from _strings_in(inner)
        case _:
            pass


def unmatchable_terms(subscription: Subscription, *, has_own_sources: bool = False) -> tuple[str, ...]:
    """Return a reason for each term that no event source can match.

    With `has_own_sources`, an unknown source is taken for the application's, unless it differs only in its case.
    """
    return tuple(_reasons(subscription, has_own_sources=has_own_sources))


def _reasons(subscription: Subscription, *, has_own_sources: bool) -> Iterator[str]:
    match = subscription.match
    if subscription.mode not in _MODES:
        yield f"mode {subscription.mode!r} is unknown; use {' or '.join(_MODES)}"
    for name in match.__slots__:
        if any(not value.strip() for value in getattr(match, name)):
            yield f"{name} contains an empty string"
    for term in (subscription.repo, *(term for name in match.__slots__ for term in getattr(match, name))):
        if term.strip() not in {term, ""}:
            yield f"the term {term!r} has surrounding white space (did you mean {term.strip()!r}?)"
    for name in match.types:
        if "*" in name:
            yield f"the type {name!r} is not a pattern; list each type, or none to match all"
    unknown = [source for source in match.sources if source not in _SOURCES]
    for source in unknown:
        if has_own_sources and source.lower() not in _SOURCES:
            continue
        problem = f"unknown source {source!r}{_suggestion(source, _SOURCES)}"
        built_in = ", ".join(_SOURCES)
        yield f"{problem}: use a built-in source ({built_in}), or publish your events with source={source!r}"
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
        if state not in _CARD_STATES:
            yield f"no card has the state {state!r}{_suggestion(state, _CARD_STATES)}"


def _suggestion(word: str, choices: Iterable[str]) -> str:
    closest = get_close_matches(word, list(choices), n=1)
    return f" (did you mean {closest[0]}?)" if closest else ""
