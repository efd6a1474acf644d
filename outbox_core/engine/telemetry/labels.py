"""Leave the ids out of a step's name, so that a metric can have it as a label."""

from __future__ import annotations

import re
from string import digits

from outbox_core.common.redaction import redact

_ID = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}|[\w.+]+@[\w.-]+|[^\W_]*\d[^\W_]*")
"""A UUID, an email address, or a word with a digit."""

_HEXADECIMAL = re.compile(r"[0-9a-fA-F]*")


def without_ids(name: str) -> str:
    """Return a name with `*` for each id. A numbered word keeps its letters, so `order17` becomes `order*`."""
    return _ID.sub(_masked, redact(name) if "://" in name else name)


def _masked(found: re.Match[str]) -> str:
    word = found[0].rstrip(digits)
    return f"{word}*" if word.isalpha() and not _HEXADECIMAL.fullmatch(word) else "*"
