"""Helpers for the tests of the dispatcher."""

from datetime import timedelta

from outbox_core.engine.model.operator_request import operator_request
from outbox_core.events.transaction import retry_transaction
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

SECOND = timedelta(seconds=1)


def terminate(outbox, task_id, operation="first"):
    store = outbox.tenant("default")
    request = operator_request("ann", "it is stuck", operation)
    return retry_transaction(
        store,
        outbox.runtime,
        lambda opened: store.part(MongoAdministeredEffects).terminate(
            opened.transaction, f"default|#task|{task_id}", request
        ),
    )
