"""Find the one queue that Celery would deliver a call to."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from celery.app.routes import Router
from celery.exceptions import QueueNotFound
from kombu.common import Broadcast

from outbox_core.common.ids import is_built_in
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.effect import MAP, STARMAP
from outbox_core.engine.model.stored_queues import is_queue_name
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.signatures import first_durable
from outbox_core.tasks.internals import default_options
from outbox_core.tasks.no_broker import has_no_broker
from outbox_core.tasks.sending.broker import broker_of
from outbox_core.tasks.sending.unique import UNIQUE_OPTIONS
from outbox_core.tasks.task import is_durable

if TYPE_CHECKING:
    from collections.abc import Mapping

_NEEDS_STORING = ("session", "ordering_key", *UNIQUE_OPTIONS)
_ROUTE_OPTIONS = ("queue", "exchange", "routing_key")
_WILDCARDS = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*"}


class SeveralQueuesError(InvalidInputError):
    """A call's route does not lead to exactly one queue."""

    unbound: tuple[str, str] | None = None
    """The exchange and the routing key, if they lead to none of the app's queues."""


def own_router(app: Any) -> Any:
    """Return a router without `task_routes`, for the outbox's own tasks. The app's routers may not expect them."""
    return Router([], app.amqp.queues, create_missing=True, app=app)


def default_queue_of(app: Any, name: str = "") -> str:
    """Return the name under which the calls of an app's default queue are stored. `name` is Celery's, if known."""
    installation = getattr(app, "outbox_installation", None)
    dedicated = installation and installation.dedicated_queues
    return str(dedicated.effects if dedicated else name or app.conf.task_default_queue)


