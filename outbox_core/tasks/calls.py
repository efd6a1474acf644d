"""Convert the arguments and options of `apply_async` to a stored call, refusing what cannot be honoured."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from bson import ObjectId
from celery import signals
from celery.canvas import maybe_signature
from celery.utils.functional import maybe_list
from kombu.common import Broadcast
from kombu.utils import json as celery_json
from kombu.utils.uuid import uuid

from outbox_core.common.ids import TASKS, as_id, require_event_id, require_id
from outbox_core.effects.flow import MAX_PRIORITY, OrderingKey, is_queue_name
from outbox_core.effects.model import NewTask, task_bot_id
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.task import is_durable, outbox_of

if TYPE_CHECKING:
    from outbox_core.tasks.task import DurableTask

_REQUEST_FIELDS = {
    **{name: name for name in ("root_id", "parent_id", "group_index", "shadow", "reply_to", "origin", "argsrepr")},
    **{name: name for name in ("kwargsrepr", "ignore_result", "stamped_headers", "periodic_task_name")},
    "group_id": "group",
}
_FOLLOW_ONS = {"link": "callbacks", "link_error": "errbacks", "chain": "chain"}
_PUBLISHING = ("producer", "publisher", "connection", "retry", "retry_policy", "delivery_mode", "compression")
"""Options for delivering a message to the broker, which a stored call does not need."""

_SUPPORTED = frozenset({
    *_REQUEST_FIELDS, *_FOLLOW_ONS, *_PUBLISHING,
    "task_id", "tenant", "countdown", "eta", "expires", "retries", "headers", "time_limit", "soft_time_limit",
    "queue", "exchange", "routing_key", "priority", "serializer", "add_to_parent", "result_cls", "task_type",
    "ordering_key",
})  # fmt: skip
_RESERVED_HEADERS = frozenset({*_FOLLOW_ONS.values(), "chord", "delivery_info", "expires", "timelimit"})
_MAX_SECONDS = timedelta(days=36_500).total_seconds()


class _Encoder(celery_json.JSONEncoder):
    def default(self, o: object) -> Any:
        if isinstance(o, ObjectId):
            return {"__type__": "outbox.objectid", "__value__": str(o)}
        return super().default(o)  # type: ignore[no-untyped-call]


def _decode_object(value: dict[str, Any]) -> Any:
    if "__type__" not in value:
        return value
    if value["__type__"] == "outbox.objectid":
        return ObjectId(value["__value__"])
    return celery_json.object_hook(value)


_encode = _Encoder(separators=(",", ":")).encode
decode_message = json.JSONDecoder(object_hook=_decode_object).decode


def without_object_ids(value: Any) -> Any:
    """Return decoded arguments with each ObjectId as a string, which Celery's own serializer accepts."""
    if isinstance(value, dict):
        return {key: without_object_ids(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [without_object_ids(item) for item in value]
    return str(value) if isinstance(value, ObjectId) else value


def build_call(task: DurableTask, tenant: object, args: Any, kwargs: Any, options: Mapping[str, Any]) -> NewTask:
    """Validate and serialize a call, sending `before_task_publish`. Raises InvalidInputError naming the task."""
    try:
        return _build(task, require_id(as_id(tenant), "tenant"), args or (), kwargs or {}, options)
    except InvalidInputError as error:
        raise InvalidInputError(f"task {task.name}: {error}") from None


def _build(task: DurableTask, tenant_id: str, args: Any, kwargs: Any, given: Mapping[str, Any]) -> NewTask:
    if not isinstance(args, list | tuple) or not isinstance(kwargs, Mapping):
        raise InvalidInputError("args must be a list or tuple, and kwargs a dict")
    options = _routed(task, tenant_id, args, kwargs, given)
    task_id = as_id(options["task_id"]) if "task_id" in options else uuid()
    due = _due(options)
    request = _request(options, due)
    embedded = {field: maybe_list(options[name]) for name, field in _FOLLOW_ONS.items() if options.get(name)}
    queue = options["queue"].name
    runtime = outbox_of(task).runtime
    if signals.before_task_publish.receivers:
        request = {"lang": "py", "task": task.name, "id": task_id, "retries": options.get("retries", 0), **request}
        signals.before_task_publish.send(
            sender=task.name, body=(args, kwargs, embedded), headers=request, exchange="", routing_key=queue,
            declare=[], properties={}, retry_policy={},
        )  # fmt: skip
    message = _serialized({**request, **embedded, "args": args, "kwargs": kwargs}, runtime.limits.max_event_bytes)
    bot_id = task_bot_id(task.name)
    is_default_queue = options["queue"] is task.app.amqp.default_queue
    with runtime.spans.enqueue(tenant_id, task_id) as trace:
        return NewTask(
            tenant_id=tenant_id,
            task_id=task_id,
            bot_id=bot_id,
            message=message,
            queue=task.outbox_flow.stored_queue("" if is_default_queue else queue, bot_id),
            key=_ordering_key(task, args, kwargs, options),
            rank=_rank(task.app, options.get("priority", 0)),
            retries=_count("retries", options.get("retries", 0), 2**31),
            due=due,
            may_exist="task_id" in options,
            trace=dict(trace),
        )


def _ordering_key(task: DurableTask, args: Any, kwargs: Any, options: Mapping[str, Any]) -> OrderingKey | None:
    flow = task.outbox_flow
    value = options.get("ordering_key")
    if value is None and flow.ordering_key:
        value = flow.ordering_key(*args, **kwargs)
    return None if value is None else flow.key(TASKS, value)


def _routed(task: DurableTask, tenant_id: str, args: Any, kwargs: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """Apply `task_routes`, and check the options of the call and of its follow-on tasks."""
    options = _with_queue(task, args, kwargs, given)
    for name in sorted(options.keys() - _SUPPORTED - set(options.get("stamped_headers", ()))):
        if options[name]:
            raise InvalidInputError(f"the option {name!r} is unknown or cannot be made durable; correct or remove it")
    serializer = options.get("serializer", task.serializer)
    if serializer != "json":
        raise InvalidInputError(f"arguments are stored as JSON, not {serializer}; set serializer='json' on the task")
    if "task_id" in options:
        require_event_id(as_id(options["task_id"]), "task_id")
    if "ordering_key" in options:
        task.outbox_flow.key(TASKS, options["ordering_key"])
    for name in _FOLLOW_ONS.keys() & options.keys():
        for signature in maybe_list(options[name]):
            _check_follow_on(task.app, tenant_id, signature)
    return options


def _with_queue(task: DurableTask, args: Any, kwargs: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that are set, with the queue that Celery's router chooses."""
    amqp = task.app.amqp
    options = {name: value for name, value in given.items() if value is not None}
    if amqp.router.routes or "queue" in options:
        options = amqp.router.route(options, task.name, args, kwargs, task)
    queue = options.setdefault("queue", amqp.default_queue)
    if queue.name == amqp.default_queue.name:
        options["queue"] = amqp.default_queue
        exchange = options.get("exchange")
        other_exchange = exchange and getattr(exchange, "name", exchange) != queue.exchange.name
        other_key = options.get("routing_key") not in {None, queue.routing_key}
        if other_exchange or other_key:
            raise InvalidInputError("a durable task is routed by queue, not by exchange or routing_key; name its queue")
    if isinstance(queue, Broadcast) or not is_queue_name(queue.name):
        raise InvalidInputError(f"queue {queue.name!r:.80} is a broadcast queue or has an invalid name; use another")
    return options


def _check_follow_on(app: Any, tenant_id: str, given: Any) -> None:
    if not isinstance(given, dict):
        raise InvalidInputError(f"a follow-on must be a signature such as task.s(), not {given!r:.80}")
    signature = maybe_signature(given, app=app)
    kind = signature.get("subtask_type")
    options = signature["options"]
    members = list(signature["kwargs"]["tasks"]) if kind in {"chain", "group"} else []
    if kind == "chord" or (kind == "chain" and any(one.get("subtask_type") == "group" for one in members[:-1])):
        raise InvalidInputError("a chord, or a group followed by a task, cannot be made durable; use base=Task")
    if as_id(options.get("tenant", tenant_id)) != tenant_id:
        raise InvalidInputError(f"follow-on task {signature['task']} inherits tenant {tenant_id}; remove its tenant")
    if kind in {"chain", "group"}:
        for name in _FOLLOW_ONS:
            members += maybe_list(options.get(name)) or ()
        for member in members:
            _check_follow_on(app, tenant_id, member)
    elif is_durable(task := app.tasks.get(signature["task"])):
        routed = _routed(task, tenant_id, signature["args"], signature["kwargs"], options)
        _request(routed, _due(routed))
    else:
        raise InvalidInputError(f"follow-on task {signature['task']} is not durable; give it base=DurableTask")


def _request(options: Mapping[str, Any], due: datetime | timedelta) -> dict[str, Any]:
    """Return the attributes of `self.request` that differ from their defaults."""
    request = {_REQUEST_FIELDS[name]: value for name, value in options.items() if name in _REQUEST_FIELDS}
    if isinstance(due, datetime):
        request["eta"] = due.isoformat()
    elif due:
        request["eta"] = (datetime.now(UTC) + due).isoformat()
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
    headers = options.get("headers", {})
    if not isinstance(headers, Mapping) or not _RESERVED_HEADERS.isdisjoint(headers):
        raise InvalidInputError(f"headers must be a dict without the keys {', '.join(sorted(_RESERVED_HEADERS))}")
    return {**request, **headers}


def _serialized(message: Mapping[str, Any], max_bytes: int) -> str:
    try:
        text = _encode(message)
        if '"__type__"' in text:
            decode_message(text)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidInputError(f"its arguments cannot be stored as JSON ({error!s:.200}); convert them") from None
    if len(text) > max_bytes:
        raise InvalidInputError(
            f"the call is {len(text)} bytes as JSON, above OUTBOX_MAX_EVENT_BYTES ({max_bytes}); pass an id instead"
        )
    return text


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


def _rank(app: Any, level: int) -> int:
    """Keep the broker's meaning of a priority: 0 is the most urgent on Redis, and the least urgent elsewhere."""
    if level and not str(app.conf.broker_write_url).startswith(("redis", "sentinel")):
        return -level
    return level
