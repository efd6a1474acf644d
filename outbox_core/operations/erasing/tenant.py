"""Erase a tenant from both stores."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import require_id
from outbox_core.engine.model.remains import Remains
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import InvalidInputError
from outbox_core.events.transaction import retry_transaction
from outbox_core.operations.erasing.leftovers import Leftovers
from outbox_core.operations.erasing.postgres import reach_postgres
from outbox_core.operations.erasing.results import UNWRITTEN, ResultEraser
from outbox_core.operations.erasing.store.mongo import MongoTenantData, naming

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.operations.api import OperatorMethods

_AUDIT_CODE = "tenant:erased"


class TenantErasure:
    """Its methods raise InvalidInputError if the tenant has unfinished work, and can be repeated after any error."""

    def __init__(
        self, outbox: OperatorMethods, tenant_id: str, *, abandon_chords: bool = False, without_postgres: bool = False
    ) -> None:
        self._abandon_chords = abandon_chords
        self._outbox = outbox
        self._tenant = require_id(tenant_id, "tenant")
        self._mongo = self._postgres = self._results = self._leftovers = None
        self._access = reach_postgres(outbox, optional=without_postgres)
        self._has_read_work = False
        if outbox.settings.uses_mongo:
            self._leftovers = Leftovers(outbox.store, self._access.notes)
            self._mongo = outbox.tenant(tenant_id).part(MongoTenantData)
            self._results = ResultEraser(outbox.store, outbox.runtime)
        if outbox.settings.postgres_url and not self._access.is_skipped:
            from outbox_core.operations.erasing.store.postgres import PostgresTenantData  # noqa: PLC0415 - an extra

            self._postgres = PostgresTenantData(
                outbox.postgres.database, tenant_id, naming(tenant_id), outbox.settings.mongo_db
            )

    def counts(self) -> dict[str, int]:
        """Return the number of the tenant's records in each collection and table that has any."""
        self._require_finished()
        stores = [one for one in (self._mongo, self._postgres) if one is not None]
        return {name: count for store in stores for name, count in store.counts().items() if count}

    def remains(self) -> Remains:
        """Return what is left outside the records, such as results that workers have yet to forget."""
        if not (self._mongo and self._results and self._leftovers):
            return Remains(notes=self._access.notes)
        if not self._has_read_work:
            self._read_work(self._mongo, self._leftovers)
        self._leftovers.add_traced_to(self._tenant)
        return self._leftovers.remains(self._results.remaining(self._tenant))

    def _read_work(self, data: MongoTenantData, leftovers: Leftovers, results: ResultEraser | None = None) -> None:
        """Note what the tenant's work has left elsewhere and, with `results`, forget its results."""
        for work in data.effects():
            tasks = [effect for effect in work if effect.is_task]
            leftovers.add_ordinary_calls(work)
            leftovers.add_calls_for_others(self._tenant, tasks)
            if results:
                results.forget(self._tenant, tasks, with_ordinary=True)
        self._has_read_work = True

    def _require_finished(self) -> None:
        cancel = f"`outbox tasks terminate --tenant {self._tenant}`"
        if self._postgres and (count := self._postgres.unfinished()):
            raise InvalidInputError(
                f"tenant {self._tenant} has unfinished work in PostgreSQL ({count:,}); "
                f"let a worker relay it, and cancel it with {cancel}"
            )
        if self._mongo and (count := self._mongo.unfinished()):
            raise InvalidInputError(
                f"tenant {self._tenant} has unfinished work ({count:,}); pause its schedules, "
                f"and cancel its tasks with {cancel} "
                "and its other work with `outbox effects cancel`. "
                "Undos must have run too: a failed task that has some, or a failed outbox.undo, needs "
                "`outbox tasks retry` or `cancel`"
            )
        if self._results and self._results.has_unwritten(self._tenant):
            raise InvalidInputError(f"tenant {self._tenant} cannot be erased yet: {UNWRITTEN}")
        if self._mongo and not self._abandon_chords and self._mongo.has_open_chord():
            raise InvalidInputError(
                f"tenant {self._tenant} has a chord whose members have not all ended; "
                "let a worker end them or, if they were lost, add --abandon-chords"
            )

    def erase(self, request: OperatorRequest) -> Iterator[int]:
        """Delete the records, and yield the size of each page."""
        self._require_finished()
        if self._mongo:
            self._mongo.require_privilege()
        if self._postgres:
            yield from self._postgres.delete()
        if self._mongo and self._results and self._leftovers:
            yield from self._erase_mongo(self._mongo, self._leftovers, request)
            if self._results.has_asked_workers:  # A pause of the tenant would have held their calls until now.
                self._results.await_workers(self._tenant)
                yield from self._erase_mongo(self._mongo, self._leftovers, request)
        elif self._postgres:
            self._postgres.note(_AUDIT_CODE, request)

    def _erase_mongo(self, data: MongoTenantData, leftovers: Leftovers, request: OperatorRequest) -> Iterator[int]:
        yield from data.delete_sources()
        self._require_finished()  # A schedule or an application may have made a call meanwhile.
        self._read_work(data, leftovers, self._results)
        yield from data.delete_records()
        self._require_finished()
        data.delete_mentions()
        tenant = self._outbox.tenant(self._tenant)

        def finish(opened: OutboxTransaction) -> None:
            data.delete_counters(opened.transaction)
            tenant.part(MongoAuditLog).note(_AUDIT_CODE, self._tenant, request, opened.transaction)

        retry_transaction(tenant, self._outbox.runtime, finish)
