"""Search the arguments of calls as they are displayed, so that a hidden value cannot be found."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any
from uuid import UUID

from outbox_core.common.ids import is_event_id
from outbox_core.errors import InvalidInputError
from outbox_core.operations.tasks.model import arguments_text

if TYPE_CHECKING:
    from collections.abc import Mapping

_MAX_CHARS = 200
_TERM = re.compile(r'(?:"[^"]*"|\S)+')
_NAME = re.compile(r"[\w.-]+")
_UUID_DIGITS = re.compile(r"(?![0-9]+$)[0-9a-f]{32}", re.IGNORECASE)
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_WORD = re.compile(r"[A-Za-z0-9]+")
_STORED_START = r"(?:(?<![A-Za-z0-9])|(?<=\\u[0-9a-f]{4}))"
"""A stored call is ASCII, so the character before a number may be an escape that ends in a digit."""


class ArgumentSearch:
    """Matches the calls that contain every term, in any case.

    A number matches only whole, so 17 does not find 170, and `name=value` only that name with that value. Double
    quotes keep words together. `task_id` is the text if it could be a task's id, or else "".
    """

    def __init__(self, text: object) -> None:
        if not isinstance(text, str) or not text.strip() or len(text) > _MAX_CHARS:
            raise InvalidInputError(f"search: give from 1 to {_MAX_CHARS} characters")
        terms = [_with_dashes(term) for term in _TERM.findall(text)]
        self.task_id = text.strip() if is_event_id(text.strip()) else ""
        self._terms = [re.compile(_term_pattern(term), re.IGNORECASE) for term in terms]
        whole = {value for term in terms if (value := term.rpartition("=")[2]).isdigit()}
        words = (word for term in terms for word in _WORD.findall(term))
        self.patterns = tuple(f"{_STORED_START}{word}(?![A-Za-z0-9])" if word in whole else word for word in words)
        """What the store looks for. It finds more than `matches` accepts."""

    def matches(self, effect: Mapping[str, Any]) -> bool:
        """Return whether a stored task has these arguments."""
        arguments = arguments_text(effect)
        return all(term.search(arguments) for term in self._terms)


def _with_dashes(term: str) -> str:
    """A UUID is shown with dashes, but may also be given without."""
    name, equals, value = term.rpartition("=")
    return f"{name}{equals}{UUID(value)}" if _UUID_DIGITS.fullmatch(value) else term


def _term_pattern(term: str) -> str:
    name, _, value = term.partition("=")
    if value and _NAME.fullmatch(name):
        # It also finds `"order": 17` in a dict, and the `'order': '17'` of a `kwargsrepr`.
        value = _text_pattern(value)
        return rf"""(?<![\w-]){re.escape(name)}(?:=|["']: )(?:"{value}"|'{value}'|{value}(?=[,\]}})]|$))"""
    if term.isdigit():
        return rf"(?<![A-Za-z0-9]){term}(?![A-Za-z0-9])"
    return _text_pattern(term) + ("(?![0-9])" if term[-1].isdigit() else "")


def _text_pattern(text: str) -> str:
    is_quoted = len(text) > 1 and text[0] == text[-1] == '"'
    text = text[1:-1] if is_quoted else text
    return re.escape(text).replace(r"\-", r"\-?") if _UUID.fullmatch(text) else re.escape(text)
