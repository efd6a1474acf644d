"""The doctor says that `install` is needed only for the subscriptions and consumers that are in use."""

from dataclasses import replace

import pytest

from outbox_core import Match
from outbox_core.events.store.model import DeclarationState
from outbox_core.operations.health.doctor import Doctor
from outbox_core.subscriptions.store.declarations import MongoDeclarations
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.registry import Dependencies
from tests.harness.lifecycle import register
from tests.harness.surroundings import as_observed

pytestmark = pytest.mark.promise("T26")

NEEDED = "`install` is still needed for subscriptions or consumers"
REMOVABLE = "`install` can be removed"


def going_back(outbox):
    plain_code = Dependencies(durable=(), features={}, settings=[])
    results = dict(Doctor(outbox, "worker", lambda _: [], code=plain_code).results())
    return results["going back"].text


@pytest.mark.parametrize(
    ("state", "expected"), [("waiting", NEEDED), ("active", NEEDED), ("ended", REMOVABLE), ("removed", REMOVABLE)]
)
def test_a_declared_subscription_counts_until_it_has_ended(app, state, expected):
    app.task(name="confirm", on=Match(types=["placed"]))(lambda _event: None)
    app.outbox.declare_subscriptions()
    declarations = app.outbox.store.part(MongoDeclarations)
    assert declarations.put(replace(declarations.all()["confirm"], state=DeclarationState(state)))
    assert going_back(app.outbox) == expected


def test_a_tenants_subscription_counts_until_it_is_removed(app, echo):
    app.outbox.subscribe("acme", "orders", echo, types=["placed"])
    assert going_back(app.outbox) == NEEDED
    app.outbox.tenant("acme").part(MongoSubscriptions).remove("orders")
    assert going_back(app.outbox) == REMOVABLE


def test_consumers_count_until_all_are_retired(app):
    tenants = [app.outbox.tenant(name) for name in ("acme", "beta")]
    for tenant in tenants:
        register(tenant, "search")
    for tenant in tenants:
        assert going_back(app.outbox) == NEEDED
        as_observed(tenant).consumers.retire("search", "ada", "test")
    assert going_back(app.outbox) == REMOVABLE
