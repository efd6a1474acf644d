"""The tab's read-only pages about tasks and workers."""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_event_id
from outbox_core.effects.model import DEFAULT_TENANT
from outbox_core.effects.workers import current_workers, node_name
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.flower.base import ROWS, Page
from outbox_core.flower.timeline import Timeline
from outbox_core.operations.explain.obstacles import Fault
from outbox_core.operations.relay import backlog_notice, needs_attention, unknown_task_hint
from outbox_core.operations.tasks.names import unknown_terms
from outbox_core.tasks.display import similar_names
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.task import is_durable
from outbox_core.telemetry.meters import REST, Alarm

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.effects.workers import Worker
    from outbox_core.operations.tasks.summary import TaskFigures, TaskSummary

TASK_FILTERS = ("tenant", "name", "state", "queue", "since", "until", "search", "error", "error_at")
COUNTED = ("waiting", "scheduled", "running", "retrying", "suspended", "paused", "failed")
_COLUMNS = (*COUNTED, "runs", "rate", "wait_p50", "wait_p95", "run_p50", "run_p95")
_TOP = 6
_STEPS = 200


class _TaskViewPage(Page):
    _workers: Sequence[Worker] = ()

    def read_workers(self) -> Sequence[Worker]:
        """Return the workers, and keep their names for `worker_name`."""
        self._workers = self.outbox.store.workers.all()
        return current_workers(self._workers)

    def worker_name(self, worker_id: str) -> str:
        """Return Celery's name of the worker that made a claim, or its id if it is no longer listed."""
        return node_name(self._workers, worker_id)

    def summary(self, hours: int = 1) -> TaskSummary | None:
        """Return the figures of the chosen tenant or of all, or None while they are counted."""
        tenant = self.given("tenant") or None
        read = partial(self.outbox.task_summary, minutes=60 * hours, tenant=tenant)
        summary: TaskSummary | None = self.count(("summary", hours, tenant), read)
        return summary

    def unknown(self, filters: Mapping[str, Any]) -> Sequence[str]:
        """Return a sentence for each term of a filter that matches nothing known."""
        terms = {name: value for name, value in filters.items() if isinstance(value, str)}
        if terms.get("queue") == self.queue_name(""):
            del terms["queue"]
        if is_durable(self.capp.tasks.get(terms.get("name"))):
            del terms["name"]
        found: Sequence[str] | None = self.count(
            ("unknown", *terms.items()), partial(unknown_terms, self.outbox.store, terms)
        )
        return found or ()

    def has_tenants(self) -> bool:
        """Return whether any tenant but the default one is in use."""
        found = self.count("tenants", lambda: set(islice(self.outbox.tenants(), 2)) - {DEFAULT_TENANT})
        return bool(found or self.given("tenant"))


class SummaryPage(_TaskViewPage):
    """The figures of each task and queue, what is running, and the latest failures."""

    template = section = "summary"

    async def get(self) -> None:
        """Show the consumers instead if the deployment has nothing else."""
        if self.outbox.settings.uses_mongo:
            await super().get()
        else:
            self.redirect(self.link("consumers"))

    def _variables(self) -> dict[str, Any]:
        hours = 24 if self.given("hours") == "24" else 1
        tenant = self.given("tenant") or None
        tasks = partial(self.outbox.find_tasks, tenant=tenant)
        workers = [worker for worker in self.read_workers() if worker.alive]
        running = tasks(state=TaskState.RUNNING).page(limit=ROWS).tasks
        failed = tasks(state=TaskState.FAILED).page(limit=_TOP).tasks
        summary = self.summary(hours)
        if summary is None:
            return {"summary": None, "refresh": 1}
        waiting = [queue for queue in summary.by_queue if queue.waiting and queue.key != REST]
        unserved = [queue for queue in waiting if not any(worker.consumes(queue.key) for worker in workers)]
        overview = self.count("overview", self.outbox.overview)
        warned = {(Alarm.UNCONSUMED_QUEUE, self.queue_name(queue.key)) for queue in unserved}
        conditions = overview.conditions if overview else ()
        backlog = self.count("relay", self.outbox.relay_backlog)
        return {
            "summary": summary,
            "hours": hours,
            "rest": REST,
            "counted": COUNTED,
            "tables": {"name": self._sorted(summary.by_name), "queue": self._sorted(summary.by_queue)},
            "shown": None if self.given("all") else ROWS,
            "workers": workers,
            "unserved": unserved,
            "running": sorted(running, key=lambda task: task.started_at or summary.now)[:_TOP],
            "failed": failed,
            "has_tenants": self.has_tenants(),
            "failed_bots": self.count(("bots", tenant), partial(self.outbox.store.search.count_failed_bots, tenant)),
            "pauses": self.outbox.paused(),
            "overview": overview,
            "relay": backlog and backlog_notice(backlog),
            "relay_warns": backlog and needs_attention(backlog),
            "alarms": [one for one in conditions if (one.alarm, one.subject) not in warned],
            "refresh": self.auto_refresh,
        }

    def _sorted(self, rows: Sequence[TaskFigures]) -> list[TaskFigures]:
        """Sort by the chosen column, or put the failing and backed-up rows first."""
        if (column := self.given("sort")) in _COLUMNS:
            return sorted(rows, key=lambda row: -(getattr(row, column) or 0))
        return sorted(rows, key=lambda row: (-row.failed - row.retrying, -row.waiting))


