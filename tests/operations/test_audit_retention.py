"""Pruning of audit records."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest

from outbox_core import ConfigurationError, Outbox, Start
from outbox_core.common.limits import DONE_TTL, Limits
from outbox_core.engine.run.pruning import Pass
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.observers.ticks import prune_audit
from outbox_core.operations.audit import repair_tenant
from outbox_core.settings import Settings, load_settings
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.harness.surroundings import as_observed
from tests.operations.missing_rows import E1, SAID, gone, pending

pytestmark = pytest.mark.promise("O15")
DAY = timedelta(days=1)


def prune(harness):
    runtime = replace(harness.runtime(), limits=Limits(prune_batch=2))
    prune_audit(as_observed(harness.store), runtime, Pass("lifecycle.audit"), DONE_TTL)


def register(harness, tenant, *names):
    for name in names:
        as_observed(harness.store.tenant(tenant)).consumers.register(name, Start.BEGINNING, "ann")


def test_only_old_records_are_pruned_in_batches(harness):
    register(harness, "acme", "a", "b", "c", "d", "e")
    register(harness, "other", "a")
    harness.advance(2 * DAY)
    register(harness, "acme", "new")
    harness.advance(6 * DAY)
    maintenance = as_observed(harness.store).maintenance
    assert [maintenance.audit_tenants(after, 1) for after in ("", "acme", "other")] == [["acme"], ["other"], []]
    assert maintenance.prune_audit("acme", DONE_TTL, 2) == 2
    assert len(harness.raw("run_audit")) == 5
    prune(harness)
    assert [record["subject"] for record in harness.raw("run_audit")] == ["new"]


def test_records_written_after_pruning_get_new_keys(harness):
    consumers = as_observed(harness.acme).consumers
    register(harness, "acme", "a", "b")
    harness.advance(8 * DAY)
    for _ in range(2):
        consumers.retire("a", "ann", "")
        register(harness, "acme", "a")
        prune(harness)
    assert len(harness.acme.part(MongoAuditLog).rows()) == 4


@pytest.mark.parametrize(("age", "counted"), [(6 * DAY, "settled"), (DONE_TTL + timedelta(minutes=1), "left")])
def test_the_shortest_retention_does_not_bring_back_a_discarded_effect(harness, age, counted):
    pending(harness, "e1")
    harness.change("trigger_effects", E1, state="failed", updated_at=harness.now())
    with harness.acme.transactions.begin() as transaction:
        harness.acme.part(MongoAdministeredEffects).discard(transaction, [E1], SAID)
        transaction.commit()
    gone(harness, E1)
    harness.advance(age)
    prune(harness)
    assert bool(harness.raw("run_audit")) == (counted == "settled")
    report = repair_tenant(harness.acme, harness.runtime(), SAID)
    assert (report.proven, report.rows, harness.raw("trigger_effects")) == (True, {counted: 1}, [])


@pytest.mark.parametrize(("setting", "left"), [({}, 2), ({"audit_retention": "7d"}, 0)])
def test_nothing_is_pruned_unless_it_is_set_and_pauses_stay(mongo_harness, mongo_server, setting, left):
    settings = Settings(mongo_url=mongo_server.url, mongo_db=mongo_harness.database.name, **setting)
    with closing(Outbox.from_settings(settings)) as outbox:
        outbox.pause_bot("bot", by="ann", why="upgrade")
        register(mongo_harness, "acme", "a")
        assert as_observed(mongo_harness.store).maintenance.audit_tenants("", 10) == ["*", "acme"]
        mongo_harness.advance(8 * DAY)
        outbox.prune_more("lifecycle.audit", None, ["*"])
        assert len(mongo_harness.raw("run_audit")) == (left or 1)
        outbox.prune()
        assert len(mongo_harness.raw("run_audit")) == left
        assert len(outbox.paused()) == 1


@pytest.mark.parametrize("text", ["30", "6d", "forever", "1y", "999999d"])
def test_an_unclear_or_short_retention_is_refused(monkeypatch, text):
    monkeypatch.setenv("OUTBOX_AUDIT_RETENTION", text)
    with pytest.raises(ConfigurationError, match=r"OUTBOX_AUDIT_RETENTION.*for example 365d$"):
        load_settings()
