"""Link an alarm to the work that it is about."""

from __future__ import annotations

from typing import TYPE_CHECKING, assert_never

from outbox_core.engine.telemetry.meters import Alarm, TargetKind

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from outbox_core.engine.telemetry.meters import Target
    from outbox_core.flower.base import Page
    from outbox_core.telemetry.metrics import ActiveAlarm

_CONSUMER_ALARMS = (Alarm.CONSUMER_STOPPED, Alarm.CONSUMER_DEAD_LETTER, Alarm.UNKNOWN_LIFECYCLE_EVENT)


def alarm_links(page: Page, alarm: ActiveAlarm, task_names: Container[str]) -> dict[str, str]:
    """Return URLs by their captions, the most specific first."""
    of_target = [_link_of_target(page, alarm.target)] if alarm.target else []
    return dict((*of_target, *_links_of_subject(page, alarm, task_names)))


def _link_of_target(page: Page, target: Target) -> tuple[str, str]:
    match target.kind:
        case TargetKind.TASK | TargetKind.HELD_TASK:
            return "Show the task", page.task_url(target.id, target.tenant_id)
        case TargetKind.EFFECT:
            return "Show the work", page.link("effect", id=target.id)
        case TargetKind.TASK_NAME:
            return "Show the tasks", page.link("tasks", name=target.id, tenant="")
        case TargetKind.EVENT:
            return "Show the event", page.link("event", tenant=target.tenant_id, id=target.id)
        case TargetKind.EXAMPLE:
            return "Find the example", page.link("tasks", search=target.id, tenant="")
        case _:
            assert_never(target.kind)


def _links_of_subject(page: Page, alarm: ActiveAlarm, task_names: Container[str]) -> Iterator[tuple[str, str]]:
    name = alarm.subject.partition(":")[2]
    if alarm.alarm == Alarm.FAILED_CHECK and name in task_names:
        yield f"All calls of {name}", page.link("tasks", name=name, tenant="")
    elif alarm.alarm == Alarm.UNCONSUMED_QUEUE:
        yield "Show the tasks", page.link("tasks", queue=alarm.subject, state="waiting", tenant="")
    elif alarm.alarm == Alarm.DEAD_EVENT:
        yield "Show the events", page.link("dead", kind="event", tenant=alarm.subject)
    elif alarm.alarm == Alarm.UNREADABLE_SUBSCRIPTION:
        yield "Show the subscriptions", page.link("subscriptions", tenant=alarm.subject)
    elif alarm.alarm == Alarm.UNREADABLE_SCHEDULE:
        yield "Show the schedules", page.link("schedules", tenant="")
    elif alarm.alarm in _CONSUMER_ALARMS:
        yield "Show the consumers", page.link("consumers", tenant="")
