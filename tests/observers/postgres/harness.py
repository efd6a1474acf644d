"""The conformance harness on PostgreSQL."""

from dataclasses import asdict
from types import SimpleNamespace

import psycopg
import pytest
from psycopg.rows import dict_row
from psycopg.types.json import Jsonb

from outbox_core.engine.store.audit import AuditRecord, MongoAuditLog
from outbox_core.observers.events import id_prefix
from outbox_core.observers.postgres.stream import APPEND, event_of
from tests.harness.base import Harness
from tests.harness.on_mongo import MovableClock

TABLES = {
    "lifecycle_outbox": ("events", "event_id"),
    "lifecycle_consumer_cursors": ("consumers", "consumer_id"),
    "lifecycle_dead_letters": ("dead_letters", "consumer_id, event_id"),
}


class PostgresHarness(Harness):
    name = "postgres"

    def __init__(self, deployment, outbox):
        super().__init__()
        self.pg, self._postgres = deployment, outbox.postgres
        self.clock = self.local_clock = MovableClock()
        self.clock.freeze()
        self.store = SimpleNamespace(tenant=self._tenant, maintenance=self._postgres.maintenance)

    def _tenant(self, tenant_id):
        """Add what the suite needs for setting up and inspecting. `append` runs the writer's own SQL."""
        store = self._postgres.tenant(tenant_id)
        query = store.transactions

        def append(change, transaction):
            values = {**asdict(change), "prior_status": change.prior_status.value}
            statement = f"WITH change AS (SELECT %(deleted_at)s AS deleted_at), {APPEND} SELECT * FROM event"
            (row,) = query(statement, transaction, id_prefix=id_prefix(change.event_type), **values)
            return event_of({**values, **row, "tenant_id": tenant_id})

        def audit_rows(code=None):
            rows = query("SELECT * FROM OUTBOX.audit WHERE tenant_id = %(tenant)s ORDER BY audit_id DESC")
            return [AuditRecord.model_construct(**row) for row in rows if code in (None, row["code"])]

        store.stream.append = append
        ports = {name: getattr(store, name) for name in store.__slots__}
        return SimpleNamespace(**ports, part={MongoAuditLog: SimpleNamespace(rows=audit_rows)}.get)

    def _store_with(self, _clock):
        return self.store

    def now(self):
        return self.pg.sql("SELECT now()")[0]

    def advance(self, delta):
        self.step_server_clock_back(-delta)
        self.clock.advance(delta)

    def step_server_clock_back(self, delta):
        updates = self.pg.sql(
            """SELECT format('UPDATE %%s SET %%2$I = %%2$I + %%L', attrelid::regclass, attname, %s::interval)
            FROM pg_attribute JOIN pg_class c ON c.oid = attrelid WHERE relnamespace = 'outbox'::regnamespace
            AND relkind = 'r' AND atttypid = 'timestamptz'::regtype AND attname <> 'deleted_at'""",
            delta,
        )
        self.pg.sql(";".join(updates))

    def raw(self, collection):
        table, key = TABLES[collection]
        statement = f"SELECT *, concat_ws('|', tenant_id, {key}) AS _id FROM outbox.{table} ORDER BY _id"
        rows = self.pg.admin.cursor(row_factory=dict_row).execute(statement)
        return [{name: value for name, value in row.items() if name != "row_key"} for row in rows]  # It is generated.

    def change(self, collection, identity, **fields):
        table, key = TABLES[collection]
        self.pg.sql(f"ALTER TABLE outbox.{table} ADD IF NOT EXISTS shade text")
        names = ", ".join(fields).replace("failing", "next_attempt_at")
        record = Jsonb(
            {
                name: value.isoformat() if hasattr(value, "isoformat") else value
                for name, value in zip(names.split(", "), fields.values(), strict=True)
            }
        )
        try:
            assert self.pg.sql(
                f"""UPDATE outbox.{table}
                SET ({names}) = (SELECT {names} FROM jsonb_populate_record(NULL::outbox.{table}, %s))
                WHERE concat_ws('|', tenant_id, {key}) = %s RETURNING 1""",
                record,
                identity,
            )
        except (psycopg.DataError, psycopg.IntegrityError):
            pytest.skip("PostgreSQL's column types and constraints prevent this damage")

    def put_raw(self, collection, document):
        table, fields = TABLES[collection][0], {name: value for name, value in document.items() if name != "_id"}
        self.pg.sql(f"ALTER TABLE outbox.{table} ADD IF NOT EXISTS shade text")
        self.pg.sql(
            f"INSERT INTO outbox.{table} ({','.join(fields)}) VALUES ({','.join(['%s'] * len(fields))})",
            *fields.values(),
        )

    remove_raw = expire_now = None
