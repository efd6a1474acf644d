"""Pending effects for a bot."""

from typing import Any

from outbox_core.common.ids import join_key
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.base import ACME, Harness
from tests.harness.examples import subscription
from tests.simulation.play import append, drain_whole


def owed(harness: Harness, *event_ids: str, **rule: Any) -> list[str]:
    """Leave one pending row for each event, for the bot `bot`; return their ids."""
    store, runtime = harness.acme, harness.runtime()
    if not harness.raw("trigger_subscriptions", tenant_id=ACME):
        add_subscription(store, subscription("s", **rule))
    append(store, runtime, *event_ids)
    drain_whole(store, runtime)
    return [join_key(ACME, event_id, "s") for event_id in event_ids]
