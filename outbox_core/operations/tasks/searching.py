"""Search the arguments of calls as they are displayed, so that a hidden value cannot be found."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from outbox_core.errors import InvalidInputError
from outbox_core.operations.tasks.model import arguments_text

if TYPE_CHECKING:
    from collections.abc import Mapping

_MAX_CHARS = 200
_WORD = re.compile(r"[A-Za-z0-9]+")
_STORED_START = r"(?:(?<![A-Za-z0-9])|(?<=\\u[0-9a-f]{4}))"
"""A stored call is ASCII, so the character before a number may be an escape that ends in a digit."""


class ArgumentSearch:
    """Matches the calls that contain every term, in any case. A number matches only whole: 17 does not find 170."""

    def __init__(self, text: object) -> None:
        if not isinstance(text, str) or not text.strip() or len(text) > _MAX_CHARS:
            raise InvalidInputError(f"search: give from 1 to {_MAX_CHARS} characters")
        self._terms = [re.compile(_term_pattern(term), re.IGNORECASE) for term in text.split()]
        words = (word for term in text.split() for word in _WORD.findall(term))
        whole = {term for term in text.split() if term.isdigit()}
        self.patterns = tuple(f"{_STORED_START}{word}(?![A-Za-z0-9])" if word in whole else word for word in words)
        """What the store looks for. It finds more than `matches` accepts."""

    def matches(self, effect: Mapping[str, Any]) -> bool:
        """Return whether a stored task has these arguments."""
        arguments = arguments_text(effect)
        return all(term.search(arguments) for term in self._terms)


def _term_pattern(term: str) -> str:
    if term.isdigit():
        return rf"(?<![A-Za-z0-9]){term}(?![A-Za-z0-9])"
    # `order=17` also finds `order="17"`, and `"order": 17` in a dict.
    name, equals, value = map(re.escape, term.partition("="))
    pattern = f'{name}(?:=|": )"?{value}' if equals else name
    return pattern + "(?![0-9])" if term[-1].isdigit() else pattern
