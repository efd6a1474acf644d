"""Stage, relay and append events directly on a store."""

from outbox_core.engine.keys.staged import StagedKey
from outbox_core.events.append import append_events, new_event
from outbox_core.events.model import Event, TenantEvent
from outbox_core.events.staged_events import staging_calls
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.store.staged import MongoStagedEvents
from outbox_core.events.transaction import store_events
from outbox_core.tasks.sending.staged_calls import relay_staged

ACME = StagedKey("acme")


def named(harness, name, **fields):
    return new_event(harness.runtime().entropy, type="order", event_id=name, **fields)


def stage(harness, *names, tenant="acme", **fields):
    store = harness.store.tenant(tenant)
    with store.transactions.begin() as transaction:
        events = [named(harness, name, **fields) for name in names]
        store.part(MongoStagedEvents).add(staging_calls(tenant, harness.runtime(), events), transaction)
        transaction.commit()


def log_of(harness, tenant="acme"):
    entries = harness.store.tenant(tenant).part(MongoEventLog).read_after(0, 10_000)
    return [entry.event_id for entry in entries if isinstance(entry, Event)]


def relay_all(harness, *keys):
    remaining = relay_staged(harness.store, harness.runtime(), keys or [ACME])
    while remaining:
        remaining = relay_staged(harness.store, harness.runtime(), remaining, is_retry=True)


def append(harness, name):
    append_events(harness.acme, harness.runtime(), [named(harness, name)])


def publish(harness, name):
    store_events(harness.store, harness.runtime(), [TenantEvent("acme", named(harness, name))], None)
