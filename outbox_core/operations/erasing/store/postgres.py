"""Count and delete everything that one tenant has in the outbox's tables."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.postgres.database import Queries
from outbox_core.tasks.sql.store.receipts import has_receipts

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.postgres.database import Database

_PAGE = 5_000
_CONDITIONS = {
    **dict.fromkeys(("consumers", "dead_letters", "events", "audit", "sequences"), "tenant_id = %(erased)s"),
    "alarms": "(subject ~ %(naming)s OR text ~ %(naming)s)",
}
_RECEIPTS = {"receipts": "mongo_db = %(mongo_db)s AND starts_with(effect_id, %(erased)s || '|')"}


class PostgresTenantData:
    """`naming` is the pattern of a text about the tenant. Each step can be repeated, and may raise TransientError."""

    def __init__(self, database: Database, tenant_id: str, naming: str, mongo_db: str) -> None:
        self._query = Queries(database, ALL_TENANTS)
        self._values = {"erased": tenant_id, "naming": naming, "mongo_db": mongo_db}

    def _conditions(self) -> dict[str, str]:
        return _CONDITIONS | _RECEIPTS if has_receipts(self._query) else _CONDITIONS

    def unfinished(self) -> int:
        """Count the calls, events and signals that wait for the relay."""
        name = json.dumps(self._values["erased"])
        statement = """SELECT count(*) AS rows FROM OUTBOX.calls WHERE strpos(payload, %(own)s) > 0
            OR strpos(payload, '"signal":[') > 0 AND strpos(right(payload, 140), %(name)s) > 0"""
        return int(self._query(statement, own=f'"tenant_id":{name},', name=name)[0]["rows"])

    def counts(self) -> dict[str, int]:
        count = "SELECT count(*) AS rows FROM OUTBOX.{} WHERE {}"
        schema = self._query.database.schema
        return {
            f"{schema}.{table}": self._query(count.format(table, own), **self._values)[0]["rows"]
            for table, own in self._conditions().items()
        }

    def delete(self) -> Iterator[int]:
        """Delete the rows, and yield the size of each page."""
        delete = """DELETE FROM OUTBOX.{0}
            WHERE ctid = ANY(ARRAY(SELECT ctid FROM OUTBOX.{0} WHERE {1} LIMIT {2})) RETURNING 1"""
        for table, own in self._conditions().items():
            while deleted := self._query(delete.format(table, own, _PAGE), **self._values):
                yield len(deleted)

    def note(self, code: str, request: OperatorRequest) -> None:
        """Write the audit record, in a deployment without MongoDB."""
        insert = """INSERT INTO OUTBOX.audit (tenant_id, code, subject, by, why, detail)
            VALUES (%(erased)s, %(code)s, %(erased)s, %(by)s, %(why)s, '{}')"""
        self._query(insert, code=code, by=request.by, why=request.why, **self._values)
