"""Pruning of audit records on PostgreSQL."""

from datetime import timedelta

import pytest

from outbox_core.common.limits import Limits
from tests.observers.postgres.harness import PostgresHarness

pytestmark = pytest.mark.promise("O15")


def test_only_old_records_are_pruned_and_only_if_it_is_set(pg):
    clock = PostgresHarness(pg, pg.outbox)
    pg.delete(*range(5))
    pg.delete("theirs", tenant="other")
    clock.advance(timedelta(days=2))
    pg.delete("new")
    clock.advance(timedelta(days=6))
    pg.outbox.prune()
    assert pg.written() == [7, 7, 7]
    maintenance = pg.outbox.postgres.maintenance
    assert [maintenance.audit_tenants(after, 1) for after in ("", "acme", "other")] == [["acme"], ["other"], []]
    assert maintenance.prune_audit("acme", timedelta(days=7), 2) == 2
    clock.advance(timedelta(hours=7))
    pg.open(audit_retention="7d", limits=Limits(prune_batch=2)).prune()
    assert pg.sql("SELECT subject FROM outbox.audit") == ["new"]
    assert pg.written() == [7, 7, 1]
