"""Write several tags as the text of one parameter, such as `user=42 plan=pro`, and read them from it.

A value can be a JSON string. That keeps it exact, although forms and Tornado remove line breaks and outer spaces.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

from outbox_core.errors import InvalidInputError
from outbox_core.operations.tasks.searching import parse_tags

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

_PLAIN_VALUE = re.compile(r"[\w.@:/+-]+")
_TAG = re.compile(r'([^\s=]+)=("(?:[^"\\]|\\.)*"|.*?)(?:\s+(?=[\w.-]+=)|\s*\Z)', re.DOTALL)


def tags_text(tags: Mapping[str, str]) -> str:
    """Return the text from which `tags_in` reads these tags."""
    return " ".join(f"{key}={_value_text(value)}" for key, value in tags.items())


def tags_in(text: str) -> dict[str, str] | None:
    """Return the `tags` of a filter, or None for an empty text. Raises InvalidInputError."""
    return parse_tags(_pairs(text))


def _value_text(value: str) -> str:
    return value if _PLAIN_VALUE.fullmatch(value) else json.dumps(value, ensure_ascii=not value.isprintable())


def _pairs(text: str) -> Iterator[str]:
    while text:
        found = _TAG.match(text)
        if found is None:
            raise InvalidInputError(f"tag: {text!r:.80} must be KEY=VALUE, such as user=42")
        key, value = found.groups()
        yield f"{key}={_unquoted(value)}"
        text = text[found.end() :]


def _unquoted(value: str) -> str:
    try:
        return str(json.loads(value)) if value.startswith('"') else value
    except ValueError:
        raise InvalidInputError(f"tag: {value!r:.80} begins with a quote, so it must be a JSON string") from None
