"""The backend for Django's tasks framework."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from celery import states
from django import conf as django_conf
from django.db import connections
from django.utils import timezone

from outbox_core.common.ids import is_event_id, task_bot_id
from outbox_core.django import running
from outbox_core.django.apps import installed_app
from outbox_core.django.conf import database_alias, has_table_of_calls, is_testing
from outbox_core.django.tasks_api import BaseTaskBackend, TaskResultDoesNotExist, base, signals
from outbox_core.django.transactions import pending_rows
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.run.running import assigned
from outbox_core.operations.tasks.model import stored_task
from outbox_core.tasks import framework
from outbox_core.tasks.ids import new_task_id
from outbox_core.tasks.sending.calls import RANK
from outbox_core.tasks.sending.given_ids import generating_ids
from outbox_core.tasks.serialization import decode_message, decode_outline
from outbox_core.tasks.sql.rows import decode_row, text_of_call
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.results import MongoResults

if TYPE_CHECKING:
    from datetime import datetime


class OutboxBackend(BaseTaskBackend):
    """Stores each call as a durable task, in the current `atomic()` block if there is one."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def validate_task(self, task: Any) -> None:
        """Also register the task with Celery. Django calls this when a task is declared."""
        super().validate_task(task)
        running.register(task)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Store a call and return its result. Raises InvalidInputError or TransientError."""
        self.validate_task(task)
        app = installed_app()
        header = running.header_of(task)
        result = running.new_result(task, new_task_id(app), header, args, kwargs)
        options = {"task_id": result.id, "headers": {running.HEADER: header}, RANK: -int(task.priority)}
        if task.queue_name != base.DEFAULT_TASK_QUEUE_NAME:
            options["queue"] = task.queue_name
        if task.run_after is not None:
            options["eta"] = (
                task.run_after if timezone.is_aware(task.run_after) else timezone.make_aware(task.run_after)
            )
        runner = app.tasks[task.module_path]
        if not app.conf.task_always_eager:
            with assigned(generating_ids, value=True):
                runner.apply_async(result.args, result.kwargs, **options)
            signals.task_enqueued.send(type(self), task_result=result)
            return result
        signals.task_enqueued.send(type(self), task_result=result)
        running.mark_started(result, timezone.now(), "eager", 0)
        ran = runner.apply_async(result.args, result.kwargs, **options)
        meta = {"status": ran.state, "result": ran.result, "traceback": ran.traceback}
        _mark_ended(result, timezone.now(), {**meta, running.ERROR_CLASS: running.last_error_class.get()})
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the result of a stored call, or of one that waits for the relay. Raises TaskResultDoesNotExist."""
        app = installed_app()
        result = None
        if is_event_id(result_id):
            # The relay may move the call between the first two reads.
            result = _stored(app, result_id) or _unrelayed(app, result_id) or _stored(app, result_id)
        if result is None:
            raise TaskResultDoesNotExist(result_id)
        return result


def _result(app: Any, result_id: str, bot_id: str, message: str, *, relayed: bool = True) -> Any:
    """Return None for a call of any other task. Until a call is relayed, its large arguments are placeholders."""
    for name, task in list(running.declared.items()):
        if task_bot_id(name) == bot_id:
            call = decode_message(message, app, "json") if relayed or not is_large(message) else decode_outline(message)
            return running.new_result(task, result_id, call.get(running.HEADER), call["args"], call["kwargs"])
    return None


def _waiting_payloads(app: Any, text: str) -> list[str]:
    """Read through Django's connection, which also sees the calls of its open transaction."""
    connection = connections[database_alias()]
    if not has_table_of_calls(connection.alias):
        return [payload for rows in pending_rows(connection) for payload in rows.payloads if text in payload]
    schema = app.outbox.settings.postgres_schema
    with connection.cursor() as cursor:
        cursor.execute(f'SELECT "{schema}".django_calls(%s)', [text])
        return [payload for (payload,) in cursor.fetchall()]


def _unrelayed(app: Any, result_id: str) -> Any:
    for payload in _waiting_payloads(app, text_of_call(result_id, None)):
        calls = decode_row(payload, timedelta(0))
        for call in calls if isinstance(calls, list) else ():
            if call.task_id == result_id:
                return _result(app, result_id, call.bot_id, call.message, relayed=False)
    return None


def _stored(app: Any, result_id: str) -> Any:
    if is_testing() and not (framework.current().has_kit or app.outbox.stores_directly):
        return None  # A test's calls stay in its database.
    store = app.outbox.store
    for found in store.part(MongoResults).tasks([result_id]):
        for effect in store.tenant(found.tenant_id).part(MongoAdministeredEffects).stored([found.effect_id]).values():
            if result := _result(app, result_id, effect.name, effect.message):
                _describe(app, result, stored_task(effect, store.maintenance.now()))
                return result
    return None


def _describe(app: Any, result: Any, stored: Any) -> None:
    if stored.started_at is not None:
        running.mark_started(result, _local(stored.started_at), stored.worker, stored.retries)
    if stored.finished_at is not None:
        meta = app.tasks[result.task.module_path].backend.get_task_meta(result.id, cache=False)
        if meta["status"] in states.READY_STATES:
            _mark_ended(result, _local(stored.finished_at), meta)
            return
    if stored.state is not TaskState.RUNNING:
        running.update(result, status=base.TaskResultStatus.READY)


def _mark_ended(result: Any, at: datetime, meta: Any) -> None:
    if meta["status"] in states.PROPAGATE_STATES:
        running.mark_failed(result, at, meta["result"], meta["traceback"], meta.get(running.ERROR_CLASS))
    else:
        running.mark_succeeded(result, at, meta["result"])


def _local(moment: datetime) -> Any:
    return moment if django_conf.settings.USE_TZ else timezone.make_naive(moment)
