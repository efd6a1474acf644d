"""Mask the secrets that are split between consecutive strings, such as the tokens of a model."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from outbox_core.common.redaction import (
    REDACTED,
    may_have_secret,
    redact_value,
    start_of_cut_credentials,
    start_of_cut_secret,
    start_of_needed_context,
    without_values,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

_CONTEXT_CHARS = 5_000
"""The most earlier text that is kept, to recognize the rest of a secret. No secret argument is longer."""

_SHORTEST_CUT = 32
"""Dropping less of the earlier text would cost more than it saves."""

_LONGEST_HARMLESS_END = 3
"""So many letters at the end of a word often begin some secret by chance."""


class MaskedText:
    """Takes the strings of one text in order, and appends each to `ready` once it is known how to mask it.

    A secret's `***` goes into one of its strings. Most strings are ready at once.
    """

    def __init__(self, secrets: Sequence[str]) -> None:
        self.ready: deque[str] = deque()
        self._secrets = secrets
        self._earlier = ""
        """The end of the strings that are ready, as far as it can affect later ones. It is masked again with each."""
        self._waiting: list[str] = []
        self._withheld = 0
        """The length of the end of `_earlier` that was masked as a precaution. It is repeated if it proves harmless."""

    def add(self, text: str) -> None:
        """Take the next string. It waits for more if it ends in what may be the start of a secret."""
        self._waiting.append(text)
        whole = self._earlier + "".join(self._waiting)
        safe_end = min(start_of_cut_secret(whole, self._secrets), start_of_cut_credentials(whole))
        self._pass_on(self._masked(whole), safe_end)

    def flush(self, *, may_continue: bool) -> None:
        """Make all strings ready. If the text `may_continue`, the start of a secret at its end is masked."""
        if not self._waiting:
            return
        whole = self._earlier + "".join(self._waiting)
        masked = self._masked(whole)
        start = start_of_cut_secret(masked, self._secrets)
        length = len(masked) - start
        is_inside_word = masked[start - 1 : start].isalnum()
        if not may_continue or not length or (is_inside_word and length <= _LONGEST_HARMLESS_END):
            self._pass_on(masked, len(whole))
            return
        self._pass_on(masked[:start] + REDACTED, len(whole))
        self._withheld = length

    def _pass_on(self, masked: str, safe_end: int) -> None:
        """Give each waiting string that ends before `safe_end` its share of the masked text."""
        text = self._earlier
        start = min(self._shared_length(text, masked), max(0, len(self._masked(text)) - self._withheld))
        while self._waiting and len(text) + len(self._waiting[0]) <= safe_end:
            text += self._waiting.pop(0)
            end = max(start, self._shared_length(text, masked)) if self._waiting else len(masked)
            self.ready.append(masked[start:end])
            self._withheld = 0
            start = end
        self._earlier = self._needed_end(text[-_CONTEXT_CHARS:])

    def _needed_end(self, text: str) -> str:
        """Return a text without the start that cannot affect later strings, unless that would divide a secret."""
        start = start_of_needed_context(text, self._secrets)
        if start < _SHORTEST_CUT or self._masked(text[:start]) + self._masked(text[start:]) != self._masked(text):
            return text
        return text[start:]

    def _shared_length(self, beginning: str, masked: str) -> int:
        """Return how much of the masked text stands for a beginning of the text."""
        own = self._masked(beginning)
        if masked.startswith(own):
            return len(own)
        return next(index for index, char in enumerate(own) if char != masked[index : index + 1])

    def _masked(self, text: str) -> str:
        if not may_have_secret(text, self._secrets):
            return text
        return str(redact_value(without_values(text, self._secrets)))
