"""Notice an event whose `run_id` keeps it from other subscribers than the one that has published it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.model.causes import read_cause
from outbox_core.events.subscriptions import mismatch
from outbox_core.tasks.registry import handlers_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.common.checks import Checks
    from outbox_core.events.model import Event, NewEvent
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.subscriptions.runtime import Runtime


def check_run_id(runtime: Runtime, event: NewEvent) -> None:
    """Check an event with a `run_id` against the subscribers that this process has imported."""
    handlers = handlers_of(runtime.tasks).values()
    if detail := _missed(event, filter(None, (handler.declared for handler in handlers))):
        runtime.checks.fail(Check.EVENT_WITH_RUN_ID, event.attributes.type, detail, example=event.event_id)


def report_run_id(checks: Checks, event: Event, subscriptions: Iterable[Subscription]) -> None:
    """Check a drained event with a `run_id` against the stored subscriptions."""
    if detail := _missed(event, subscriptions):
        checks.report(Check.EVENT_WITH_RUN_ID, event.attributes.type, detail, example=event.event_id)


def _missed(event: Event | NewEvent, subscriptions: Iterable[Subscription]) -> str:
    """Describe the first subscription that misses the event, or return ""."""
    attributes = replace(event.attributes, run_id="")
    cause = read_cause(event.trace)
    for subscription in subscriptions:
        is_publisher = cause is not None and cause.subscription == subscription.sub_id
        if not is_publisher and mismatch(subscription, attributes) is None:
            return f"The event {attributes.type!r} has a run_id, and {subscription.bot_id} subscribes to it"
    return ""