def routed(task: Any, args: Any, kwargs: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that are set, after `task_routes`. `queue` is the queue's name.

    It is "" if nothing names a queue for a task that this process has not imported, which may be another service's.
    The outbox's own tasks ask for "" to follow such a call.
    """
    router = own_router(task.app) if is_built_in(task.name) else given.get("router") or task.app.amqp.router
    default = task.app.conf.task_default_queue
    options = {name: value for name, value in given.items() if value is not None}
    route_name = options.pop("route_name", task.name)
    if router.routes or "queue" in options:
        options = router.route(options, route_name, args, kwargs, None if task.outbox_remote else task)
    queue = options.get("queue") or task.app.amqp.router.expand_destination(default)["queue"]
    is_placed = given.get("queue") and is_built_in(task.name) and task.name not in {MAP, STARMAP}
    if not is_placed:  # An annotation for all tasks must not move the outbox's own.
        queue = _bound_queue(task.app, queue, options)
    if isinstance(queue, Broadcast):
        name = broadcast_name(queue)
        lacks = "needs a broker" if has_no_broker(task.app) else "cannot hold a stored call"
        raise SeveralQueuesError(f"queue {name!r:.80} is a broadcast queue, which {lacks}; use another queue")
    if not is_queue_name(queue.name):
        raise InvalidInputError(f"queue {queue.name!r:.80} has an invalid name; use another")
    if queue.name != default:
        options["queue"] = queue.name
        return options
    if task.outbox_remote:
        has_queue = _names_queue(given, router.routes and router.lookup_route(route_name, args, kwargs, dict(given)))
    else:
        has_queue = not (is_built_in(task.name) and given.get("queue") == "")
    options["queue"] = default_queue_of(task.app, default) if has_queue else ""
    return options


def broadcast_name(queue: Any) -> str:
    """Return the name under which an app lists a `Broadcast`. The queue's own name differs in each process."""
    return str(queue.alias or queue.name)


def _names_queue(given: Mapping[str, Any], route: Mapping[str, Any] | str | None) -> bool:
    """A router returns either options or a queue's name."""
    if isinstance(route, str):
        return True
    options = {**(route or {}), **{name: value for name, value in given.items() if value}}
    return any(map(options.get, _ROUTE_OPTIONS))


def may_publish(task: Any, options: Mapping[str, Any], error: SeveralQueuesError) -> bool:
    """Return whether a call without a single queue is left to the broker, as it was before its task was selected."""
    if not task.outbox_selected or has_no_broker(task.app) or any(map(options.get, _NEEDS_STORING)):
        return False
    return not error.unbound or is_bound_in_redis(task.app, *error.unbound)  # Otherwise the broker would drop it.


def is_stored_call(app: Any, signature: Mapping[str, Any]) -> bool:
    """Return whether a signature is that of one durable task, whose route leads to one queue."""
    if signature.get("subtask_type") or first_durable(app, signature) is None:
        return False
    try:
        if is_durable(task := app.tasks.get(signature["task"])):
            _route_early(task, signature, signature["options"])
    except SeveralQueuesError:
        return False
    return True


def expected_route(task: Any, signature: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Route a signature before it is called. One that will be published has the default queue, for its canvas."""
    try:
        return _route_early(task, signature, given)
    except SeveralQueuesError as error:
        if not may_publish(task, given, error):  # Another class, or the call that it follows would be published.
            raise InvalidInputError(f"task {task.name}: {error}") from None
    return routed(task, (), {}, {**given, **dict.fromkeys(_ROUTE_OPTIONS), "router": own_router(task.app)})


def _route_early(task: Any, signature: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Route a signature. A router may fail, because the previous task's result is missing."""
    given = {**{name: value for name, value in default_options(task).items() if name in _ROUTE_OPTIONS}, **given}
    try:
        return routed(task, signature["args"], signature["kwargs"], given)
    except (InvalidInputError, QueueNotFound):
        raise
    except catchable():  # Routers are user code, and run again for the call itself.
        return routed(task, (), {}, {**given, "router": own_router(task.app)})


def usual_route(task: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """Route a task whose arguments are not known. If that fails, the result has no queue."""
    amqp = task.app.amqp
    # Routing adds a missing queue to the app's, all of which a worker without -Q would then consume.
    router = amqp.Router(amqp.Queues(list(amqp.queues.values())))
    try:
        return routed(task, object(), object(), {**given, "router": router})  # Any use of these arguments raises.
    except catchable():  # A router may need the arguments.
        return {}


def delivered_queue(app: Any, delivery_info: Mapping[str, Any]) -> str | None:
    """Return the queue that a message came through, or None if other queues or workers may have got it too."""
    exchange = delivery_info.get("exchange")
    key = delivery_info.get("routing_key") or ""
    if not exchange:
        return key or str(app.conf.task_default_queue)
    queues = [queue for queue in list(app.amqp.queues.values()) if _is_bound(queue, exchange, key)]
    if len(queues) != 1 or getattr(queues[0].exchange, "type", "") == "fanout":
        return None
    return str(queues[0].name)


def _bound_queue(app: Any, named: Any, options: Mapping[str, Any]) -> Any:
    """Return the queue to which a call's exchange and routing key lead. `named` is its own queue, or the default one.

    As in Celery, that queue supplies the option that is missing, and a direct exchange needs both to reroute a call.
    """
    exchange = options.get("exchange")
    exchange = getattr(exchange, "name", exchange)
    key = options.get("routing_key")
    own = named.exchange or app.amqp.default_exchange
    is_direct = (options.get("exchange_type") or own.type) == "direct"
    if not (exchange or key) or (is_direct and not (exchange and key)):
        return named
    if exchange is None:
        exchange = own.name or app.amqp.default_exchange.name
    if not exchange:  # The exchange without a name takes the key for a queue's name.
        return app.amqp.router.expand_destination(key)["queue"]
    known = {**app.amqp.queues, named.name: named}
    queues = [queue for queue in known.values() if _is_bound(queue, exchange, key or "")]
    if not queues and exchange == own.name and own.type not in {"direct", "topic"}:  # Only the broker knows its rules.
        return named
    if len(queues) == 1:
        return queues[0]
    error = SeveralQueuesError(
        f"exchange {exchange!r:.80} routes {key or ''!r:.80} to {len(queues)} of the queues in task_queues, "
        "but a durable task needs exactly one; bind one queue to that key, or route the call by `queue` alone"
    )
    error.unbound = None if queues else (exchange, key or "")
    raise error


def is_bound_in_redis(app: Any, exchange: str, key: str) -> bool:
    """Return whether any app has bound a queue to this key. Redis has a table of bindings, but RabbitMQ shows none."""
    broker = broker_of(app)
    if broker is None or broker.driver != "redis":
        return False
    table = broker.call(lambda connection, _wait: connection.default_channel.get_table(exchange), verify=True)
    return any(bound == key or (pattern and re.match(pattern, key)) for bound, pattern, _queue in table)


def _is_bound(queue: Any, exchange: str, key: str) -> bool:
    for binding in (queue, *queue.bindings):
        if binding.exchange is None or binding.exchange.name != exchange:
            continue
        if binding.exchange.type == "fanout" or binding.routing_key == key:
            return True
        if binding.exchange.type == "topic" and _matches_topic(binding.routing_key, key):
            return True
    return False


def _matches_topic(pattern: str, key: str) -> bool:
    words = [_WILDCARDS.get(word) or re.escape(f".{word}") for word in pattern.split(".")]
    return re.fullmatch("".join(words), f".{key}") is not None
