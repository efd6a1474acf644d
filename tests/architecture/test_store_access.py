"""Code reaches stored data through stores, whose calls across tenants are listed."""

import re
from pathlib import Path

import pytest

from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.retention.store.pruning import MongoRetention
from outbox_core.telemetry.metrics import MetricsStore
from tests.harness.faults import port_methods

pytestmark = pytest.mark.promise("L21")

PACKAGE = Path(__file__).parents[2] / "outbox_core"


def test_the_calls_of_retention_and_demand_that_span_tenants_are_listed():
    assert set(port_methods(MongoRetention)) == {
        "to_review",  # Ids, names and times. Each task is then changed through its tenant's handle.
        "chords_to_review",  # Ids alone, and likewise.
        "remove_erased_progress",  # It returns nothing, and removes only what an erasure has left.
        "event_tenants",  # Tenants' names alone.
        "prune_events",  # Only the tenant that is named.
    }
    assert set(port_methods(MongoMetricsStore)) - set(port_methods(MetricsStore)) == {
        "alarms",  # The alarms that the metrics list.
        "demand",  # Names and numbers alone.
        "has_due_schedule",  # Yes or no.
    }


def test_only_stores_name_collections():
    sources = {path.relative_to(PACKAGE).as_posix(): path.read_text("utf-8") for path in PACKAGE.rglob("*.py")}
    naming = {name for name, text in sources.items() if re.search(r"database(\[|\.get_collection\()", text)}
    stores = {name for name in naming if re.search(r"(^|/)(store|schema|mongo|memory)[/.]", name)}
    assert stores
    assert naming - stores == {
        "django/conf.py",  # Its `database` is Django's setting.
        "worker/celery/install.py",  # It hands a collection to the writer of steps.
    }
