"""Remove secrets from strings before they are stored, printed or logged."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

MAX_ARGUMENT_DEPTH = 200
"""Workers and monitors walk a task's arguments recursively, within Python's limit of 1,000 frames."""

REDACTED = "***"
SHORTEST_SECRET = 8
"""Shorter secrets are not searched for, because they would match harmless words."""

# The user and password in a URL. A JSON string ends at a quote; a backslash may escape a character.
_CREDENTIALS = re.compile(r"(?<=://)[^\s/?#\"']+@", re.ASCII)
_SIGNING_SECRET = re.compile(r"whsec_[A-Za-z0-9+/=]{8,}", re.ASCII)
_SENSITIVE_KEY = re.compile(
    r"passw|secret|token|authorization|credential|cookie|(api|access|private).?key", re.IGNORECASE
)
_URL_PATH = re.compile(r"\A(https?://[^/?#]*[/?#]).+", re.IGNORECASE | re.DOTALL)


class _Known:
    """This process's secrets, and a pattern that matches their plain and escaped forms."""

    def __init__(self) -> None:
        self.texts: frozenset[str] = frozenset()
        self.pattern: re.Pattern[str] | None = None


_known = _Known()


def register_secrets(texts: Iterable[str]) -> None:
    """Redact these strings from now on, in this process and its children. Idempotent."""
    fresh = {text for text in texts if len(text) >= SHORTEST_SECRET} - _known.texts
    if fresh:
        _known.texts |= fresh
        # Longest first, because one secret may contain another.
        parts = sorted(_known.texts, key=len, reverse=True)
        _known.pattern = re.compile("|".join(map(_secret_pattern, parts)))


def _secret_pattern(secret: str) -> str:
    """Return a pattern that matches a secret even after repeated JSON or `repr` escaping.

    Each escaping doubles backslashes, so a run of them matches any length. The match is possessive (`++`) because
    backtracking through a long run would take minutes.
    """
    return "".join(map(_char_pattern, re.sub(r"\\+", r"\\", secret)))


def _char_pattern(char: str) -> str:
    if char == "\\":
        return r"\\++"
    if char in "\"'":
        return r"\\*+" + char
    if char.isascii() and char.isprintable():
        return re.escape(char)
    bytes_repr = repr(char.encode("utf-8", "backslashreplace"))[2:-1]
    forms = (form.replace("\\", r"\\*+") for form in (json.dumps(char)[1:-1], ascii(char)[1:-1], bytes_repr))
    return f"(?:{'|'.join([re.escape(char), *forms])})"


def redact(text: str) -> str:
    """Return `text` without URL credentials, signing secrets or registered secrets."""
    if _known.pattern is not None:
        text = _known.pattern.sub(REDACTED, text)
    if "://" in text:
        text = _CREDENTIALS.sub(REDACTED + "@", text)
    return _SIGNING_SECRET.sub(REDACTED, text) if "whsec_" in text else text


def redact_value(value: object, key: object = "", within: tuple[int, ...] = ()) -> object:
    """Redact a payload for display. Also hides the values of keys such as `password`, and a webhook `url`'s path.

    `within` has the ids of the enclosing containers, to cut off cycles and very deep values.
    """
    if _SENSITIVE_KEY.search(str(key)):
        return REDACTED
    if id(value) in within or len(within) > MAX_ARGUMENT_DEPTH + 1:
        return "..."
    within = (*within, id(value))
    if isinstance(value, Mapping):
        return {redact(str(name)): redact_value(item, name, within) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [redact_value(item, "", within) for item in value]
    if isinstance(value, str):
        return redact(_URL_PATH.sub(rf"\1{REDACTED}", value) if key == "url" else value)
    return value


def safe_repr(text: str) -> str:
    """Quote a value for an error message, unless it looks like a URL or a secret."""
    return "the value given" if any(mark in text for mark in ("@", "://", "whsec_")) else repr(text[:40])
