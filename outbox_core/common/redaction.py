"""Remove secrets from strings before they are stored, printed or logged."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from functools import lru_cache, partial
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, quote_plus

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

MAX_ARGUMENT_DEPTH = 200
"""Workers and monitors walk a task's arguments recursively, within Python's limit of 1,000 frames."""

REDACTED = "***"
SHORTEST_SECRET = 8
"""Shorter secrets are not searched for, because they would match harmless words."""

# The user and password in a URL. A JSON string ends at a quote; a backslash may escape a character.
_CREDENTIALS = re.compile(r"(?<=://)[^\s/?#\"']+@", re.ASCII)
_NOT_A_PORT = r"""(?!\d*+(?:[\s/?#,;.:'")\]>\\]|$))"""
_UNESCAPED_CREDENTIALS = re.compile(rf"""(?<=://)[\w.%~+-]{{0,200}}+:{_NOT_A_PORT}[^\s"'@]{{1,200}}+@""", re.ASCII)
_PASSWORD_WITHOUT_HOST = re.compile(rf"""(://[\w.%~+-]{{1,200}}+:){_NOT_A_PORT}[^\s/?#"']+""", re.ASCII)
_SIGNING_SECRET = re.compile(r"whsec_[A-Za-z0-9+/=]{8,}", re.ASCII)
_SENSITIVE_WORDS = ("passw", "secret", "token", "authorization", "credential", "cookie")
_SENSITIVE = "|".join((*_SENSITIVE_WORDS, "(?<![a-z])pwd", "(?:api|access|private).?key"))
_NAME_MARKERS = (*_SENSITIVE_WORDS, "pwd", "key")
_MARKERS = (*_NAME_MARKERS, "bearer ", "://", "whsec_")
"""Every pattern needs one of these, in any case."""

MAY_HAVE_SECRET = rf"{_SENSITIVE}|://|whsec_|bearer "
"""Matches, ignoring case, the JSON in which `redact_value` may hide more than a registered secret."""

_SENSITIVE_KEY = re.compile(_SENSITIVE, re.IGNORECASE)
_ESCAPED_LETTER = re.compile(r"\\u(?:00[4-7]|01[37]|212)")
"""Matches JSON's escapes of the ASCII letters, and of the four others that equal one if case is ignored."""

_COUNT_KEY = re.compile(r"tokens|token.?(?:count|limit)", re.IGNORECASE)
_HEADER_NAME = re.compile(r"[\w-]{0,40}(?:authorization|cookie|api.?key|-token)", re.IGNORECASE)
_QUOTED = r"""b?'(?:[^'\\\n]|\\.)*+'|b?"(?:[^"\\\n]|\\.)*+\""""
_ESCAPED = r"""\\"[^"\n]*+\""""
_NESTED = r"\[[^\[\]\n]*+\]|\{[^{}\n]*+\}"
_UNCLOSED = r"""['"][^\s,:)\]}][^'"\n]*+$"""
_BARE = r"""[^\s,;&'"()\[\]{}]++(?:\([^\s()]*+\)[^\s,;&'"()\[\]{}]++)*+"""
_SECRET_NAME = re.compile(rf"""(?:{_SENSITIVE})[\w-]{{0,40}}+(?:=(?!=)|\\?['"]: ?)""", re.IGNORECASE)
_NAMED_SECRET = re.compile(
    rf"""({_SECRET_NAME.pattern})({_QUOTED}|{_ESCAPED}|{_NESTED}|{_UNCLOSED}|{_BARE})""",
    re.IGNORECASE,
)
"""`password=x`, or `'password': 'x'`. A bare colon does not count, because it also follows `InvalidTokenError`."""

_REFUSAL = r"(?:denied|failed|missing|required|invalid|expired|not?)\b"
_SECRET_HEADER = re.compile(
    rf"""((?:authorization|cookie|api-key)(?:: |['"], ['"]))(?!{_REFUSAL})[^\n'"]+|\b(Bearer )[\w.~+/=-]{{16,}}""",
    re.IGNORECASE | re.ASCII,
)
_SOURCE_LINE = re.compile(r'  File "[^\n]*", line \d+, in [^\n]*\n[ |]*    [^\n]*\Z')
_LONGEST_TEXT = 50_000
_KEPT_START = 20_000
_KEPT_END = 10_000
_LEADING_CHARS = 1_000
_CUT_TOKEN = re.compile(r"(?:Bearer |whsec_)\S{0,16}\Z", re.IGNORECASE)
_CUT_CREDENTIALS = re.compile(r"""(?<=://)[^\s/?#"'@]{1,400}+\Z""")
_LONGEST_CUT_TOKEN = len("Bearer ") + 16
_LONGEST_FRAME = 400
_OPEN_VALUE = (
    r"""b?'(?:[^'\\\n]|\\.?)*+|b?"(?:[^"\\\n]|\\.?)*+|\\"[^"\n]*+|\[[^\[\]\n]*+|\{[^{}\n]*+"""
    r"""|['"][^'"\n]*+|(?:\([^\s()]*+|[^\s'"])*+"""
)
_OPEN_MATCH = re.compile(
    rf"""(?:(?:{_SENSITIVE})[\w-]{{0,40}}+(?:=|\\?['"]: ?)(?:{_OPEN_VALUE})"""
    r"""|(?:authorization|cookie|api-key)(?:: |['"], ['"])[^\n'"]*+|(?:Bearer |whsec_)[\w.~+/=-]*+"""
    r"""|://(?:[^\s/?#"']*+|[^\s"'@]{0,401}+)|  File "[^\n]{0,400}+\n?+[^\n]{0,400}+)\Z""",
    re.IGNORECASE | re.ASCII,
)
"""The start of a match of the patterns above, if the text ends before that match has ended or failed."""

_LONGEST_NAME = 64
"""No pattern needs more characters before `_OPEN_MATCH` finds it."""

_SHORTEST_ARGUMENT = 6
_MAX_NUMBER_BITS = 4_096
_LONGEST_PATTERN = 4_096
_PATTERN_END = 200
_MAX_HIDDEN = 50
_LONGEST_CACHED_NAME = 64
_SCALARS = frozenset({str, int, float, bool, type(None)})
_URL_ENCODERS = (partial(quote), partial(quote, safe=""), partial(quote_plus))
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
    backtracking through a long run would take minutes. A long secret is recognized by its ends, because its whole
    pattern would take seconds to compile.
    """
    if len(secret) > _LONGEST_PATTERN:
        return f"{_secret_pattern(secret[:_PATTERN_END])}(?s:.*){_secret_pattern(secret[-_PATTERN_END:])}"
    pattern = "".join(map(_char_pattern, re.sub(r"\\+", r"\\", secret)))
    if _is_plain(secret[:1]):  # A pattern that begins with a literal is found much faster.
        return pattern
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
    # Equal alternatives would each be tried when a match fails, which takes exponential time.
    return f"(?:{'|'.join(dict.fromkeys([re.escape(char), *forms]))})"


def redact(text: str) -> str:
    """Return `text` without URL credentials, signing secrets or registered secrets."""
    if _known.pattern is not None:
        text = _known.pattern.sub(REDACTED, text)
    if "://" in text:
        text = _CREDENTIALS.sub(REDACTED + "@", text)
        text = _UNESCAPED_CREDENTIALS.sub(REDACTED + "@", text)
        text = _PASSWORD_WITHOUT_HOST.sub(rf"\1{REDACTED}", text)
    return _SIGNING_SECRET.sub(REDACTED, text) if "whsec_" in text else text


def redact_text(text: str, hidden: Iterable[str] = ()) -> str:
    """Redact an error, a traceback or a log line. Also hides `hidden`, and values named as `password` is.

    Of a very long text, only the start and the last lines are kept, because searching all of it would take seconds.
    """
    text = without_values(text, hidden)
    if len(text) > _LONGEST_TEXT:
        text = _without_registered(text)
    if len(text) <= _LONGEST_TEXT:
        return _redact_all(text)
    # Only the values that were removed above can span lines, so no secret is split at a line break.
    _, line_break, last_lines = text[-_KEPT_END:].partition("\n")
    start = _redact_start(text[: _cut_outside_named_values(text)])
    return f"{start}… (shortened from {len(text):,} characters){line_break}{_redact_all(last_lines)}"


def may_have_secret(text: str, hidden: Iterable[str]) -> bool:
    """Return False if there is nothing to redact. This is quick even for a very long text."""
    folded = text.casefold()
    return any(marker in folded for marker in _MARKERS) or _without_registered(without_values(text, hidden)) != text


def start_of_cut_secret(text: str, hidden: Iterable[str]) -> int:
    """Return where the end of a text may begin a secret that more text would complete, or else the text's length."""
    token = _CUT_TOKEN.search(text, max(0, len(text) - _LONGEST_CUT_TOKEN))
    start = token.start() if token and not token[0].endswith(REDACTED) else len(text)
    for secret in (*hidden, *_known.texts):
        position = max(0, len(text) - len(secret) + 1)
        while (position := text.find(secret[0], position, start)) >= 0:
            if secret.startswith(text[position:]):
                start = position
            position += 1
    return start


def start_of_cut_credentials(text: str) -> int:
    """Return where the end of a text may be a URL's user and password before their `@`, or else the text's length."""
    found = _CUT_CREDENTIALS.search(text, max(0, text.rfind("://")))
    return found.start() if found else len(text)


def start_of_needed_context(text: str, hidden: Sequence[str]) -> int:
    """Return the position before which nothing in a text can affect how more text after it is redacted."""
    secrets = (*hidden, *_known.texts)
    if any(not _is_plain(secret) and "\\" in text[-len(secret) :] for secret in secrets):
        return 0  # The text may end inside an escaped form of the secret.
    start = min(start_of_cut_secret(text, hidden), max(0, len(text) - _LONGEST_NAME))
    for secret in secrets:  # A quote or a space in a secret does not end the value around it.
        text = text.replace(secret, "x" * len(secret))
    found = _OPEN_MATCH.search(text)
    return min(start, found.start()) if found else start


def _without_registered(text: str) -> str:
    return without_values(text, sorted(_known.texts, key=len, reverse=True))


def _redact_start(text: str) -> str:
    """Redact the start of a longer text. This omits any secret that the cut has made unrecognizable."""
    start = _redact_all(text)
    last_word_at = max(map(start.rfind, " \n\"'")) + 1
    before_url, _, _ = start[last_word_at:].partition("://")
    return _CUT_TOKEN.sub("", start[:last_word_at] + before_url)


def _cut_outside_named_values(text: str) -> int:
    """Return _KEPT_START or, if that is inside a value such as `password="..."`, the start of the value."""
    position = 0
    while name := _SENSITIVE_KEY.search(text, position, _KEPT_START):
        named = _NAMED_SECRET.match(text, name.start())
        if named and named.end() > _KEPT_START:
            return named.start(2)
        position = named.end() if named else name.start() + 1
    return _KEPT_START


def _redact_all(text: str) -> str:
    text = redact(text)
    if not _SENSITIVE_KEY.search(text) and "earer " not in text:
        return text
    text = _SECRET_HEADER.sub(lambda found: (found[1] or found[2]) + REDACTED, text)
    return _NAMED_SECRET.sub(_without_value, text)


def without_values(text: str, hidden: Iterable[str]) -> str:
    """Return `text` without these strings, in their plain and escaped forms."""
    for secret in hidden:
        text = text.replace(secret, REDACTED) if _is_plain(secret) else re.sub(_secret_pattern(secret), REDACTED, text)
    return text


def _is_plain(text: str) -> bool:
    """Return whether escaping leaves a text unchanged."""
    return text.isascii() and text.isprintable() and not any(mark in text for mark in "\\\"'")


def _without_value(found: re.Match[str]) -> str:
    """Hide a named value, unless it is a count, or an expression in a traceback's line of source code."""
    mark = found[2][-1] if found[2][-1] in "'\"" else ""
    if found[2].isdigit() and _COUNT_KEY.search(found[1]):
        return found[0]
    is_expression = "'" not in found[2] and '"' not in found[2] and not found[2].isdigit()
    if is_expression and _SOURCE_LINE.search(found.string, max(0, found.start() - _LONGEST_FRAME), found.start()):
        return found[0]
    if mark and found[2].startswith("\\"):
        mark = "\\" + mark
    return f"{found[1]}{mark}{REDACTED}{mark}"


def is_secret(name: object, value: object = None) -> bool:
    """Return whether the value of a parameter, key, step or signal is hidden. `max_tokens=4096` is not."""
    text = str(name)
    is_sensitive = _is_sensitive_name(text) if len(text) <= _LONGEST_CACHED_NAME else _SENSITIVE_KEY.search(text)
    if not is_sensitive:
        return False
    return not (isinstance(value, int) and _COUNT_KEY.search(text))


@lru_cache(maxsize=1_024)
def _is_sensitive_name(name: str) -> bool:
    return _SENSITIVE_KEY.search(name) is not None


def _named_items(values: Sequence[object]) -> Iterable[tuple[object, object]]:
    """Return a list's items with their names. Only the value in a header such as `("Cookie", "...")` has one."""
    match values:
        case [str() as name, value] if _HEADER_NAME.fullmatch(name):
            return [("", name), (name, value)]
    return (("", item) for item in values)


def redact_arguments(args: Sequence[object], parameters: Sequence[str]) -> list[object]:
    """Redact positional arguments as if they had been passed by the names of their parameters."""
    names = chain(parameters, repeat(""))
    return [redact_value(value, name) for value, name in zip(args, names, strict=False)]


def hidden_values(args: Sequence[object], kwargs: object, parameters: Sequence[str]) -> list[str]:
    """Return the strings that redacting a call hides, longest first, to hide them wherever its run repeats them."""
    if _has_no_secret_name(args, kwargs, parameters):
        return []
    found: set[str] = set()
    seen: set[int] = set()
    named = dict(zip(parameters, args, strict=False))
    waiting: list[tuple[object, bool]] = [([named, args[len(named) :], kwargs], False)]
    while waiting and len(found) < _MAX_HIDDEN:
        value, is_hidden = waiting.pop()
        if is_hidden and isinstance(value, int) and value.bit_length() <= _MAX_NUMBER_BITS:
            value = str(value)
        if isinstance(value, str):
            if is_hidden and len(value) >= _SHORTEST_ARGUMENT:
                found.add(value)
        elif isinstance(value, Mapping | list | tuple) and id(value) not in seen:
            seen.add(id(value))
            items = value.items() if isinstance(value, Mapping) else _named_items(value)
            for name, item in items:
                if (is_item_hidden := is_hidden or is_secret(name, item)) or type(item) not in _SCALARS:
                    waiting.append((item, is_item_hidden))
    found |= {encode(value, errors="replace") for value in found for encode in _URL_ENCODERS}
    return sorted(found, key=len, reverse=True)


def may_name_secret(text: str) -> bool:
    """Return False if `hidden_values` would find nothing in this JSON. That is much quicker than decoding it."""
    if not text.isascii() or _ESCAPED_LETTER.search(text):
        return True
    return any(map(text.lower().__contains__, _NAME_MARKERS))


def _has_no_secret_name(args: Sequence[object], kwargs: object, parameters: Sequence[str]) -> bool:
    """Return whether every argument has a harmless name, and contains no other values."""
    if not isinstance(kwargs, dict) or len(args) > len(parameters):
        return False
    is_flat = _SCALARS.issuperset(map(type, (*args, *kwargs.values())))
    return is_flat and not any(map(is_secret, (*parameters, *kwargs)))


def redact_value(value: object, key: object = "", within: tuple[int, ...] = ()) -> object:
    """Redact a payload for display. Also hides the values of keys such as `password`, and a webhook `url`'s path.

    `within` has the ids of the enclosing containers, to cut off cycles and very deep values.
    """
    if is_secret(key, value):
        return REDACTED
    if id(value) in within or len(within) > MAX_ARGUMENT_DEPTH + 1:
        return "..."
    if isinstance(value, str):
        return _redact_all(_URL_PATH.sub(rf"\1{REDACTED}", value) if key == "url" else value)
    within = (*within, id(value))
    if isinstance(value, Mapping):
        return {redact(str(name)): redact_value(item, name, within) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [redact_value(item, name, within) for name, item in _named_items(value)]
    return value


def leading_part(value: Any, room: int = _LEADING_CHARS) -> tuple[Any, int]:  # noqa: ANN401 - any JSON
    """Return the start of a JSON value that fills about `room` characters, and the room that is left.

    Redacting it hides what redacting the whole value hides there: every item keeps its name, and a long string is
    redacted as it is cut. A string with a named secret in its start stays whole, as that value can end anywhere.
    """
    if isinstance(value, str):
        start = _without_registered(value)[:_LEADING_CHARS] if len(value) > _LEADING_CHARS else ""
        return _redact_start(start) if start and not _SECRET_NAME.search(start) else value, room - len(value)
    if not isinstance(value, dict | list):
        return value, room
    kept = {}
    for name, item in value.items() if isinstance(value, dict) else enumerate(value):
        if room <= 0:
            break
        kept[name], room = leading_part(item, room - len(f'"{name}": '))
    return kept if isinstance(value, dict) else list(kept.values()), room


def safe_repr(text: str) -> str:
    """Quote a value for an error message, unless it looks like a URL or a secret."""
    return "the value given" if any(mark in text for mark in ("@", "://", "whsec_")) else repr(text[:40])
