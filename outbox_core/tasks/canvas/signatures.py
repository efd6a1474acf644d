"""Read nested Celery signatures, whether they are objects or the dicts of a decoded message."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from celery.utils.functional import maybe_list

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.engine.limits.lasting import held_limit_text
from outbox_core.engine.limits.quotas import LASTING
from outbox_core.engine.workflows.chord_writes import ChordMember
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.internals import is_unread_generator
from outbox_core.tasks.task import is_durable

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

CHORD_MARK = "outbox_chord"
"""The option of a chord's body that tells the members to report to the outbox instead of the result backend."""

SOLE_MEMBER = "outbox_sole_member"
"""The option that marks the chord of a `step.call` of one task. The first argument of its body is the caller's id."""

HELD_KEYS = "outbox_held_keys"
"""The option of a chord's body that lists the ordering keys and lasting limits of the tasks that wait for it."""

WITHIN_KEYS = "outbox_within_keys"
"""The option of an undo that lists the ordering keys which are held for it, so that it does not wait for them."""

FOLLOW_ON_OPTIONS = ("link", "link_error", "chain")
CANVASES = {"chain", "group", "chord"}
CHUNKS = "celery.chunks"
MAPS = ("celery.map", "celery.starmap", CHUNKS)

CONTAINERS = {"chain": ("tasks",), "group": ("tasks",), "chord": ("header", "body")}
"""The keywords that hold the parts of each kind of canvas."""


class ChordMark(NamedTuple):
    """Identifies a stored chord. `queue` is the stored queue in which its checks run."""

    chord_id: str
    tenant_id: str
    queue: str


def chord_mark(body: Mapping[str, Any] | None) -> ChordMark | None:
    """Return the mark of a chord's body, or None if the result backend counts its members."""
    mark = body["options"].get(CHORD_MARK) if body else None
    return ChordMark(*mark) if mark else None


def walk(signatures: Any) -> Iterator[Any]:
    """Yield each signature, everything that it contains, and the rest of its chain.

    Of a generator that has not been consumed, only the first item is read.
    """
    if is_unread_generator(signatures):
        signatures = next(iter(signatures), None)
    for signature in _as_list(signatures):
        yield signature
        for name in CONTAINERS.get(signature.get("subtask_type"), ()):
            yield from walk(signature["kwargs"].get(name))
        yield from walk(signature.get("options", {}).get("chain"))


def _as_list(signatures: Any) -> Any:
    if isinstance(signatures, dict):
        return [signatures]
    return signatures if isinstance(signatures, list | tuple) else ()


def shallow_copy(signature: Any) -> Any:
    """Return a signature of the same class with its own `kwargs` and `options`. Unlike `clone`, it shares its parts."""
    copy = dict.__new__(type(signature))
    dict.update(copy, signature, kwargs=dict(signature["kwargs"]), options=dict(signature["options"]))
    if hasattr(signature, "__dict__"):
        vars(copy).update(vars(signature))
    return copy


def task_of(app: Any, signature: Mapping[str, Any]) -> Any:
    """Return the task that a signature calls, directly or for each item of a map. None if it is unknown here."""
    if signature["task"] in MAPS:
        signature = signature["kwargs"]["task"]
    return app.tasks.get(signature["task"])


def require_mappable(task: Any) -> None:
    """Raise InvalidInputError if map, starmap and chunks cannot call a task."""
    if task.outbox_flow.batch:
        raise InvalidInputError(
            f"task {task.name} is a batch task, which map, starmap and chunks cannot call; use a group"
        )
    if task.outbox_flow.limit:
        raise InvalidInputError(
            f"task {task.name} has a Limit, which map, starmap and chunks would not obey; use a group"
        )
    if options := [name for name in ("concurrency", "ordering_key") if getattr(task.outbox_flow, name)]:
        checks_of(task.app).fail(Check.MAP_IGNORES_OPTIONS, task.name, f"task {task.name} has {' and '.join(options)}")


def tasks_in(signature: Any) -> Iterator[Any]:
    """Yield the signature of each task in a canvas, in order, or else the signature itself."""
    if signature.get("subtask_type") not in CANVASES:
        yield signature
        return
    for name in ("tasks", "header", "body"):
        parts = signature["kwargs"].get(name) or ()
        for part in [parts] if isinstance(parts, dict) else parts:
            yield from tasks_in(part)


