"""Read what an operator searches for: tags, and the arguments of calls.

Arguments are searched as they are displayed, so that a hidden value cannot be found.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING
from uuid import UUID

from outbox_core.common.ids import is_event_id
from outbox_core.common.redaction import redact_value
from outbox_core.errors import InvalidInputError
from outbox_core.operations.masking import call_for_display
from outbox_core.operations.tasks.model import call_text
from outbox_core.tasks.display import json_text

if TYPE_CHECKING:
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.events.model import Event


_MAX_CHARS = 200
_TERM = re.compile(r'(?:"[^"]*"|\S)+')
_PAIR = re.compile(r"([\w.-]+)=(?!=*$)(.+)", re.DOTALL)
_STRING = r'"(?:[^"\\]|\\.)*+"'
_UUID_DIGITS = re.compile(r"(?![0-9]+$)[0-9a-f]{32}", re.IGNORECASE)
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_SPELLINGS = {"None": "(?:None|null)"}
_WORD = re.compile(r"[A-Za-z0-9]+")
_STORED_START = r"(?:(?<![A-Za-z0-9])|(?<=\\u[0-9a-f]{4}))"
"""A stored call is ASCII, so the character before a number may be an escape that ends in a digit."""

_DATE = r"\d{4}-\d\d-\d\d|\d{4}/\d\d/\d\d|\d\d?[-/]\d\d?[-/]\d{4}"
_TIME = r"(?<!:)[0-2]?\d:[0-5]\d(?::\d\d(?:\.\d+)?)?(?: ?[+-]\d\d:?\d\d)?"
_SCIENTIFIC = r"\d+(?:\.\d+)?e[+-]\d+"
_ZERO_FRACTION = r"\.0+(?!\.?\d)"
_DECIMAL = rf"(?<![a-z][-_]|\d\.)\d+(?!{_ZERO_FRACTION})(?:\.\d+)++(?!\.[a-z])"
"""Excludes a whole number such as 42.00, and the numbers in a name such as invoice-42.2026.pdf."""

_COMPOUND = re.compile(
    rf"(?<!\d)(?:{_UUID.pattern}|{_DATE}|{_TIME}|{_SCIENTIFIC}|{_DECIMAL})(?!\d)|(?<=\d){_ZERO_FRACTION}", re.IGNORECASE
)
"""A value whose groups of digits are not numbers of their own."""


def parse_tags(texts: Iterable[str]) -> dict[str, str] | None:
    """Return the `tags` of a filter from texts such as "user=42", or None for no texts. Raises InvalidInputError."""
    tags: dict[str, str] = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals:
            raise InvalidInputError(f"tag: {text!r:.80} must be KEY=VALUE, such as user=42")
        if tags.setdefault(key, value) != value:
            raise InvalidInputError(f"tag: {key!r:.80} is given with two values, but a call has only one")
    return tags or None


class ArgumentSearch:
    """Matches the calls that contain every term, in any case.

    A number matches only whole, so 17 does not find 170, or a part of a time, date, decimal or UUID. `name=value`
    matches only that name with that value. Double quotes keep words together.
    `task_id` is the text if it could be a task's id, or else "".
    """

    def __init__(self, text: object) -> None:
        if not isinstance(text, str) or not text.strip() or len(text) > _MAX_CHARS:
            raise InvalidInputError(f"search: give from 1 to {_MAX_CHARS} characters")
        terms = [_with_dashes(term) for term in _TERM.findall(text)]
        self.text = text
        self.task_id = text.strip() if is_event_id(text.strip()) else ""
        pairs = [pair for term in terms if (pair := _PAIR.fullmatch(term))]
        self._pairs = [re.compile(_pair_pattern(pair[1], pair[2]), re.IGNORECASE) for pair in pairs]
        self._terms = [re.compile(_term_pattern(term), re.IGNORECASE) for term in terms if not _PAIR.fullmatch(term)]
        self._numbers = [re.compile(_term_pattern(term)) for term in terms if term.isdigit()]
        whole = {value for term in terms if (value := term.rpartition("=")[2]).isdigit()}
        # A call by name is stored without the names of its parameters.
        values = (pair[2] if (pair := _PAIR.fullmatch(term)) else term for term in terms)
        words = (word for value in values for word in _WORD.findall(value))
        self.patterns = tuple(
            f"{_STORED_START}{word}(?![A-Za-z0-9])" if word in whole else _SPELLINGS.get(word, word) for word in words
        )
        """What the store looks for. It finds more than `matches` accepts."""

    def matches(self, effect: StoredEffect) -> bool:
        """Return whether a stored task has these arguments."""
        call = call_for_display(effect)
        values = call_text(call, named=False) if self._terms else ""
        if not self._has_terms(values):
            return False
        return self._has_pairs(call_text(call) if self._pairs else "")

    def matches_event(self, event: Event) -> bool:
        """Return whether an event's subject and data have the terms. Redaction is slow, so it is checked last."""
        content = [event.attributes.subject, event.data]
        return self._is_in(content) and self._is_in(redact_value(content))

    def _is_in(self, content: object) -> bool:
        text = json_text(content)
        if not self._has_terms(text):
            return False
        has_named_list = '": [' in text
        if self._pairs and has_named_list:
            text = json_text([content, *_named_values(content, "")])
        return self._has_pairs(text)

    def _has_terms(self, text: str) -> bool:
        if not all(term.search(text) for term in self._terms):
            return False
        simple_values = _COMPOUND.sub(" ", text) if self._numbers else ""
        return all(number.search(simple_values) for number in self._numbers)

    def _has_pairs(self, arguments: str) -> bool:
        return all(any(found["pair"] for found in pair.finditer(arguments)) for pair in self._pairs)


def _named_values(value: object, name: str) -> Iterator[dict[str, object]]:
    """Yield each single value under its name. The members of a list have the name of the list."""
    if isinstance(value, Mapping):
        for key, member in value.items():
            yield from _named_values(member, key)
    elif isinstance(value, list | tuple):
        for member in value:
            yield from _named_values(member, name)
    else:
        yield {name: value}


def _with_dashes(term: str) -> str:
    """A UUID is shown with dashes, but may also be given without."""
    name, equals, value = term.rpartition("=")
    return f"{name}{equals}{UUID(value)}" if _UUID_DIGITS.fullmatch(value) else term


def _pair_pattern(name: str, value: str) -> str:
    """Also finds `"order": 17` in a dict, and the `'order': '17'` of a `kwargsrepr`. Other strings are skipped."""
    value = _text_pattern(value)
    key = rf"""(?<![\w-]){re.escape(name)}=|["']{re.escape(name)}["']: """
    return rf"""(?P<pair>(?:{key})(?:"{value}"|'{value}'|{value}(?=[,\]}})]|$)))|{_STRING}"""


def _term_pattern(term: str) -> str:
    if term.isdigit():
        return rf"(?<![A-Za-z0-9]){term}(?![A-Za-z0-9])"
    return _text_pattern(term) + ("(?![0-9])" if term[-1].isdigit() else "")


def _text_pattern(text: str) -> str:
    is_quoted = len(text) > 1 and text[0] == text[-1] == '"'
    text = text[1:-1] if is_quoted else text
    if _UUID.fullmatch(text):
        return re.escape(text).replace(r"\-", r"\-?")
    # JSON doubles a backslash.
    return _SPELLINGS.get(text) or r"\\++".join(map(re.escape, re.split(r"\\+", text)))
