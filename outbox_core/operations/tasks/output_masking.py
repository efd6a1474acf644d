"""Show a call's output to an operator, without the secrets that its result would be shown without."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import task_key
from outbox_core.common.redaction import redact, redact_value, without_values
from outbox_core.tasks.display import hidden_in_task, hides_arguments, json_text

if TYPE_CHECKING:
    from outbox_core.store import Store
    from outbox_core.tasks.output.model import OutputItem


class OutputMask:
    """Masks the items that are read for one call. It reads the call and an item's writer once for each part."""

    def __init__(self, store: Store, task_id: str, tenant_id: str) -> None:
        self._store = store
        self._task_id = task_id
        self._tenant_id = tenant_id
        self._secrets: dict[tuple[str, str], list[str] | None] = {}

    def text(self, item: OutputItem) -> str:
        """Return an item's value as one line of JSON without secrets, or "(hidden)" if the call has an `argsrepr`."""
        key = (item.task_id, item.part)
        if key not in self._secrets:
            self._secrets[key] = self._read_secrets(item.task_id)
        secrets = self._secrets[key]
        if secrets is None:
            return "(hidden)"
        text = without_values(json_text(redact_value(item.value)), secrets)
        return redact(text).encode(errors="backslashreplace").decode()

    def _read_secrets(self, writer_id: str) -> list[str] | None:
        """Return the secret values, longest first, or None if everything is to be hidden."""
        effect_ids = [task_key(self._tenant_id, task_id) for task_id in {self._task_id, writer_id}]
        tasks = self._store.tenant(self._tenant_id).effects.stored(effect_ids).values()
        if any(map(hides_arguments, tasks)):
            return None
        return sorted({secret for task in tasks for secret in hidden_in_task(task)}, key=len, reverse=True)
