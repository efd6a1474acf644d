"""Show a call's output to an operator, without the secrets that its result would be shown without.

A secret is also masked if it is split between consecutive strings, such as the tokens of a model.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import encodable, task_key
from outbox_core.common.redaction import (
    REDACTED,
    may_have_secret,
    redact,
    redact_value,
    start_of_cut_credentials,
    start_of_cut_secret,
    start_of_needed_context,
    without_values,
)
from outbox_core.operations.tasks.latest_steps import secrets_of
from outbox_core.tasks.display import hides_arguments, json_text
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.output.model import OutputItem

CONTEXT_ITEMS = 100
"""Pass this many earlier items through a mask before those that are shown, because a secret may begin in them."""

_CONTEXT_CHARS = 5_000
"""The most earlier text that is kept, to recognize the rest of a secret. No secret argument is longer."""

_SHORTEST_CUT = 32
"""Dropping less of the earlier text would cost more than it saves."""

_LONGEST_HARMLESS_END = 3
"""So many letters at the end of a word often begin some secret by chance."""


class OutputMask:
    """Masks the items that are read for one call. It reads the call and an item's writer once for each part.

    Pass all items through `add` and `flush`, which mask the secrets that span several strings. Show what these return
    with `text`.
    """

    def __init__(self, store: Store, task_id: str, tenant_id: str) -> None:
        self._store = store
        self._task_id = task_id
        self._tenant_id = tenant_id
        self._secrets: dict[tuple[str, str], list[str] | None] = {}
        self._texts: dict[str, MaskedText] = {}
        self._waiting: deque[tuple[OutputItem, MaskedText | None]] = deque()

    @property
    def is_waiting(self) -> bool:
        """Whether it keeps back items, because one ends in what may be the start of a secret."""
        return bool(self._waiting)

    def add(self, item: OutputItem) -> list[OutputItem]:
        """Take the next item, and return the items that can be shown now, in their order."""
        is_text = isinstance(item.value, str)
        if (item.is_first or not is_text) and (ended := self._texts.pop(item.part, None)):
            ended.flush(may_continue=item.is_first)  # An attempt may have failed in the middle of a secret.
        if is_text and item.part not in self._texts:
            self._texts[item.part] = MaskedText(self._secrets_of(item) or ())
        text = self._texts.get(item.part)
        if text:
            text.add(item.value)
        self._waiting.append((item, text))
        return self._take_ready()

    def flush(self, *, has_ended: bool) -> list[OutputItem]:
        """Return the items that were kept back. Unless the call `has_ended`, the start of a secret is masked."""
        for text in self._texts.values():
            text.flush(may_continue=not has_ended)
        return self._take_ready()

    def _take_ready(self) -> list[OutputItem]:
        ready = []
        while self._waiting:
            item, text = self._waiting[0]
            if text and not text.ready:
                break
            step = without_values(item.step, self._secrets_of(item) or ()) if item.step else ""
            ready.append(replace(item, step=step, value=text.ready.popleft() if text else item.value))
            self._waiting.popleft()
        return ready

    def text(self, item: OutputItem) -> str:
        """Return an item's value as one line of JSON without secrets, or "(hidden)" if the call has an `argsrepr`."""
        secrets = self._secrets_of(item)
        if secrets is None:
            return "(hidden)"
        text = without_values(json_text(redact_value(item.value)), secrets)
        return encodable(redact(text))

    def _secrets_of(self, item: OutputItem) -> list[str] | None:
        key = (item.task_id, item.part)
        if key not in self._secrets:
            self._secrets[key] = self._read_secrets(item.task_id)
        return self._secrets[key]

    def _read_secrets(self, writer_id: str) -> list[str] | None:
        """Return the secret values, longest first, or None if everything is to be hidden."""
        effect_ids = [task_key(self._tenant_id, task_id) for task_id in {self._task_id, writer_id}]
        tasks = self._store.tenant(self._tenant_id).part(MongoAdministeredEffects).stored(effect_ids).values()
        if any(map(hides_arguments, tasks)):
            return None
        return sorted(
            {secret for task in tasks for secret in secrets_of(self._store, task)},
            key=len,
            reverse=True,
        )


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
