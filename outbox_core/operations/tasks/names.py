"""Find the terms of a filter or a pause that match nothing, and suggest what was meant."""

from __future__ import annotations

from dataclasses import replace
from difflib import get_close_matches
from itertools import islice
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import ALL_TENANTS, is_built_in, task_bot_id
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import PauseKind
from outbox_core.engine.store.workers import only_default_queue
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.display import similar_names
from outbox_core.tasks.full_names import FullNames
from outbox_core.tasks.scan import KINDS, WITH_ERRORS, TaskScan
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.store.store import Store

_BUDGET = 800
"""Index keys to count. The names are found without counting their backlogs."""

_MAX_TENANTS = 2_000
_MAX_LISTED = 8


def task_names(store: Store) -> list[str]:
    """Return the names of the application's tasks that workers know, or that are unfinished or failed."""
    known = {name for worker in store.workers.all() for name in worker.tasks}
    stored = {one.name for one in store.part(MongoMetricsStore).task_counts(None, _BUDGET).counts}
    return sorted(name for name in known | stored if not is_built_in(name))


def unknown_name(store: Store, name: str, others: Iterable[str] = ()) -> str:
    """Say that no task has this name, or return "" if one has. `others` are further names that count as known."""
    tasks = task_names(store)
    names = {*tasks, *(other for other in others if not is_built_in(other))}
    if task_bot_id(name) in names or is_built_in(name):
        return ""
    advice = _suggestion(similar_names(task_bot_id(name), names)) or "; this does not apply to ordinary tasks"
    return f"no {'subscriber or ' if names - set(tasks) else ''}durable task named {name!r} is known{advice}"


def unknown_queue(store: Store, queue: str) -> str:
    """Say that no worker or unfinished task has this queue, or return ""."""
    workers = store.workers.all()
    counts = store.part(MongoMetricsStore).task_counts(None, _BUDGET, all_work=True).counts
    stored = {StoredQueue.parse(one.queue).name for one in counts}
    reported = {name for worker in workers for name in (worker.default_queue, *worker.queues)}
    queues = {*(reported or [only_default_queue(store.workers)]), *stored} - {""}
    return "" if queue in queues | {""} else f"no queue named {queue!r} is known{_near(queue, queues)}"


def unknown_tenant(store: Store, tenant_id: str) -> str:
    """Say that a tenant has nothing stored, or return ""."""
    tenant = store.tenant(tenant_id)
    if (
        tenant.part(MongoEventLog).head().last_seq
        or tenant.part(MongoSubscriptions).all(lambda _: None)
        or tenant.part(MongoAdministeredEffects).list(limit=1)
    ):
        return ""
    tenants = store.maintenance.tenants("", _MAX_TENANTS)
    return f"tenant {tenant_id} has nothing stored{_suggestion(get_close_matches(tenant_id, tenants))}"


def unknown_error(store: Store, error: str | None, error_at: str | None) -> str:
    """Say that no failed or retrying task has this exception class or this place, or return ""."""
    scan = TaskScan(now=store.maintenance.now(), states=WITH_ERRORS, kinds=KINDS["all"])
    errors = store.part(MongoSearch).error_classes(scan)
    if error is not None and error not in errors:
        return f"no failed or retrying task has the error {error!r}{_near(error, errors)}"
    if error_at is None:
        return ""
    places = {count.error_at for count in store.part(MongoSearch).count_errors(replace(scan, error=error))}
    if error_at not in places:
        return f"no such task has failed at {error_at!r}{_near(error_at, places)}"
    return ""


def unknown_terms(store: Store, terms: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each term of a filter that matches nothing known."""
    checks: dict[str, Callable[[Store, str], str]] = {
        "name": unknown_name,
        "queue": unknown_queue,
        "tenant": unknown_tenant,
    }
    problems = [check(store, terms[term]) for term, check in checks.items() if terms.get(term)]
    if terms.get("error") or terms.get("error_at"):
        problems.append(unknown_error(store, terms.get("error"), terms.get("error_at")))
    return list(filter(None, problems))


def unknown_scope(store: Store, scope: Scope, bots: Iterable[str] = ()) -> str:
    """Say why a pause would hold nothing that is known, or return "". `bots` are further names that count as known."""
    problems = [] if scope.tenant_id in {"", ALL_TENANTS} else [unknown_tenant(store, scope.tenant_id)]
    if scope.kind is PauseKind.BOT:
        problems.append(unknown_name(store, scope.name, bots))
    elif scope.kind is PauseKind.QUEUE:
        problems.append(unknown_queue(store, scope.name))
    elif scope.kind is PauseKind.PATTERN:
        names = [store.part(FullNames).of(name) or name for name in task_names(store)]
        if not any(scope.holds_task(name, "") for name in names):
            problems.append(f"no known durable task matches {scope.name!r}{_near(scope.name, names)}")
    return "; ".join(filter(None, problems))


def _near(given: str, known: Collection[str]) -> str:
    """Suggest the similar names, or else list the first few."""
    if near := similar_names(given, known):
        return _suggestion(near)
    more = " and others" if len(known) > _MAX_LISTED else ""
    return (
        f"; there {'is' if len(known) == 1 else 'are'} {', '.join(islice(sorted(known), _MAX_LISTED))}{more}"
        if known
        else ""
    )


def _suggestion(names: Collection[str]) -> str:
    return f"; did you mean {' or '.join(names)}?" if names else ""
