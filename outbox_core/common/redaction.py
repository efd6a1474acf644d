"""Remove secrets from strings before they are stored, printed or logged."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from itertools import chain, repeat
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

MAX_ARGUMENT_DEPTH = 200
"""Workers and monitors walk a task's arguments recursively, within Python's limit of 1,000 frames."""

REDACTED = "***"
SHORTEST_SECRET = 8
"""Shorter secrets are not searched for, because they would match harmless words."""

# The user and password in a URL. A JSON string ends at a quote; a backslash may escape a character.
_CREDENTIALS = re.compile(r"(?<=://)[^\s/?#\"']+@", re.ASCII)
_SIGNING_SECRET = re.compile(r"whsec_[A-Za-z0-9+/=]{8,}", re.ASCII)
_SENSITIVE = r"passw|secret|token|authorization|credential|cookie|(?:api|access|private).?key"
_SENSITIVE_KEY = re.compile(_SENSITIVE, re.IGNORECASE)
_QUOTED = r"""b?'(?:[^'\\\n]|\\.)*+'|b?"(?:[^"\\\n]|\\.)*+\""""
_ESCAPED = r"""\\"[^"\n]*+\""""
_NESTED = r"\[[^\[\]\n]*+\]|\{[^{}\n]*+\}"
_UNCLOSED = r"""['"][^\s,:)\]}][^'"\n]*+$"""
_BARE = r"""[^\s,;&'"()\[\]{}]++(?:\([^\s()]*+\)[^\s,;&'"()\[\]{}]++)*+"""
_NAMED_SECRET = re.compile(
    rf"""((?:{_SENSITIVE})[\w-]{{0,40}}+(?:=(?!=)|\\?['"]: ?))({_QUOTED}|{_ESCAPED}|{_NESTED}|{_UNCLOSED}|{_BARE})""",
    re.IGNORECASE,
)
"""`password=x`, or `'password': 'x'`. A bare colon does not count, because it also follows `InvalidTokenError`."""

_SECRET_HEADER = re.compile(
    r"((?:authorization|cookie|api-key): )[^\n'\"]+|\b(Bearer )[\w.~+/=-]{16,}", re.IGNORECASE | re.ASCII
)
_SHORTEST_ARGUMENT = 6
_LONGEST_ARGUMENT = 4_096
_MAX_HIDDEN = 50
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
    pattern = "".join(map(_char_pattern, re.sub(r"\\+", r"\\", secret)))
    # A match starts with the first of a run of backslashes. Trying each of them would take quadratic time.
    return r"(?!(?<=\\)\\)" + pattern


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


def redact_text(text: str, hidden: Iterable[str] = ()) -> str:
    """Redact an error, a traceback or a log line. Also hides `hidden`, and values named as `password` is."""
    text = redact(without_values(text, hidden))
    if not _SENSITIVE_KEY.search(text) and "earer " not in text:
        return text
    text = _SECRET_HEADER.sub(lambda found: (found[1] or found[2]) + REDACTED, text)
    return _NAMED_SECRET.sub(_without_value, text)


def without_values(text: str, hidden: Iterable[str]) -> str:
    """Return `text` without these strings, in their plain and escaped forms."""
    for secret in hidden:
        is_plain = secret.isascii() and secret.isprintable() and not any(mark in secret for mark in "\\\"'")
        text = text.replace(secret, REDACTED) if is_plain else re.sub(_secret_pattern(secret), REDACTED, text)
    return text


def _without_value(found: re.Match[str]) -> str:
    quote = found[2][-1] if found[2][-1] in "'\"" else ""
    if quote and found[2].startswith("\\"):
        quote = "\\" + quote
    return f"{found[1]}{quote}{REDACTED}{quote}"


def redact_arguments(args: Sequence[object], parameters: Sequence[str]) -> list[object]:
    """Redact positional arguments as if they had been passed by the names of their parameters."""
    names = chain(parameters, repeat(""))
    return [redact_value(value, name) for value, name in zip(args, names, strict=False)]


def hidden_values(args: Sequence[object], kwargs: object, parameters: Sequence[str]) -> list[str]:
    """Return the strings that redacting a call hides, longest first, to hide them wherever its run repeats them."""
    found: set[str] = set()
    seen: set[int] = set()
    named = dict(zip(parameters, args, strict=False))
    waiting: list[tuple[object, bool]] = [([named, args[len(named) :], kwargs], False)]
    while waiting and len(found) < _MAX_HIDDEN:
        value, is_secret = waiting.pop()
        if isinstance(value, int) and value.bit_length() <= _LONGEST_ARGUMENT:
            value = str(value)
        if isinstance(value, str):
            if is_secret and _SHORTEST_ARGUMENT <= len(value) <= _LONGEST_ARGUMENT:
                found.add(value)
        elif isinstance(value, Mapping | list | tuple) and id(value) not in seen:
            seen.add(id(value))
            items = value.items() if isinstance(value, Mapping) else (("", item) for item in value)
            waiting += [(item, is_secret or bool(_SENSITIVE_KEY.search(str(name)))) for name, item in items]
    return sorted(found, key=len, reverse=True)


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
        return redact_text(_URL_PATH.sub(rf"\1{REDACTED}", value) if key == "url" else value)
    return value


def safe_repr(text: str) -> str:
    """Quote a value for an error message, unless it looks like a URL or a secret."""
    return "the value given" if any(mark in text for mark in ("@", "://", "whsec_")) else repr(text[:40])
