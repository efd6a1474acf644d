"""Convert the arguments and options of `apply_async` to a stored call, refusing what cannot be honoured."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from celery.utils.functional import maybe_list

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.django_schemas import SCHEMA_HEADER
from outbox_core.common.ids import TASKS, as_id, is_built_in, require_event_id, require_id, task_bot_id
from outbox_core.engine.keys.named import Named
from outbox_core.engine.keys.turns import KEYLESS
from outbox_core.engine.limits.lasting import KEY_AFTER_PERMIT, has_key_and_permit
from outbox_core.engine.model.causes import trace_of_call
from outbox_core.engine.model.chunks import MOVED_BYTES
from outbox_core.engine.model.deadlines import deadline_of
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import MAX_PRIORITY, OrderingKey
from outbox_core.errors import InvalidInputError, StrictModeError
from outbox_core.tasks.canvas.limits import refuse_canvas_deadline
from outbox_core.tasks.canvas.placing import place_of_call
from outbox_core.tasks.canvas.signatures import WITHIN_KEYS, chord_members, held_keys, require_mappable, task_of, walk
from outbox_core.tasks.current import current_attempt, current_canvas
from outbox_core.tasks.display import PARAMETERS, masked_parameters
from outbox_core.tasks.headers import INTERNAL_FIELDS, NEW_KEYWORDS, RESERVED_HEADERS, RESULTS_OF
from outbox_core.tasks.ids import new_task_id
from outbox_core.tasks.no_broker import require_broker
from outbox_core.tasks.output.streams import with_writer
from outbox_core.tasks.sending.definition import check_call_options
from outbox_core.tasks.sending.limits import charges_of
from outbox_core.tasks.sending.publishing import Publication
from outbox_core.tasks.sending.routing import SeveralQueuesError, default_queue_of, expected_route, routed
from outbox_core.tasks.sending.tags import HEADER_TAGS, OWN_TAGS, check_tags, trace_of_tags
from outbox_core.tasks.sending.undos import IN_CANVAS, encoded_undo
from outbox_core.tasks.sending.unique import UNIQUE_OPTIONS, check_merging, refuse_unique
from outbox_core.tasks.serialization import encode_call, require_shallow
from outbox_core.tasks.task import is_durable, outbox_of

if TYPE_CHECKING:
    from collections.abc import Container

    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.workflows.chord_writes import ChordMember
    from outbox_core.tasks.task import DurableTask

_REQUEST_FIELDS = {
    **{name: name for name in ("root_id", "parent_id", "group_index", "shadow", "reply_to", "origin", "argsrepr")},
    **{name: name for name in ("kwargsrepr", "ignore_result", "stamped_headers", "periodic_task_name")},
    "replaced_task_nesting": "replaced_task_nesting",
    "group_id": "group",
}
_FOLLOW_ONS = {"link": "callbacks", "link_error": "errbacks", "chain": "chain"}

_PUBLISHING = (
    "producer", "publisher", "connection", "router", "retry", "retry_policy", "delivery_mode", "compression", "declare",
    "exchange", "exchange_type", "routing_key", "mandatory", "immediate", "timeout", "confirm_timeout",
)  # fmt: skip
"""Options for delivering a message to the broker, which a stored call does not need."""

RANK = "outbox_rank"
"""An internal option that sets the stored rank, whatever `priority` means on the broker."""

IS_SENT = "outbox_is_sent"
"""An internal option that marks a call which has come as a message, so that no error can reach its sender."""

_TIME_LIMITS = ("time_limit", "soft_time_limit")
_KNOWN = frozenset({
    *_REQUEST_FIELDS, *_FOLLOW_ONS, *_PUBLISHING, *UNIQUE_OPTIONS,
    "task_id", "tenant", "countdown", "eta", "expires", "retries", "headers", *_TIME_LIMITS, "queue",
    "priority", "serializer", "add_to_parent", "result_cls", "task_type", "ordering_key", "chord", "durable", RANK,
    "periodic", "deadline", "undo", OWN_TAGS, HEADER_TAGS,
})  # fmt: skip
"""Any other option becomes one of the request's `properties`, as in Celery."""

