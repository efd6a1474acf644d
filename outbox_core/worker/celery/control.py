"""Extend a worker's remote control commands to the calls that are stored instead of held in its memory."""

from __future__ import annotations

import logging
from concurrent.futures import Future
from contextlib import suppress
from datetime import datetime, timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from celery.utils.functional import maybe_list
from celery.worker import state as worker_state

from outbox_core.common.background import in_background
from outbox_core.engine.limits.quotas import is_no_rate
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.errors import OutboxError
from outbox_core.operations.limits.reading import OF_TASK
from outbox_core.operations.tasks.lookup import rows_by_id
from outbox_core.tasks.revoking.owners import Target, find_owners, is_generated, shared_id_text
from outbox_core.tasks.revoking.stopping import revoke_targets, valid_task_ids
from outbox_core.tasks.sending.notices import STORED, STORED_IDS
from outbox_core.tasks.store.results import MongoResults
from outbox_core.tasks.task import is_durable
from outbox_core.worker.celery.internals.consumer import wrap_command
from outbox_core.worker.celery.request import EffectRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.outbox import Outbox

_logger = logging.getLogger("outbox.run")

MAX_SCHEDULED = 100
_REPLY_WAIT_S = 0.7
"""The reply is built in the worker's event loop, and `inspect` waits for a second by default."""


@cache
def extend_panel() -> None:
    """Replace the commands in this process, once."""
    for name in ("revoke", "terminate"):
        wrap_command(_revoke, name)
    wrap_command(_scheduled, "scheduled", "dump_schedule")
    wrap_command(_query_task, "query_task")
    wrap_command(_rate_limit, "rate_limit")


def _revoke(original: Callable[..., Any], state: Any, **options: Any) -> Any:
    """Also store the revocation, for senders that have no outbox, such as `celery control` and Flower.

    An id that several tenants have is refused, because Celery would end any run and overwrite any result that has it.
    """
    task_ids = maybe_list(options.get("task_id")) or ()
    if options.get(STORED):  # The worker that claims the call stores its result.
        worker_state.revoked.update(task_ids)
        for request in map(worker_state.requests.get, task_ids if options.get("terminate") else ()):
            if request is not None:
                _logger.info("Terminating %s[%s], as requested", request.name, request.id)
                request.terminate(state.consumer.pool, signal=options.get("signal"))
        return None
    service = getattr(state.consumer, "outbox_service", None)
    unstored = valid_task_ids(one for one in task_ids if str(one) not in options.get(STORED_IDS, ()))
    if not (unstored and service and service.dispatcher):
        return original(state, **options)
    checked: Future[dict[str, str]] = Future()
    in_background("remote control", partial(_store_revocation, service.outbox, unstored, checked))
    refused = {}
    running = [task_id for task_id in unstored if isinstance(worker_state.requests.get(task_id), EffectRequest)]
    if running or not all(map(is_generated, unstored)):
        try:
            refused = checked.result(_REPLY_WAIT_S)
        except (TimeoutError, OutboxError):  # Ordinary tasks are still revoked, but a durable run may be any tenant's.
            refused = {one: f"the run of task {one} is not ended, because MongoDB has not answered" for one in running}
    if not refused:
        return original(state, **options)
    if others := [task_id for task_id in task_ids if str(task_id) not in refused]:
        original(state, **{**options, "task_id": others})
    return {"error": "; ".join(refused.values())}


def _store_revocation(outbox: Outbox, task_ids: Sequence[str], checked: Future[dict[str, str]]) -> None:
    """Revoke the ids that at most one tenant has. Before that, `checked` gets the refusal of each of the others."""
    try:
        owners = find_owners(outbox.store, outbox._rows_wait, task_ids)  # noqa: SLF001 - not public
        refused = {one: shared_id_text(one) for one in task_ids if len(owners.known[one]) > 1}
        for text in refused.values():
            _logger.warning("a revocation is refused: %s", text)
        checked.set_result(refused)
        targets = [Target(one, None) for one in task_ids if one not in refused]
        revoke_targets(outbox.store, outbox.runtime, targets, owners, remember_s=worker_state.REVOKE_EXPIRES)
    except OutboxError as error:
        if not checked.done():
            checked.set_exception(error)
        _logger.warning("a revocation was not fully applied to durable tasks: %s", error)


def _rate_limit(original: Callable[..., Any], state: Any, **options: Any) -> Any:
    """Override the limit of a durable task. Every worker that receives the command stores the same values."""
    name = options.get("task_name")
    service = getattr(state.consumer, "outbox_service", None)
    if service is None or service.outbox.finder is None or not is_durable(state.app.tasks.get(name)):
        return original(state, **options)
    rate = None if is_no_rate(options.get("rate_limit")) else options["rate_limit"]
    stored = in_background("remote control", partial(_store_rate_limit, service.outbox, state.app.tasks[name], rate))
    try:
        return stored.result(_REPLY_WAIT_S)
    except TimeoutError:
        return {"error": "MongoDB has not answered yet; `outbox limits` shows whether the rate limit was stored"}


