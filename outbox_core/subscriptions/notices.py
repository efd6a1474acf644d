"""Tell operators about events that suggest a mistake: a type that nothing matches, a loop or a `run_id`.

An event's `run_id` can keep it from other subscribers than the one that has published it.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from difflib import get_close_matches
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.model.causes import MAX_DEPTH, read_cause
from outbox_core.engine.model.effect import BOARD
from outbox_core.engine.telemetry.meters import Alarm, Target, TargetKind
from outbox_core.events.model import Event
from outbox_core.events.subscriptions import mismatch
from outbox_core.tasks.display import one_line
from outbox_core.tasks.registry import handlers_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from outbox_core.common.checks import Checks
    from outbox_core.events.model import LogEntry, NewEvent
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.subscriptions.matching import MatchedEvents
    from outbox_core.subscriptions.runtime import Runtime

MAX_TYPES = 1_000
"""Types come from applications and their senders, so only this many are checked."""

_log = logging.getLogger("outbox.drain")


def report_drained(runtime: Runtime, entries: Sequence[LogEntry], matched: MatchedEvents) -> None:
    """Report on a batch whose cursor has moved. This needs no command."""
    events = [entry for entry in entries[: matched.length] if isinstance(entry, Event)]
    _report_new_types(runtime, events, matched)
    for event in events:
        if event.trace:
            _report_long_chain(runtime, event)
        if event.attributes.run_id and event.attributes.source != BOARD:
            report_run_id(runtime.checks, event, matched.context.enabled)


def with_nearest(event_type: str, declared: Collection[str]) -> str:
    """Name a type, and the declared type that may have been meant."""
    shown = one_line(event_type)
    by_folded = {name.casefold(): name for name in declared}
    nearest = get_close_matches(shown.casefold(), by_folded, n=1)
    if not nearest:
        return repr(shown)
    return f"{shown!r} (the nearest declared type is {one_line(by_folded[nearest[0]])!r})"


def _report_new_types(runtime: Runtime, events: Sequence[Event], matched: MatchedEvents) -> None:
    seen = runtime.drained_types
    skipped = dict(matched.skips)
    new = [event for event in events if event.attributes.type not in seen and event.seq not in skipped]
    if not new:
        return
    matches = [match for subscription in matched.context.enabled for match in subscription.matches]
    declared = {name for match in matches for name in match.types}
    expected = declared | {effect.attributes.type for effect in matched.effects if effect.attributes}
    for event in new:
        event_type = event.attributes.type
        if event_type in seen or len(seen) >= MAX_TYPES:
            continue
        seen.add(event_type)
        if event_type not in expected and event.attributes.source != BOARD:
            _log.warning(
                "tenant %s: no subscription matched the event type %s; `outbox events list` shows its events; "
                "ignore this if the type is only used with follow_events",
                event.tenant_id,
                with_nearest(event_type, declared),
            )


def _report_long_chain(runtime: Runtime, event: Event) -> None:
    cause = event.cause
    if cause is None or cause.depth < MAX_DEPTH:
        return
    text = (
        f"a chain of events is more than {MAX_DEPTH} deep, so subscription {cause.subscription} may be in a loop; "
        f"see `outbox events show --tenant {event.tenant_id} {event.event_id}`"
    )
    target = Target(TargetKind.EVENT, event.event_id, event.tenant_id)
    runtime.meters.alarm(Alarm.LONG_EVENT_CHAIN, event.tenant_id, text, target)
    if runtime.log_throttle.is_time(f"long chain {event.tenant_id}", runtime.clock.monotonic()):
        _log.error("tenant %s: %s", event.tenant_id, text)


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