_INLINE_CANVAS_BYTES = 4 * 1024 * 1024
"""Beyond this, the calls of a canvas keep only small values, because they are stored in one transaction."""

_MAX_SECONDS = timedelta(days=36_500).total_seconds()


class ChordResults(NamedTuple):
    """Stands for a chord's results as the first argument of a call, if they are too large to be stored in it."""

    chord_id: str
    is_large: bool = False


def build_call(
    task: DurableTask,
    tenant: object,
    args: Any,
    kwargs: Any,
    options: Mapping[str, Any],
    *,
    chosen_id: bool = False,
    publication: Publication | None = None,
) -> NewTask:
    """Validate and serialize a call, sending `before_task_publish`. Raises InvalidInputError naming the task.

    With `chosen_id`, the caller may wait for the call's `task_id`, so it is not merged into another task.
    """
    try:
        tenant_id = require_id(as_id(tenant), "tenant")
        publication = publication or Publication(task)
        call = _build(task, tenant_id, args or (), kwargs or {}, options, publication, chosen_id=chosen_id)
    except StrictModeError:
        raise
    except SeveralQueuesError as error:
        error.args = (f"task {task.name}: {error}",)
        raise
    except InvalidInputError as error:
        raise InvalidInputError(f"task {task.name}: {error}") from error.__cause__
    return call


def _build(
    task: DurableTask,
    tenant_id: str,
    args: Any,
    kwargs: Any,
    given: Mapping[str, Any],
    publication: Publication,
    *,
    chosen_id: bool,
) -> NewTask:
    _require_argument_types(args, kwargs)
    require_shallow(args, kwargs, given.get("headers"))
    options = routed(task, args, kwargs, given)
    new_keywords = options.pop(NEW_KEYWORDS, None)
    is_sent = options.pop(IS_SENT, False)
    within_keys = options.pop(WITHIN_KEYS, ())
    _check(task, tenant_id, options)
    task_id = as_id(options["task_id"]) if "task_id" in options else new_task_id(task.app)
    due = _due(options)
    request = _request(task.app, options, due)
    embedded = _embedded_signatures(options)

    key = ordering_key(task, args, kwargs, options)
    if key and key.name in within_keys:
        key = None
    _refuse_held_key(key, options, is_undo=bool(within_keys))
    charges = _charges(task, args, kwargs, is_sent=is_sent) if task.outbox_flow.has_charges else ()
    if new_keywords:
        kwargs = {**kwargs, **new_keywords}
    merging = task.outbox_unique.for_call(options, chosen_id=chosen_id)
    unique = merging.unique(unique_scope(task, request), args, kwargs, key) if merging else None
    deadline = deadline_of(options)
    if deadline and unique:
        raise InvalidInputError("deadline: a unique or debounced call is merged with others, so it cannot have one")
    undo = encoded_undo(task, options, is_unique=unique is not None) if options.get("undo") is not None else ""
    tags = trace_of_tags(task, kwargs, options, is_unique=unique is not None)

    results = _chord_results(args)
    if results:
        args = (None, *args[1:])  # The worker reads the results, and puts them here.
    if publication.is_observed:
        publication.send_before(task_id, (args, kwargs, embedded), request, options)
        due = _apply_changes(publication, request, options, due)
        embedded = {name: value for name, value in embedded.items() if value is not None}
    if results:
        request[RESULTS_OF] = results.chord_id
    parameters = masked_parameters(task.outbox_parameters, request)[: len(args)]
    declines_key = task.outbox_flow.ordering_key and key is None  # A worker reports that, unless the field is set.
    if parameters or declines_key:
        request[PARAMETERS] = parameters

    runtime = outbox_of(task).runtime
    serializer = options.get("serializer") or task.serializer
    members = _members(tenant_id, task_id, options) if any(embedded.values()) else ()
    canvas = current_canvas.get()
    if canvas and not is_built_in(task.name):
        request |= _given_headers(options, canvas.headers)
        canvas.note_call(members, serializer, {**request, "id": task_id})
    fields = {**request, **embedded, "args": args, "kwargs": kwargs}
    message, chunks = encode_call(fields, serializer, runtime.limits, tenant_id, inline=_inline_bytes(results))
    bot_id = task_bot_id(task.name)
    keyless = {KEYLESS: "1"} if unique is None and "unique_key" in options else {}
    trace = runtime.spans.carrier() if runtime.spans.is_on else {}
    return NewTask(
        tenant_id=tenant_id,
        task_id=task_id,
        bot_id=bot_id,
        message=message,
        queue=task.outbox_flow.stored_queue(options["queue"], bot_id),
        default_queue=default_queue_of(task.app),
        named=_named(options, may_merge=bool(merging) and not (deadline or undo)) if task.outbox_remote else None,
        key=key,
        unique=unique,
        rank=options.get(RANK) or rank_of(task.app, options.get("priority", 0)),
        retries=_count("retries", options.get("retries", 0), 2**31),
        due=due,
        deadline=deadline,
        undo=undo,
        may_exist="task_id" in options,
        replaces=bool(options.get("replaced_task_nesting")),
        members=members,
        place=place_of_call(task.app, task.name, options),
        trace={**trace, **with_writer(trace_of_call(), tenant_id, task.name), **tags, **keyless},
        chunks=chunks,
        charges=charges,
    )