def _store_rate_limit(outbox: Outbox, task: Any, rate: object) -> dict[str, str]:
    name = OF_TASK + task.name
    try:
        outbox.set_limit(name, by="remote control", why=f"rate_limit of {task.name:.200}", rate_limit=rate)
    except OutboxError as error:
        _logger.warning("the rate limit of %s was not changed: %s", task.name, error)
        return {"error": str(error)}
    change = "rate limit disabled" if rate is None else "new rate limit set"
    return {"ok": f"{change} successfully, for all workers until `outbox limits reset {name}`"}


def _scheduled(original: Callable[..., Any], state: Any, **options: Any) -> Any:
    """Also list the stored calls that wait in this worker's queues."""
    scheduled = original(state, **options)
    service = getattr(state.consumer, "outbox_service", None)
    if service is None or service.outbox.finder is None:
        return scheduled
    consumer = state.consumer
    queues = service.pool.duties().queues
    try:
        tasks = in_background("remote control", partial(_read_scheduled, service.outbox, queues)).result(_REPLY_WAIT_S)
    except (TimeoutError, OutboxError) as error:
        _logger.warning("the scheduled durable tasks could not be listed: %r", error)
        return scheduled
    return [*scheduled, *(_entry(consumer, task) for task in tasks)]


def _query_task(original: Callable[..., Any], state: Any, **options: Any) -> Any:
    """Also describe the stored calls with these ids that wait for their time in this worker's queues."""
    found = original(state, **options)
    service = getattr(state.consumer, "outbox_service", None)
    task_ids = valid_task_ids(one for one in maybe_list(options.get("ids")) or () if one not in found)
    if service is None or service.outbox.finder is None or not task_ids:
        return found
    read = partial(_read_scheduled_by_id, service.outbox, service.pool.duties().queues, task_ids)
    try:
        tasks = in_background("remote control", read).result(_REPLY_WAIT_S)
    except (TimeoutError, OutboxError) as error:
        _logger.warning("the scheduled durable tasks could not be read: %r", error)
        return found
    return {**found, **{task.task_id: ("scheduled", _entry(state.consumer, task)["request"]) for task in tasks}}


def _read_scheduled_by_id(outbox: Outbox, queues: Sequence[str], task_ids: Sequence[str]) -> Sequence[StoredEffect]:
    store = outbox.store
    now = store.maintenance.estimated_now()
    tasks = rows_by_id(store, [task.effect_id for task in store.part(MongoResults).tasks(task_ids)])
    waiting = [task for task in tasks if task.state in {State.PENDING, State.BLOCKED} and not task.is_revoked]
    return [task for task in waiting if task.queue.name in queues and (task.not_before or EPOCH) > now]


def _read_scheduled(outbox: Outbox, queues: Sequence[str]) -> Sequence[StoredEffect]:
    finder = outbox.finder
    if finder is None:
        return []
    stored = [queue for queue in {"", *queues, *finder.queues()} if StoredQueue.parse(queue).name in queues]
    return sorted(finder.scheduled(stored, MAX_SCHEDULED), key=lambda task: task.not_before or EPOCH)


def _entry(consumer: Any, task: StoredEffect) -> dict[str, Any]:
    call = read_message(task.message)
    handler = consumer.app.outbox.tasks.get(task.name)
    name = handler.task.name if handler else task.name
    queue = task.queue.name or consumer.app.conf.task_default_queue
    priority = call.get("delivery_info", {}).get("priority", 0)
    request = {
        "id": task.task_id,
        "name": call.get("shadow") or name,
        "type": name,
        "args": call.get("args"),
        "kwargs": call.get("kwargs"),
        "hostname": consumer.hostname,
        "time_start": None,
        "acknowledged": False,
        "delivery_info": {"exchange": "", "routing_key": queue, "priority": priority, "redelivered": False},
        "worker_pid": None,
    }
    return {"eta": _eta(call, task.not_before or EPOCH), "priority": 6, "request": request}


def _eta(call: Mapping[str, Any], due: datetime) -> str:
    """Return the due time, with the caller's microseconds if it is still the caller's. MongoDB keeps milliseconds."""
    with suppress(KeyError, TypeError, ValueError):
        if abs(datetime.fromisoformat(call["eta"]) - due) < timedelta(milliseconds=1):
            return str(call["eta"])
    return due.isoformat()
