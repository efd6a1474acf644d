"""Send a signal for an operator."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from outbox_core.effects.dead_letters import AUDIT_SIGNALLED
from outbox_core.errors import InvalidInputError
from outbox_core.events.transaction import retry_transaction

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.wiring import Wiring


def send_audited(outbox: Wiring, task: StoredTask, send: Callable[..., None], request: OperatorRequest) -> None:
    """Call `send` with the session of a transaction that also records it in the audit log."""
    store = outbox.tenant(task.tenant_id)

    def write(opened: OutboxTransaction) -> None:
        send(session=opened)
        store.audit.note(AUDIT_SIGNALLED, task.effect_id, request, opened.transaction)

    retry_transaction(store, outbox.runtime, write)


def parse_value(text: str, advice: str) -> object:
    """Read a signal's value. The error does not repeat it, because it may be a secret."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidInputError(f"the value is not JSON ({error!s:.100}); {advice}") from None