def first_durable(app: Any, signatures: Any) -> Any:
    """Return the first signature of a durable task, or None."""
    for signature in walk(signatures):
        if is_durable(task_of(app, signature)) or signature["options"].get("durable"):
            return signature
    return None


def serializer_of(app: Any, body: Mapping[str, Any]) -> str:
    """Return the serializer of the first task in a chord's body, which is the one that receives the results."""
    for signature in walk(body):
        if signature.get("subtask_type") not in CONTAINERS:
            task = task_of(app, signature)
            return str(signature["options"].get("serializer") or getattr(task, "serializer", app.conf.task_serializer))
    return str(app.conf.task_serializer)


def chord_members(signatures: Any) -> Iterator[tuple[ChordMark, ChordMember, Any]]:
    """Yield each task in these signatures that a stored chord waits for, with that chord's mark and body."""
    for signature in walk(signatures):
        options = signature["options"]
        mark = chord_mark(options.get("chord"))
        if mark and options.get("task_id") and signature.get("subtask_type") not in CONTAINERS:
            yield mark, ChordMember(mark.chord_id, options["task_id"]), options["chord"]


def held_keys(options: Mapping[str, Any]) -> list[str]:
    """Return the HELD_KEYS of the tasks that wait for a call with these options, also through other chords."""
    keys = list(options.get(HELD_KEYS) or ())
    for signature in walk([*_as_list(options.get("chain")), *_as_list(options.get("chord"))]):
        keys += held_keys({**signature["options"], "chain": None})
    return keys


def refuse_held_limit(app: Any, signatures: Any, held: Collection[str]) -> None:
    """Raise InvalidInputError if a task in these signatures has a lasting limit whose key is `held`."""
    for signature in walk(signatures) if any(key.startswith(LASTING) for key in held) else ():
        task = app.tasks.get(signature["task"])
        quota = task.outbox_flow.lasting if is_durable(task) else None
        if quota and quota.key in held:
            raise InvalidInputError(held_limit_text(task.name, quota))


def inherit_headers(signatures: Any, headers: Mapping[str, Any]) -> None:
    """Give the tasks in these signatures, and their error links, the headers that they do not set themselves."""
    for signature in walk(signatures) if headers else ():
        options = signature["options"]
        if signature.get("subtask_type") not in CONTAINERS:
            options["headers"] = {**headers, **(options.get("headers") or {})}
        inherit_headers(options.get("link_error"), headers)


def inherit_scheduled_for(app: Any, signatures: Any, scheduled_for: object) -> None:
    """Give the durable tasks in these signatures the time of an occurrence, in a form that any serializer accepts."""
    if not isinstance(scheduled_for, datetime):
        return
    stored = {"__type__": "datetime", "__value__": scheduled_for.isoformat()}
    for signature in _as_list(signatures):
        options = signature["options"]
        parts = [signature["kwargs"].get(name) for name in CONTAINERS.get(signature.get("subtask_type"), ())]
        for part in parts:  # `walk` would read only the first item of a generator.
            inherit_scheduled_for(app, part, scheduled_for)
        if not parts and options.get("durable", is_durable(task_of(app, signature))):
            options["headers"] = {"scheduled_for": stored, **(options.get("headers") or {})}


def with_tenant(app: Any, options: Mapping[str, Any], tenant_id: str) -> dict[str, Any]:
    """Return options whose durable follow-on tasks name a tenant, because an ordinary task cannot pass it on."""
    copied = dict(options)
    for name in FOLLOW_ON_OPTIONS:
        if options.get(name):
            copied[name] = [_signature_with_tenant(app, one, tenant_id) for one in maybe_list(options[name])]
    return copied


def _signature_with_tenant(app: Any, signature: Mapping[str, Any], tenant_id: str) -> dict[str, Any]:
    kwargs = dict(signature["kwargs"])
    for name in CONTAINERS.get(signature.get("subtask_type", ""), ()):
        if isinstance(kwargs.get(name), dict):
            kwargs[name] = _signature_with_tenant(app, kwargs[name], tenant_id)
        elif kwargs.get(name):
            kwargs[name] = [_signature_with_tenant(app, one, tenant_id) for one in kwargs[name]]
    options = with_tenant(app, signature["options"], tenant_id)
    if is_durable(task_of(app, signature)) or options.get("durable"):
        options.setdefault("tenant", tenant_id)
    return {**signature, "kwargs": kwargs, "options": options}
