"""The keywords that type checkers know are those that are accepted at run time."""

from dataclasses import fields
from inspect import signature
from typing import get_overloads

from celery import Celery, Task

from outbox_core import DurableTask, Match, durable_task
from outbox_core.engine.model.flow import Flow
from outbox_core.events.append import new_event
from outbox_core.events.keywords import AppendKeywords, MatchKeywords
from outbox_core.tasks.protocols import CallParameters, StepKeywords
from outbox_core.tasks.sending import calls, definition
from outbox_core.workflows.options import StepOptions

SET_BY_CELERY = {
    *("root_id", "parent_id", "group_id", "group_index", "chain", "chord", "reply_to", "origin", "retries"),
    *("stamped_headers", "replaced_task_nesting", "periodic", "periodic_task_name", "result_cls", "task_type"),
}


def keywords(function):
    return {name for name, one in signature(function).parameters.items() if one.kind is one.KEYWORD_ONLY}


def test_the_keywords_of_events():
    assert set(AppendKeywords.__annotations__) == set(signature(new_event).parameters) - {"entropy"}
    assert set(MatchKeywords.__annotations__) == {field.name for field in fields(Match)}


def test_the_options_of_a_step():
    assert set(StepKeywords.__annotations__) == {field.name for field in fields(StepOptions)}


def test_the_options_of_a_call():
    """Those for the broker need no types, because a stored call ignores them."""
    accepted = {*calls._KNOWN, *definition._CALL_OPTIONS, *definition._DURABLE_CALL_OPTIONS, "tags"}
    internal = {*SET_BY_CELERY, calls.RANK, calls.OWN_TAGS, calls.HEADER_TAGS}
    assert keywords(CallParameters.__call__) | set(calls._PUBLISHING) == accepted - internal


def test_the_options_of_a_task():
    """`tags` has no type, because any value but a dict is the application's own."""
    attributes = {name for name, value in vars(DurableTask).items() if isinstance(value, str | int | None)}
    accepted = {
        *(name for name in attributes if not name.startswith(("_", "outbox_"))),
        *(field.name for field in fields(Flow) if field.init),
        *(*definition._TASK_OPTIONS, *definition._CELERY_TASK_OPTIONS, "on", "versions"),
    }
    celerys = {*vars(Task), *signature(Celery._task_from_fun).parameters, "retry_kwargs"}
    typed = keywords(get_overloads(durable_task)[-1])
    assert accepted <= typed <= accepted | celerys
