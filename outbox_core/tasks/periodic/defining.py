"""Turn a task's signature into the definition of a schedule."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from celery.utils.functional import maybe_list

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.django_schemas import schema_headers
from outbox_core.common.tags import only_tags
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.running import assigned
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.signatures import walk
from outbox_core.tasks.internals import default_options, receivers_of
from outbox_core.tasks.periodic.firing import FOLLOWS_ROUTES, MAX_AT_ONCE
from outbox_core.tasks.periodic.stored import Definition, schedule_key, timing_of
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.sending.publishing import PUBLISH_SIGNALS, Publication
from outbox_core.tasks.sending.selection import is_selected
from outbox_core.tasks.sql.rows import encode_row
from outbox_core.tasks.task import is_durable, overrides, remote_task
from outbox_core.tasks.threads import acting_for_tags

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.engine.model.effect import NewTask

_TRACERS = ("opentelemetry.", "ddtrace.", "sentry_sdk.")
_MAX_CATCH_UP = 1_000
_ONE_CALL_ONLY = ("task_id", "session", "chain", "chord", "group_id")


def define(  # noqa: PLR0913 - the arguments of `schedule_task`
    app: Any,
    name: str,
    signature: Any,
    *,
    tenant_id: str,
    cron: object,
    every: object,
    zone: str | None,
    catch_up: object,
) -> Definition:
    """Return the definition of a schedule that is set at run time. Raises InvalidInputError."""
    task = _durable_task(app, signature)
    if detail := skipped_by_schedules(task):
        checks_of(app).fail(Check.OVERRIDE_SKIPPED, task.name, detail)
    for option in ("eta", "expires"):
        if isinstance(signature.options.get(option), datetime | str):
            raise InvalidInputError(
                f"{option}: a fixed time cannot apply to every occurrence; use seconds or remove it"
            )
    if schema := schema_headers():
        signature = signature.clone(headers={**schema, **(signature.options.get("headers") or {})})
    call = scheduled_call(task, schedule_key(tenant_id, name), name, tenant_id, signature)
    follows = not any(map(signature.options.get, ("queue", "exchange", "routing_key", "router")))
    return Definition(
        key=schedule_key(tenant_id, name),
        name=name,
        tenant=tenant_id,
        timing=timing_of(cron, every, zone_of(app) if zone is None else zone),
        call=encode_row([call], **({FOLLOWS_ROUTES: True} if follows else {})),
        catch_up=catch_up_count(catch_up),
    )


def skipped_by_schedules(task: Any) -> str:
    """Return the detail of OVERRIDE_SKIPPED for a scheduled task, or "" if its occurrences skip nothing."""
    skipped = " and ".join(skipped_code(task))
    return skipped and f"the scheduled calls of task {task.name} skip {skipped}"


def skipped_code(task: Any) -> list[str]:
    """Name the application's code that a call passes through, and that an occurrence does not."""
    receivers = [one for signal in PUBLISH_SIGNALS for one in receivers_of(signal, task.name)]
    found = {
        "the task's own apply_async": overrides(task, "apply_async"),
        "the app's own send_task": not type(task.app).send_task.__module__.startswith(
            ("celery.", "tenant_schemas_celery.")
        ),
        "the receivers of publish signals": any(
            not str(getattr(one, "__module__", "")).startswith(_TRACERS) for one in receivers
        ),
    }
    return [name for name, is_found in found.items() if is_found]


def _durable_task(app: Any, signature: Any) -> Any:
    if signature.subtask_type:
        raise InvalidInputError(f"a {signature.subtask_type} cannot be scheduled; schedule a task that starts it")
    task = app.tasks.get(signature.task)
    if task is None and (signature.options.get("durable") or is_selected(app, signature.task)):
        return remote_task(app, signature.task)
    if not is_durable(task):
        problem = "is not imported; import it" if task is None else "is not durable; give it base=DurableTask"
        raise InvalidInputError(f"task {signature.task} {problem}, or list it in install()")
    return task


def scheduled_call(task: Any, key: str, name: str, tenant_id: str, call: Mapping[str, Any]) -> NewTask:
    """Build the call of a schedule from `args`, `kwargs` and `options`. Raises InvalidInputError.

    It gets nothing from the sender's context, such as a trace, tags or a parent, because it outlives that.
    """
    args = tuple(call.get("args") or ())
    kwargs = dict(call.get("kwargs") or {})
    options = {**default_options(task), **(call.get("options") or {}), "periodic_task_name": name}
    options = {one: value for one, value in options.items() if value is not None and one not in {"tenant", "durable"}}
    _check(task, args, kwargs, options)
    if options.get("unique_until", task.outbox_unique.unique_until) == "finished":
        if options.get("link") or options.get("link_error"):
            raise InvalidInputError(f"task {task.name}: a call with links is never merged; remove them or unique_until")
        if task.outbox_unique.unique_key is None:
            options.setdefault("unique_key", key)
    publication = Publication(task)
    publication.is_observed = False
    with assigned(acting_for_tags, {}):
        built = build_call(task, tenant_id, args, kwargs, options, publication=publication)
    if is_large(built.message):
        raise InvalidInputError(f"task {task.name}: a schedule's call is above OUTBOX_MAX_EVENT_BYTES; pass an id")
    if isinstance(built.due, timedelta) and built.due:  # A countdown begins with each occurrence.
        built = replace(built, message=json.dumps({**json.loads(built.message), "eta": None}))
    # The task's limits may change meanwhile, so the stored call has none of their keys or costs.
    queue = replace(StoredQueue.parse(built.queue), is_parked=False, is_entry=False, is_keyed=False)
    return replace(built, task_id="occurrence", trace=only_tags(built.trace), charges=(), queue=str(queue))


def _check(task: Any, args: tuple[Any, ...], kwargs: dict[str, Any], options: Mapping[str, Any]) -> None:
    for option in _ONE_CALL_ONLY:
        if option in options:
            raise InvalidInputError(f"task {task.name}: {option} cannot apply to every occurrence; remove it")
    links = [link for option in ("link", "link_error") for link in maybe_list(options.get(option)) or ()]
    if any(isinstance(one, dict) and "task_id" in one.get("options", {}) for one in walk(links)):
        raise InvalidInputError(f"task {task.name}: a link's task_id cannot apply to every occurrence; remove it")
    if any(
        isinstance(one, dict) and isinstance(one.get("options", {}).get("expires"), datetime) for one in walk(links)
    ):
        raise InvalidInputError(f"task {task.name}: a link's fixed time cannot apply to every occurrence; use seconds")
    if task.typing and not task.outbox_remote:
        try:
            task.__header__(*args, **kwargs)
        except TypeError as error:
            raise InvalidInputError(f"task {task.name}: {error}") from None


def catch_up_count(given: object) -> int:
    """Return how many of the occurrences during an outage run. Raises InvalidInputError."""
    if isinstance(given, bool):
        return MAX_AT_ONCE if given else 1
    if not isinstance(given, int) or not 1 <= given <= _MAX_CATCH_UP:
        raise InvalidInputError(f"catch_up: {given!r:.40} must be True, False or a number from 1 to {_MAX_CATCH_UP}")
    return given


def zone_of(app: Any) -> str:
    """Return the name of an app's time zone. Raises InvalidInputError if it uses that of each machine."""
    if not app.conf.timezone and not app.conf.enable_utc:
        raise InvalidInputError("the app uses each machine's local time; set its timezone")
    return str(app.timezone)
