"""Replace an app's `send_task`, so that calls of durable tasks go to MongoDB and all others to the broker."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from celery import signals
from celery.canvas import _chain

from outbox_core.effects.flow import broker_queue
from outbox_core.effects.running import current_tenant
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.attempt import current_attempt
from outbox_core.tasks.calls import build_call, decode_message
from outbox_core.tasks.task import calling_task, is_durable, outbox_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.effects.model import NewTask
    from outbox_core.tasks.task import DurableTask

_POSITIONAL = ("countdown", "eta", "task_id")
_RUN_INLINE = ("celery.map", "celery.starmap", "celery.chunks")


def send_task(
    app: Any,
    publish: Callable[..., Any],
    /,
    name: str,
    args: Any = None,
    kwargs: Any = None,
    *rest: Any,
    **options: Any,
) -> Any:
    """Store or publish a call, and return its AsyncResult."""
    task: Any = options.get("task_type")
    if not task and (app.finalized or app.autofinalize):
        task = app.tasks.get(name)
    if is_durable(task) and not _retries_a_message(task, options):
        defaults = {} if "task_type" in options else task._get_exec_options()  # noqa: SLF001 - as apply_async does
        positional = dict(zip(_POSITIONAL[: len(rest)], rest, strict=True))
        return _store(task, args, kwargs, {**defaults, **positional, **options})
    if options.get("session") is not None:
        raise InvalidInputError(f"task {name} cannot join a transaction; import it and give it base=DurableTask")
    if options.get("ordering_key") is not None:
        raise InvalidInputError(f"task {name} cannot have an ordering key; import it and give it base=DurableTask")
    if name in _RUN_INLINE and is_durable(inner := app.tasks.get(kwargs["task"]["task"])):
        raise InvalidInputError(f"task {inner.name}: map, starmap and chunks cannot be made durable; use a group")
    return publish(name, args, kwargs, *rest, **options)


def _retries_a_message(task: DurableTask, options: dict[str, Any]) -> bool:
    """A task that came from the broker retries there, because it may be part of an ordinary chain or chord."""
    retry = options.get("retries") and options.get("task_id")
    return bool(retry) and not current_attempt.get() and task.request.id == retry


def _store(task: DurableTask, args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
    from celery.backends.rpc import RPCBackend  # noqa: PLC0415 - Celery also loads backends on first use

    app = task.app
    session = options.pop("session", None)
    parent = calling_task(app)
    attempt = current_attempt.get()
    needs_reply = isinstance(task.backend, RPCBackend) and not options.get("ignore_result")
    if parent:
        _inherit(app, parent.request, options)
    if needs_reply:
        options["reply_to"] = options.get("reply_to") or app.thread_oid
    if attempt:
        attempt.prepare_retry(task, options)
    tenant = options.get("tenant")
    if tenant is None:
        tenant = current_tenant.get()
    call = build_call(task, tenant, args, kwargs, options)
    if needs_reply:  # The reply queue must exist before the task ends. Other backends need no notice of a call.
        with app.producer_or_acquire() as producer:
            task.backend.on_task_call(producer, call.task_id)
    captured = attempt is not None and session is None and attempt.capture(call)
    if not captured:
        outbox_of(task).enqueue(call, session)
    if signals.after_task_publish.receivers:
        _send_after_publish(task, call)
    result = (options.get("result_cls") or task.AsyncResult)(call.task_id)
    result.ignored = options.get("ignore_result")
    if parent and options.get("add_to_parent", True):
        parent.add_trail(result)
    return result


def _send_after_publish(task: DurableTask, call: NewTask) -> None:
    headers = {**decode_message(call.message), "id": call.task_id, "task": task.name}
    body: object = (headers.pop("args"), headers.pop("kwargs"), {})
    queue = broker_queue(call.queue) or task.app.amqp.default_queue.name
    signals.after_task_publish.send(sender=task.name, body=body, headers=headers, exchange="", routing_key=queue)


def _inherit(app: Any, parent: Any, options: dict[str, Any]) -> None:
    options["root_id"] = options.get("root_id") or parent.root_id or parent.id
    options["parent_id"] = options.get("parent_id") or parent.id
    if options.get("priority") is None and app.conf.task_inherit_parent_priority:
        options["priority"] = (parent.delivery_info or {}).get("priority")


@cache
def keep_chains_reusable() -> None:
    """Run a copy of each chain that ends in a durable task.

    Celery 5.7 writes the last step's id back to the chain, so a second call would repeat it and lose that step.
    """
    original = _chain.run

    def run(chain: Any, /, *args: Any, **options: Any) -> Any:
        last = chain
        while last.get("subtask_type") == "chain" and last["kwargs"]["tasks"]:
            last = last["kwargs"]["tasks"][-1]
        if not is_durable(chain.app.tasks.get(last["task"])):
            return original(chain, *args, **options)
        copy = dict.__new__(type(chain))
        dict.update(copy, chain, options=dict(chain.options))
        vars(copy).update(vars(chain))
        return original(copy, *args, **options)

    _chain.run = run
