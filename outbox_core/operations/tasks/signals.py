"""Send a signal for an operator, to one task or to many."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING
from uuid import NAMESPACE_OID, uuid5

from outbox_core.common.ids import Id, as_id, require_event_id
from outbox_core.common.payload import require_json, to_json
from outbox_core.common.redaction import REDACTED
from outbox_core.engine.model.dead_letters import AUDIT_SIGNALLED, SettleReport
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.engine.workflows.steps import Signal, require_name
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.events.transaction import retry_transaction
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.tasks.signals.delivering import Sending

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.wiring import Wiring


def send_audited(outbox: Wiring, task: StoredTask, send: Callable[..., object], request: OperatorRequest) -> None:
    """Call `send` with the session of a transaction that also records it in the audit log."""
    store = outbox.tenant(task.tenant_id)

    def write(opened: OutboxTransaction) -> None:
        send(session=opened)
        store.part(MongoAuditLog).note(AUDIT_SIGNALLED, task.effect_id, request, opened.transaction)

    retry_transaction(store, outbox.runtime, write)


def parse_value(text: str, advice: str) -> object:
    """Read a signal's value. The error does not repeat it, because it may be a secret."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidInputError(f"the value is not JSON ({error!s:.100}); {advice}") from None


def require_unmasked(name: str, what: str) -> str:
    """Return the name of a step or signal. Raises InvalidInputError for a masked one, which would match nothing."""
    if REDACTED in require_name(name, what):
        raise InvalidInputError(f"{what}: a part of {name!r} is masked; give the name with its secret")
    return name


def operator_signal(runtime: Runtime, name: str, value: object, signal_id: Id | None, why: str) -> Signal:
    """Return the signal of a command. Without an id, its value and the reason identify it. Raises InvalidInputError."""
    require_unmasked(name, "a signal's name")
    require_json(value, "the signal's value", runtime.limits.max_event_bytes)
    text = json.dumps(to_json(value, "the signal's value"), ensure_ascii=False)
    own_id = _computed_id(name, text, why) if signal_id is None else as_id(signal_id)
    require_event_id(own_id, "signal_id")
    return Signal(own_id, name, text)


def _computed_id(*parts: str) -> str:
    return str(uuid5(NAMESPACE_OID, json.dumps(parts)))


class Signaller:
    """One command, which sends the same signal to many tasks."""

    def __init__(self, store: Store, runtime: Runtime, request: OperatorRequest, signal: Signal) -> None:
        self._store = store
        self._runtime = runtime
        self._request = request
        self._signal = signal

    def count(self, rows: Sequence[StoredEffect]) -> SettleReport:
        """Count the tasks that would be signalled as `settled`."""
        new, report = self._select(rows)
        return report + SettleReport(settled=len(new))

    def change(self, rows: Sequence[StoredEffect]) -> SettleReport:
        """Store the signals of a page with their audit records, in one transaction for each tenant."""
        new, report = self._select(rows)
        for tenant_id, of_tenant in by_tenant(new).items():
            tenant = self._store.tenant(tenant_id)
            refusals = retry_transaction(tenant, self._runtime, partial(self._send, tenant, of_tenant))
            report += SettleReport(settled=len(of_tenant) - len(refusals), failed=len(refusals), failures=refusals)
        return report

    def _select(self, rows: Sequence[StoredEffect]) -> tuple[list[StoredEffect], SettleReport]:
        """Return the tasks that can take the signal and do not have it, and the counts of the others."""
        names: dict[str, str] = {}
        for tenant_id, of_tenant in by_tenant(rows).items():
            names |= with_retries(self._runtime, partial(self._names_sent, self._store.tenant(tenant_id), of_tenant))
        refusals = {
            effect_id: f"it has had the signal {name!r} with this id"
            for effect_id, name in names.items()
            if name != self._signal.name
        }
        taken = len(names) - len(refusals)
        new = [row for row in rows if row.effect_id not in names]
        refusals |= {row.effect_id: "it has been cancelled" for row in new if row.is_revoked}
        report = SettleReport(taken=taken, failed=len(refusals), failures=refusals)
        return [row for row in new if not row.is_revoked], report

    def _names_sent(self, tenant: Tenant, rows: Sequence[StoredEffect]) -> dict[str, str]:
        """Return the name of each task's signal with this id. Only the audit log has one that is not delivered yet."""
        signal_id = self._signal.signal_id
        names = {row.effect_id: one.name for row in rows for one in row.signals.values() if one.signal_id == signal_id}
        others = [row.effect_id for row in rows if row.effect_id not in names]
        for effect_id in tenant.part(MongoAuditLog).subjects([AUDIT_SIGNALLED], others):
            for record in tenant.part(MongoAuditLog).rows(code=AUDIT_SIGNALLED, subject=effect_id):
                if record.detail.get("signal_id") == signal_id:
                    names[effect_id] = str(record.detail.get("signal"))
        return names

    def _send(self, tenant: Tenant, rows: Sequence[StoredEffect], opened: OutboxTransaction) -> dict[str, str]:
        """Return why each task that has refused the signal did so. Safe to repeat."""
        signal = self._signal
        refusals = {}
        for row in rows:
            try:
                is_stored = Sending(self._store, self._runtime, signal, opened).to_task(tenant.tenant_id, row.task_id)
            except (InvalidInputError, EffectNotFoundError) as error:
                refusals[row.effect_id] = str(error)
                continue
            if is_stored is False:
                refusals[row.effect_id] = "it has had another signal with this id"
                continue
            request = replace(self._request, operation=_computed_id(row.effect_id, signal.signal_id))
            detail = {"signal": signal.name, "signal_id": signal.signal_id}
            tenant.part(MongoAuditLog).note(AUDIT_SIGNALLED, row.effect_id, request, opened.transaction, **detail)
        return refusals
