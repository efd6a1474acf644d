"""Code reaches stored data through the store's protocols, whose calls across tenants are listed."""

from pathlib import Path

import pytest
from outbox_core.engine.store.handles import EngineMaintenance

from outbox_core.engine.store.maintenance import MongoMaintenance
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.retention.store.events import MongoRetention
from outbox_core.telemetry.metrics import MetricsStore
from tests.harness.faults import port_methods

pytestmark = pytest.mark.promise("L21")

PACKAGE = Path(__file__).parents[2] / "outbox_core"


def modules_naming(name):
    """Return the modules outside `stores/` that contain a name."""
    found = {path.relative_to(PACKAGE) for path in PACKAGE.rglob("*.py") if name in path.read_text("utf-8")}
    return {path.as_posix() for path in found if path.parts[0] != "stores"}


def test_the_calls_of_retention_and_demand_that_span_tenants_are_listed():
    members = {**vars(EngineMaintenance), **vars(MongoMaintenance)}
    assert {name for name, member in members.items() if isinstance(member, property)} == {"leases", "retention"}
    assert set(port_methods(MongoRetention)) == {
        "to_review",  # Ids, names and times. Each task is then changed through its tenant's handle.
        "chords_to_review",  # Ids alone, and likewise.
        "remove_erased_progress",  # It returns nothing, and removes only what an erasure has left.
        "event_tenants",  # Tenants' names alone.
        "prune_events",  # Only the tenant that is named.
    }
    assert set(port_methods(MongoMetricsStore)) - set(port_methods(MetricsStore)) == {
        "demand",  # Names and numbers alone.
        "has_due_schedule",  # Yes or no.
    }


def test_only_the_wiring_names_the_mongodb_store():
    assert modules_naming("Store") == {"wiring.py"}


def test_only_administrative_commands_use_the_drivers_database():
    assert modules_naming("driver_database") == {"cli/opening.py", "operations/health/doctor.py"}
