"""Link an alarm to the work that it is about. An alarm stores only its subject and its text, so these are parsed."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from outbox_core.telemetry.meters import Alarm

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from outbox_core.flower.base import Page
    from outbox_core.telemetry.metrics import ActiveAlarm

_CONSUMER_ALARMS = (Alarm.CONSUMER_STOPPED, Alarm.CONSUMER_DEAD_LETTER, Alarm.UNKNOWN_LIFECYCLE_EVENT)


def alarm_links(page: Page, alarm: ActiveAlarm, task_names: Container[str]) -> dict[str, str]:
    """Return URLs by their captions, the most specific first."""
    return dict((*_links_of_text(page, alarm.text), *_links_of_subject(page, alarm, task_names)))


def _links_of_text(page: Page, text: str) -> Iterator[tuple[str, str]]:
    if found := re.search(r"`outbox tasks show (\S+) --tenant (\S+)`", text):
        yield "Show the task", page.task_url(found[1], found[2])
    elif found := re.fullmatch(r"task .+\[(\S+)\] waits for it", text):
        yield "Show the task", page.task_url(found[1], "")
    elif found := re.fullmatch(r"effect (.+) waits for it", text):
        yield "Show the work", page.link("effect", id=found[1])
    elif found := re.search(r"`outbox tasks list --name (\S+)`", text):
        yield "Show the tasks", page.link("tasks", name=found[1], tenant="")
    elif found := re.search(r"`outbox events show --tenant (\S+) (.+)`", text):
        yield "Show the event", page.link("event", tenant=found[1], id=found[2])
    elif found := re.search(r"\(for example in (.+?)\)\. ", text):
        yield "Find the example", page.link("tasks", search=found[1], tenant="")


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
