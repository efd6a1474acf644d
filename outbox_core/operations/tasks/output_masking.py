"""Show a call's output to an operator, without the secrets that its result would be shown without."""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import encodable, task_key
from outbox_core.common.redaction import redact, redact_value, without_values
from outbox_core.operations.tasks.latest_steps import secrets_of
from outbox_core.operations.tasks.split_secrets import MaskedText
from outbox_core.tasks.display import hides_arguments, json_text
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.output.model import OutputItem

CONTEXT_ITEMS = 100
"""Pass this many earlier items through a mask before those that are shown, because a secret may begin in them."""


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
            ready.append(replace(item, value=text.ready.popleft()) if text else item)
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
