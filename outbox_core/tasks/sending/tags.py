"""Decide which tags a new call has: those that it is given, its task's, and those of the task that makes it.

A call with too many tags that is stored regardless keeps the inherited keys, and as many of its own as fit. The tags of
its task's attribute are dropped first. A link, a chord's body and an undo are always stored.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.ids import OWN_TASKS
from outbox_core.common.tags import MAX_TAGS, TAGS, require_tags, tags_trace
from outbox_core.engine.model.effect import ACCUMULATE, MAP, STARMAP
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.plans import follow_ons, options_of, unfold
from outbox_core.tasks.canvas.signatures import first_durable, walk
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.internals import is_unread_generator
from outbox_core.tasks.threads import acting_for_tags, current_origin, inherited_tags

if TYPE_CHECKING:
    from collections.abc import Iterator

OWN_TAGS = "outbox_own_tags"
"""An internal option with a signature's own tags, because Celery replaces its option `tags` with that of its canvas."""

HEADER_TAGS = "outbox_header_tags"
"""An internal option of a chord's body with the tags of the header. Any other value of a key is preferred."""

SENT_TAGS = "outbox_tags"
"""The header with the tags of a broker message, which asks a worker to store it."""

TOO_MANY_TAGS = f"a call has at most {MAX_TAGS} tags, including those of its caller, its canvas and its task"


def has_tags(task_name: str) -> bool:
    """Return whether a task's calls have tags. Of the outbox's own tasks, only one can be a part of a canvas."""
    return task_name == ACCUMULATE or not OWN_TASKS.match(task_name)


def check_tags(task: Any, options: Mapping[str, Any]) -> None:
    """Fail a check for each dict of tags in a call's options that cannot be indexed."""
    for problem in tag_problems(options):
        _fail_check(task, problem)


def tag_problems(options: Mapping[str, Any]) -> Iterator[str]:
    """Describe each dict of tags in these options that cannot be indexed."""
    for tags in _given_dicts(options):
        try:
            require_tags(tags)
        except InvalidInputError as error:
            yield str(error)


def _declared_tags(task: Any) -> Mapping[str, str]:
    return getattr(task, "outbox_tags", {})


def trace_of_tags(
    task: Any, kwargs: Mapping[str, Any], options: Mapping[str, Any], *, is_unique: bool
) -> dict[str, str]:
    """Return what a call's tags add to its trace context.

    A unique call inherits none, because other callers may depend on it.
    """
    if not has_tags(task.name):
        return {}
    declared = _declared_tags(task)
    given = given_tags(options)
    if task.name in {MAP, STARMAP}:
        declared = _declared_tags(task.app.tasks.get(kwargs["task"]["task"]))
        given |= given_tags(options_of(kwargs["task"]))
    inherited = {} if is_unique else inherited_tags()
    if not (inherited or given or is_unique) and acting_for_tags.get() is None and current_origin().tags:
        problem = f"task {task.name} is called from a thread that lacks the tags of the running task"
        checks_of(task.app).report(Check.TAGS_NOT_INHERITED, task.name, problem)
    tags = {**inherited, **declared, **given}
    if len(tags) > MAX_TAGS:
        tags = _in_order_of_keeping(task, tags, given)
    return tags_trace(tags, {*declared, *given}) if tags else {}


def _in_order_of_keeping(task: Any, tags: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Fail the check for too many tags, and put first those to keep.

    The inherited keys come first, so that the call is still cancelled and erased with its caller. The tags that a task
    declares come last, even if inherited.
    """
    _fail_check(task, TOO_MANY_TAGS)
    declared = {tag for one in list(task.app.tasks.values()) for tag in _declared_tags(one).items()}
    of_calls = {key: value for key, value in tags.items() if key in given or (key, value) not in declared}
    return {**of_calls, **tags}


def given_tags(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the valid tags in a call's options."""
    given: dict[str, str] = {}
    for tags in _given_dicts(options):
        with suppress(InvalidInputError):  # `check_tags` reports it.
            given |= require_tags(tags)
    return given


def holds_tags(signature: dict[str, Any]) -> bool:
    """Return whether a signature has tags, or one that it contains, that follows it or whose chord it is in."""
    every = map(options_of, unfold([signature]))
    return any(_given_dicts(options) or (options.get("chord") and holds_tags(options["chord"])) for options in every)


def _given_dicts(options: Mapping[str, Any]) -> list[Mapping[Any, Any]]:
    """A stamp or a value of another type is the application's own."""
    if TAGS not in options or TAGS in (options.get("stamped_headers") or ()):
        return []
    return [
        tags for tags in (options.get(HEADER_TAGS), options[TAGS], options.get(OWN_TAGS)) if isinstance(tags, Mapping)
    ]


def with_sent_tags(app: Any, name: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a call that is sent as a message, and check that no durable task loses their tags.

    A task that is called by name may be durable in its own service, so its tags are added to the headers. A worker then
    stores the call, and ignores later ones with its id.
    """
    tags = given_tags(options)
    if not tags:
        return options
    later = first_durable(app, follow_ons(options))
    if later and not given_tags(later["options"]):
        problem = f"task {later['task']} does not inherit the tags of {name}, which is sent as a broker message"
        checks_of(app).report(Check.TAGS_NOT_INHERITED, later["task"], problem)
    if options.get("task_type"):
        return options
    return {**options, "headers": {**(options.get("headers") or {}), SENT_TAGS: tags}}


def received_tags(headers: Mapping[str, Any], properties: Mapping[str, Any]) -> Mapping[str, object]:
    """Return the tags of a broker message as they were sent, if they are valid. Others are the application's own."""
    for tags in (properties.get(TAGS, {}), headers.get(SENT_TAGS, {})):
        if given_tags({"stamped_headers": headers.get("stamped_headers"), TAGS: tags}):
            return dict(tags)
    return {}


def report_tags(app: Any, task_name: str, problem: str) -> None:
    """Warn of tags that are left out, without ever raising."""
    checks_of(app).report(Check.INVALID_TAGS, task_name, f"task {task_name}: {problem}")


def _fail_check(task: Any, problem: str) -> None:
    """An undo or a chord's body was accepted earlier, and must run."""
    checks = checks_of(task.app)
    attempt = current_attempt.get()
    fail = checks.report if attempt and OWN_TASKS.match(attempt.task.name) else checks.fail
    fail(Check.INVALID_TAGS, task.name, f"task {task.name}: {problem}")


@contextmanager
def keeping_own_tags(app: Any, canvas: Any, options: Mapping[str, Any]) -> Iterator[None]:
    """Let the durable tasks of a canvas keep their own tags while it is sent with others."""
    has_canvas_tags = TAGS in options or TAGS in canvas.options
    tagged = list(_tagged_parts(app, canvas)) if has_canvas_tags else []
    for part in tagged:
        part["options"][OWN_TAGS] = part["options"][TAGS]
    try:
        yield
    finally:
        for part in tagged:
            part["options"].pop(OWN_TAGS, None)


def _tagged_parts(app: Any, canvas: Any) -> Iterator[Any]:
    for part in walk(canvas):
        for members in filter(is_unread_generator, part["kwargs"].values()):
            list(members)  # Otherwise `walk` would read only the first.
        is_tagged = isinstance(part["options"].get(TAGS), Mapping) and OWN_TAGS not in part["options"]
        if is_tagged and part is not canvas and first_durable(app, part) is not None:
            yield part
