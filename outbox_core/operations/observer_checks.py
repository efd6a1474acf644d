"""Find the observers that miss events. Only `doctor` can see these."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import Finding

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.operations.api import OperatorMethods


def observers_without_consumers(outbox: OperatorMethods) -> Iterator[Finding]:
    """Yield a finding for each observer that no tenant has registered. A retired consumer was a choice."""
    missing = {observer.consumer_id for observer in outbox.runtime.observers if not observer.all_tenants}
    tenants = outbox.tenants(having="consumers")
    while missing and (tenant_id := next(tenants, "")):
        missing -= {consumer.consumer_id for consumer in outbox.lifecycle.tenant(tenant_id).consumers.all()}
    for consumer_id in sorted(missing):
        yield Finding(Check.OBSERVER_WITHOUT_CONSUMER, consumer_id, f"observer {consumer_id} has no consumer")


def unobserved_deletes(outbox: OperatorMethods) -> Iterator[Finding]:
    """Yield a finding for each way in which the observed table's rows vanish without an event."""
    table = outbox.settings.postgres_table
    if table and outbox.settings.postgres_url:
        for problem in outbox.postgres.maintenance.table_problems():
            yield Finding(Check.UNOBSERVED_DELETES, table, problem)