def _require_argument_types(args: object, kwargs: object) -> None:
    if not isinstance(args, list | tuple) or not isinstance(kwargs, Mapping):
        raise InvalidInputError("args must be a list or tuple, and kwargs a dict")


def _charges(task: DurableTask, args: Any, kwargs: Any, *, is_sent: bool) -> Charges:
    """Return a call's keys and costs, or none if a worker must compute them. Raises InvalidInputError.

    A function that fails for a follow-on call must not fail the task before it. The worker then fails that call.
    """
    if _chord_results(args):
        return ()
    try:
        return charges_of(task.outbox_flow, args, kwargs)
    except InvalidInputError:
        attempt = current_attempt.get()
        if is_sent or (attempt and attempt.is_ending and not attempt.is_replacing):
            return ()
        raise


def _embedded_signatures(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the call's links, chain and chord, under the names that they have in a request."""
    embedded = {field: maybe_list(options[name]) for name, field in _FOLLOW_ONS.items() if name in options}
    if options.get("chord"):
        embedded["chord"] = options["chord"]
    return embedded


def _named(options: Mapping[str, Any], *, may_merge: bool) -> Named:
    own = tuple(name for name in ("ordering_key", *UNIQUE_OPTIONS) if name in options)
    return Named(own, may_merge, tuple(held_keys(options)))


def _refuse_held_key(key: OrderingKey | None, options: Mapping[str, Any], *, is_undo: bool) -> None:
    held = held_keys(options) if key else ()
    if key and key.name in held:
        raise InvalidInputError("a task that waits for this call holds this ordering key, so the call could never run")
    if held and has_key_and_permit(held) and not is_undo:  # It is too late to refuse an undo.
        raise InvalidInputError(KEY_AFTER_PERMIT)


def unique_scope(task: DurableTask, request: Mapping[str, Any]) -> str:
    """Return what calls must share to be merged: their task and, if they have one, their Django schema."""
    return f"{task.name}|{request[SCHEMA_HEADER]}" if SCHEMA_HEADER in request else task.name


def _chord_results(args: Any) -> ChordResults | None:
    """Return the first argument if it stands for a chord's results."""
    first = args[0] if args else None
    return first if isinstance(first, ChordResults) else None


def _given_headers(options: Mapping[str, Any], names: Container[str]) -> dict[str, Any]:
    return {name: value for name, value in options.get("headers", {}).items() if name in names}


def _inline_bytes(results: ChordResults | None) -> int | None:
    """Return the size above which a call is large, if it is not the usual one."""
    if results and results.is_large:
        return 0
    canvas = current_canvas.get()
    return 2 * MOVED_BYTES if canvas and canvas.size > _INLINE_CANVAS_BYTES else None


def _apply_changes(
    publication: Publication, request: dict[str, Any], options: dict[str, Any], due: datetime | timedelta
) -> datetime | timedelta:
    """Apply what the receivers of `before_task_publish` have changed, and return when the call is due."""
    headers = {name: value for name, value in publication.changed_headers.items() if name not in INTERNAL_FIELDS}
    if headers.get("expires"):
        headers["expires"] = _moment("expires", headers["expires"]).isoformat()
    if "retries" in headers:
        options["retries"] = headers.pop("retries")
    request |= headers
    properties = dict(publication.changed_properties)
    if "priority" in properties:
        options["priority"] = _count("priority", properties.pop("priority") or 0, MAX_PRIORITY)
        request["delivery_info"] = {"priority": options["priority"]}
    if "reply_to" in properties:
        request["reply_to"] = properties.pop("reply_to")
    if properties:
        request["properties"] = {**request.get("properties", {}), **properties}
    return _due(headers) if "eta" in headers else due


def _members(tenant_id: str, task_id: str, options: Mapping[str, Any]) -> tuple[ChordMember, ...]:
    """Return the members of stored chords that depend on a call: the call itself, or later steps of its chain."""
    members = []
    for mark, member, _body in chord_members({"options": {**options, "task_id": task_id}}):
        if mark.tenant_id != tenant_id:
            raise InvalidInputError(f"its chord belongs to tenant {mark.tenant_id}; give the chord the tenant instead")
        members.append(member)
    return tuple(dict.fromkeys(members))


def _check(task: DurableTask, tenant_id: str, options: Mapping[str, Any]) -> None:
    """Check the routed options of a call, and its follow-on tasks."""
    stamps = options.get("stamped_headers") or ()
    check_call_options(task.app, task.name, options.keys() - _KNOWN, is_durable=True, stamps=stamps)
    check_tags(task, options)
    if "task_id" in options:
        require_event_id(as_id(options["task_id"]), "task_id")
    if deadline_of(options) and task.outbox_flow.batch:
        raise InvalidInputError("deadline: one call of a batch cannot be terminated; pass expires")
    if task.outbox_flow.batch and _has_own_time_limit(task, options):
        detail = f"task {task.name}: a time limit applies to a whole batch, not to one call"
        checks_of(task.app).fail(Check.UNKNOWN_CALL_OPTION, task.name, detail)
    if "ordering_key" in options:
        task.outbox_flow.key(TASKS, options["ordering_key"])
    for name in _FOLLOW_ONS.keys() & options.keys():
        check_follow_ons(task.app, tenant_id, options[name])


def _has_own_time_limit(task: DurableTask, options: Mapping[str, Any]) -> bool:
    """Celery adds the task's limits to the options of each call."""
    return any(options.get(name) and options[name] != getattr(task, name) for name in _TIME_LIMITS)


def check_follow_ons(app: Any, tenant_id: str, given: Any) -> None:
    """Raise InvalidInputError now if one of these signatures would be refused when its turn comes."""
    signatures = maybe_list(given) or ()
    for signature in signatures:
        if not isinstance(signature, dict):
            raise InvalidInputError(f"a follow-on must be a signature such as task.s(), not {signature!r:.80}")
    for signature in walk(signatures):
        options = signature["options"]
        refuse_canvas_deadline(app, signature, options)
        if options.get("undo") is not None:
            raise InvalidInputError(f"undo: {IN_CANVAS}")
        if as_id(options.get("tenant", tenant_id)) != tenant_id:
            raise InvalidInputError(
                f"follow-on task {signature['task']} inherits tenant {tenant_id}; remove its tenant"
            )
        task = app.tasks.get(signature["task"])
        if (mapped := task_of(app, signature)) is not task and is_durable(mapped):
            require_mappable(mapped)
        if is_durable(task):
            require_shallow(signature["args"], signature["kwargs"], options.get("headers"))
            checked = expected_route(task, signature, {**options, "chain": None})
            _check(task, tenant_id, checked)
            _request(app, checked, _due(checked))
            task.outbox_unique.for_call(checked, chosen_id="task_id" in checked)
            has_arguments = bool(signature["args"] or signature["kwargs"])
            check_merging(task, checked, has_arguments=has_arguments, chosen_id="task_id" in checked)
        else:
            if task is not None:
                refuse_unique(task.name, options)
            if mapped is not None and not (is_durable(mapped) or mapped.name.startswith("celery.") or _passes_on()):
                require_broker(app, mapped.name)
            check_follow_ons(app, tenant_id, options.get("link"))
            check_follow_ons(app, tenant_id, options.get("link_error"))


def _passes_on() -> bool:
    """Return whether the running call has follow-ons, which its retry or replacement must keep."""
    attempt = current_attempt.get()
    return attempt is not None and any(map(attempt.task.request.get, _FOLLOW_ONS.values()))


def ordering_key(task: DurableTask, args: Any, kwargs: Any, options: Mapping[str, Any]) -> OrderingKey | None:
    """Return the key in a call's options, or else the one from the task's function."""
    flow = task.outbox_flow
    value = options.get("ordering_key")
    if value is None and flow.ordering_key:
        value = flow.ordering_key(*args, **kwargs)
    return None if value is None else flow.key(TASKS, value)


def _request(app: Any, options: Mapping[str, Any], due: datetime | timedelta) -> dict[str, Any]:
    """Return the attributes of `self.request` that differ from their defaults."""
    request = {_REQUEST_FIELDS[name]: value for name, value in options.items() if name in _REQUEST_FIELDS}
    if isinstance(due, datetime):
        request["eta"] = due.isoformat()
    elif due:
        request["eta"] = (datetime.now(UTC) + due).astimezone(app.timezone).isoformat()
    expires = options.get("expires")
    if isinstance(expires, datetime | str):
        request["expires"] = _moment("expires", expires).isoformat()
    elif expires is not None:
        # Seconds are later added to the effect's creation time, so that the sender's clock does not matter.
        request["expires"] = _seconds("expires", expires).total_seconds()
    limits = [options.get("time_limit"), options.get("soft_time_limit")]
    if any(limits):
        if any(limit and _seconds("a time limit", limit) <= timedelta(0) for limit in limits):
            raise InvalidInputError("a time limit must be above 0")
        request["timelimit"] = limits
    if "priority" in options:
        request["delivery_info"] = {"priority": _count("priority", options["priority"], MAX_PRIORITY)}
    if stamped := options.get("stamped_headers"):
        request["stamps"] = {name: options.get(name) for name in stamped}
    own = options.keys() - _KNOWN - set(stamped or ())
    if own:
        request["properties"] = {name: options[name] for name in sorted(own)}
    headers = options.get("headers", {})
    if not isinstance(headers, Mapping) or not RESERVED_HEADERS.isdisjoint(headers):
        raise InvalidInputError(f"headers must be a dict without the keys {', '.join(sorted(RESERVED_HEADERS))}")
    return {**request, **headers}


def _due(options: Mapping[str, Any]) -> datetime | timedelta:
    if options.get("countdown"):
        return _seconds("countdown", options["countdown"])
    if options.get("eta"):
        return _moment("eta", options["eta"])
    return timedelta(0)


def _seconds(name: str, value: object) -> timedelta:
    if not isinstance(value, int | float) or not abs(value) <= _MAX_SECONDS:
        raise InvalidInputError(f"{name} must be a number of seconds, at most 100 years; got {value!r:.80}")
    return timedelta(seconds=value)


def _moment(name: str, value: Any) -> datetime:
    """Read a datetime or its ISO 8601 form. As in Celery, one without a time zone is in UTC."""
    try:
        moment = value if isinstance(value, datetime) else datetime.fromisoformat(value)
        return moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)
    except (TypeError, ValueError, OverflowError):
        raise InvalidInputError(f"{name} must be a datetime; got {value!r:.80}") from None


def _count(name: str, value: object, maximum: int) -> int:
    if not isinstance(value, int) or not 0 <= value <= maximum:
        raise InvalidInputError(f"{name} must be a whole number from 0 to {maximum}; got {value!r:.80}")
    return int(value)


def rank_of(app: Any, level: int) -> int:
    """Keep the broker's meaning of a priority: 0 is the most urgent on Redis, and the least urgent elsewhere."""
    if not level:
        return 0
    urls = maybe_list(app.conf.broker_write_url) or [""]
    return level if str(urls[0]).startswith(("redis", "sentinel")) else -level