class TasksPage(_TaskViewPage):
    """The tasks that match a filter."""

    template = section = "tasks"

    def _variables(self) -> dict[str, Any]:
        filters = self.filters(*TASK_FILTERS)
        page = self.find_tasks(filters).page(after=self.given("after"), limit=ROWS)
        search = self.given("search")
        is_id = is_event_id(search) and not self.given("after") and self._is_task_id(search, thorough=not page.tasks)
        if is_id and filters.keys() <= {"search", "tenant"} and all(task.task_id == search for task in page.tasks):
            return {"redirect": self.link("task", id=search, **self.filters("tenant"))}
        self.read_workers()
        summary = self.summary()
        names = {row.key for row in summary.by_name} if summary else set()
        return {
            "filters": filters,
            "page": page,
            "states": list(TaskState),
            "counted": COUNTED,
            "is_id": is_id,
            "counts": self._counts(summary, filters),
            "names": sorted(names),
            "queues": sorted(self.queue_name(row.key) for row in summary.by_queue) if summary else [],
            "suggestions": [] if page.tasks else self._suggestions(names),
            "unknown": [] if page.tasks else self.unknown(filters),
            "has_tenants": self.has_tenants(),
            "refresh": 0 if search or self.given("after") else self.auto_refresh,
        }

    def _is_task_id(self, text: str, *, thorough: bool) -> bool:
        """Return whether a stored task has this id or, if `thorough`, a workflow has it."""
        tenant = self.given("tenant") or None
        try:
            self.outbox.find_tasks(text, tenant=tenant)
        except EffectNotFoundError:
            return thorough and self.outbox.workflow(text, tenant) is not None
        except InvalidInputError:  # Several tenants have it, and the task's page asks for one.
            pass
        return True

    def _counts(self, summary: TaskSummary | None, filters: dict[str, Any]) -> TaskFigures | None:
        """Return the figures that count exactly what the filter selects, if there are any."""
        terms = filters.keys() - {"state", "tenant"}
        if summary is None or not summary.exact:
            return None
        if terms == {"name"}:
            return next((row for row in summary.by_name if row.key == filters["name"]), None)
        if terms == {"queue"}:
            return next((row for row in summary.by_queue if self.queue_name(row.key) == filters["queue"]), None)
        return None if terms else summary.total

    def _suggestions(self, counted: set[str]) -> list[str]:
        name = self.given("name")
        if not name:
            return []
        names = {*counted, *self.capp.tasks, *(self.count("names", self.outbox.task_names) or ())}
        return similar_names(name, names)


class ErrorsPage(_TaskViewPage):
    """The failed and retrying tasks, grouped by their cause."""

    template = section = "errors"

    def _variables(self) -> dict[str, Any]:
        filters = self.filters("tenant", "name", "queue", "since", "error", "error_at")
        query = {name: self.given(name) for name in filters}
        found = self.count(("errors", *query.items()), partial(self.find_tasks(filters).errors, limit=ROWS))
        return {
            "found": found,
            "query": query,
            "unknown": self.unknown(filters) if found and not found.groups else (),
            "has_tenants": self.has_tenants(),
            "refresh": 1 if found is None else self.auto_refresh,
        }


class WorkflowsPage(_TaskViewPage):
    """The canvases and the tasks with steps."""

    template = section = "workflows"

    def _variables(self) -> dict[str, Any]:
        page = self.outbox.find_workflows(**self.filters("state", "tenant"), after=self.given("after"), limit=ROWS)
        return {
            "page": page,
            "states": list(TaskState),
            "has_tenants": self.has_tenants(),
            "refresh": 0 if self.given("after") else self.auto_refresh,
        }


class TaskDetailPage(_TaskViewPage):
    """One task and the workflow around it. The task itself may not be stored yet."""

    template = "task"
    section = "tasks"

    def _variables(self) -> dict[str, Any]:
        return self.task_variables(self.given("id"), self.given("tenant") or None)

    def task_variables(self, task_id: str, tenant: str | None) -> dict[str, Any]:
        """Return the variables of the task template. Raises EffectNotFoundError if nothing has this id."""
        workflow = self.outbox.workflow(task_id, tenant)
        try:
            detail = self.outbox.task(task_id, tenant)
        except EffectNotFoundError as error:
            if workflow is None:
                hint = unknown_task_hint(self.count("relay", self.outbox.relay_backlog))
                raise EffectNotFoundError(f"{error}{hint}") from None
            detail = None
        self.read_workers()
        states = {node.state for node in workflow.nodes} if workflow else set()
        states |= {detail.task.state} if detail else set()
        unfinished = states & {*COUNTED} - {TaskState.FAILED}
        timeline = workflow and Timeline([node.task for node in workflow.nodes if node.task], workflow.now)
        variables: dict[str, Any] = {"task_id": task_id, "detail": detail, "workflow": workflow, "timeline": timeline}
        variables["is_fault"] = detail is not None and any(isinstance(reason, Fault) for reason in detail.reasons)
        return {**variables, "shown": _STEPS, "refresh": 2 if unfinished else 0}


class WorkersPage(_TaskViewPage):
    """The workers that have reported to the database."""

    template = section = "workers"

    def _variables(self) -> dict[str, Any]:
        workers = sorted(self.read_workers(), key=lambda worker: (not worker.alive, worker.name))
        running = self.outbox.find_tasks(state=TaskState.RUNNING).page(after=self.given("after"), limit=ROWS)
        return {"workers": workers, "page": running, "refresh": self.auto_refresh}
