"""Find the observers that miss events. Only `doctor` can see these."""

from __future__ import annotations

import sys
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
        for problem in (*outbox.postgres.maintenance.table_problems(), *_django_cascades(table)):
            yield Finding(Check.UNOBSERVED_DELETES, table, problem)


def _django_cascades(table: str) -> Iterator[str]:
    """Django deletes these rows itself, so PostgreSQL's catalogue does not show the cascade."""
    registry = sys.modules.get("django.apps")
    if registry is None or not registry.apps.models_ready:
        return
    for model in registry.apps.get_models():
        options = model._meta  # noqa: SLF001 - Django's public API
        if _bare_name(options.db_table) != _bare_name(table):
            continue
        for field in options.local_fields:
            if field.remote_field and field.remote_field.on_delete is sys.modules["django.db.models"].CASCADE:
                yield f"the Django field {options.label}.{field.name} has on_delete=CASCADE"


def _bare_name(table: str) -> str:
    return table.rpartition(".")[2].strip('"')
