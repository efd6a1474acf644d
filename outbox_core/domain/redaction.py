"""Taking secrets out of texts that will be stored, printed or logged."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

REDACTED = "***"
SHORTEST_SECRET = 8
"""A shorter one is not looked for by itself: it would be found in words that give nothing away."""

# The user and the password of an address. A text within JSON ends at a quote; a backslash may escape a letter.
_CREDENTIALS = re.compile(r"(?<=://)[^\s/?#\"']+@", re.ASCII)
_SIGNING_SECRET = re.compile(r"whsec_[A-Za-z0-9+/=]{8,}", re.ASCII)


class _Known:
    """The secrets of this process, each in the forms in which it may stand in a text."""

    def __init__(self) -> None:
        self.texts: frozenset[str] = frozenset()
        self.pattern: re.Pattern[str] | None = None


_known = _Known()


def register_secrets(texts: Iterable[str]) -> None:
    """Have these concealed from now on, in this process and its children; a repeat changes nothing."""
    fresh = {text for text in texts if len(text) >= SHORTEST_SECRET} - _known.texts
    if fresh:
        _known.texts |= fresh
        # The longest first: one may be a part of another.
        parts = sorted(_known.texts, key=len, reverse=True)
        _known.pattern = re.compile("|".join(map(_however_escaped, parts)))


def _however_escaped(secret: str) -> str:
    """Return the pattern of a secret in a text that JSON or `repr` may have escaped, and once more around that.

    Each escaping doubles the backslashes, so a run of them stands for one of any length. It is taken whole (`++`): to
    try each division of a long one would take minutes.
    """
    return "".join(map(_escaped, re.sub(r"\\+", r"\\", secret)))


def _escaped(char: str) -> str:
    if char == "\\":
        return r"\\++"
    if char in "\"'":
        return r"\\*+" + char
    if char.isascii() and char.isprintable():
        return re.escape(char)
    of_bytes = repr(char.encode("utf-8", "backslashreplace"))[2:-1]
    forms = (form.replace("\\", r"\\*+") for form in (json.dumps(char)[1:-1], ascii(char)[1:-1], of_bytes))
    return f"(?:{'|'.join([re.escape(char), *forms])})"


def redact(text: str) -> str:
    """Return the text without the credentials of addresses, signing secrets, and what `register_secrets` was told."""
    if _known.pattern is not None:
        text = _known.pattern.sub(REDACTED, text)
    if "://" in text:
        text = _CREDENTIALS.sub(REDACTED + "@", text)
    return _SIGNING_SECRET.sub(REDACTED, text) if "whsec_" in text else text
