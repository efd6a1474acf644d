"""Pending effects, and a way to lose their rows."""

from collections import Counter

from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.subscriptions.bots import Run
from outbox_core.subscriptions.runtime import Runtime
from outbox_core.subscriptions.subscribing import add_subscription
from tests.harness.base import Harness
from tests.harness.examples import subscription
from tests.simulation.play import append, drain_whole

SAID = OperatorRequest(by="ann", why="rows are gone", operation="op-1")
E1, E2 = "acme|e1|s", "acme|e2|s"


def pending(harness: Harness, *event_ids: str) -> tuple[Runtime, Counter[str]]:
    """Leave a pending launch for each event; return surroundings, and what counts the runs of their bot."""
    ran: Counter[str] = Counter()

    def bot(run: Run) -> None:
        ran[run.event.event_id] += 1

    runtime = harness.runtime({"bot": bot})
    add_subscription(harness.acme, subscription("s"))
    append(harness.acme, runtime, *event_ids)
    drain_whole(harness.acme, runtime)
    harness.hints.sent.clear()
    return runtime, ran


def gone(harness: Harness, *effect_ids: str) -> None:
    for effect_id in effect_ids:
        harness.remove_raw("trigger_effects", effect_id)
