"""The tab's read-only pages about tasks and workers."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import TASKS, is_built_in, is_event_id, join_key, split_key
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.workers import current_workers, node_name
from outbox_core.engine.telemetry.meters import REST, Alarm
from outbox_core.engine.telemetry.task_runs import By, RecentRuns, Series
from outbox_core.errors import EffectNotFoundError, InvalidInputError, OutboxError
from outbox_core.flower.alarms import alarm_links
from outbox_core.flower.base import ROWS, Page
from outbox_core.flower.display import COUNTED
from outbox_core.flower.listing import read_listing
from outbox_core.flower.output_parts import read_output
from outbox_core.flower.step_rows import retries_of
from outbox_core.flower.tag_filter import tags_in
from outbox_core.flower.tree import current_counts
from outbox_core.flower.workflow_pages import MAX_LIVE_MEMBERS, folded_workflow, tree_variables
from outbox_core.operations.explain.history import wait_text
from outbox_core.operations.explain.waiting import Fault
from outbox_core.operations.health.store.write_probe import MongoWriteProbe
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.paging import tasks_by_key
from outbox_core.operations.relay import backlog_notice, needs_attention, unknown_task_hint
from outbox_core.operations.tasks.names import unknown_terms
from outbox_core.operations.tasks.store.workflows import MongoWorkflows
from outbox_core.schema.steps import MongoSchema
from outbox_core.tasks.display import similar_names
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.task import is_durable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.workers import Worker
    from outbox_core.flower.step_rows import Retry
    from outbox_core.flower.tree import Row
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.operations.tasks.summary import TaskFigures, TaskSummary
    from outbox_core.operations.tasks.workflow.listing import ListedWorkflow, WorkflowPage

_ERROR_FILTERS = (
    "tenant", "name", "queue", "since", "error", "error_at", "kind", "subscription", "event", "tag", "top",
)  # fmt: skip
TASK_FILTERS = (*_ERROR_FILTERS, "state", "until", "search", "step", "version", "patch", "stopped", "row")
_COLUMNS = (*COUNTED, "runs", "rate", "wait_p50", "wait_p95", "run_p50", "run_p95")
_TOP = 6
_SIGNALS = 20
_VERSIONS = 500


class _TaskViewPage(Page):
    _workers: Sequence[Worker] = ()

    def read_workers(self) -> Sequence[Worker]:
        """Return the workers, and keep their names for `worker_name`."""
        self._workers = self.outbox.store.workers.all()
        return current_workers(self._workers)

    def worker_name(self, worker_id: str) -> str:
        """Return Celery's name of the worker that made a claim, or its id if it is no longer listed."""
        return node_name(self._workers, worker_id)

    @property
    def hours(self) -> int:
        """The period of the charts."""
        return 24 if self.given("hours") == "24" else 1

    @property
    def listed_kind(self) -> str:
        """The work that pages show by default: only tasks until the indexes of the other kinds are built."""
        pending = self.count("schema", self.outbox.store.part(MongoSchema).pending_schema) or ()
        return TASK if "bots" in pending else "all"

    def summary(self) -> TaskSummary | None:
        """Return the figures of the chosen tenant or of all, or None while they are counted."""
        all_work = self.listed_kind == "all"
        read = partial(self.outbox.task_summary, minutes=60 * self.hours, tenant=self.scope or None, all_work=all_work)
        summary: TaskSummary | None = self.count(("summary", self.hours, self.scope, all_work), read)
        return summary

    def unknown(self, filters: Mapping[str, Any]) -> Sequence[str]:
        """Return a sentence for each term of a filter that matches nothing known."""
        terms = {name: value for name, value in filters.items() if isinstance(value, str)}
        if terms.get("queue") == self.queue_name(""):
            del terms["queue"]
        if is_durable(self.capp.tasks.get(terms.get("name"))):
            del terms["name"]
        if self.listed_kind != "all":
            return ()
        found: Sequence[str] | None = self.count(
            ("unknown", *terms.items()), partial(unknown_terms, self.outbox.store, terms)
        )
        return found or ()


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
        tasks = partial(self.outbox.find_tasks, tenant=self.scope or None, kind=self.listed_kind)
        workers = [worker for worker in self.read_workers() if worker.alive]
        running = tasks(state=TaskState.RUNNING).page(limit=ROWS).tasks
        failed = tasks(state=TaskState.FAILED).page(limit=_TOP).tasks
        summary = self.summary()
        if summary is None:
            return {"summary": None}
        waiting = [queue for queue in summary.by_queue if queue.waiting and queue.key != REST]
        unserved = [queue for queue in waiting if not any(worker.consumes(queue.key) for worker in workers)]
        overview = self.overview()
        warned = {(Alarm.UNCONSUMED_QUEUE, self.queue_name(queue.key)) for queue in unserved}
        conditions = overview.conditions if overview else ()
        backlog = self.count("relay", self.outbox.relay_backlog)
        names = {*self.capp.tasks, *(row.key for row in summary.by_name)}
        return {
            "summary": summary,
            "tables": {by: self._sorted(getattr(summary, f"by_{by}")) for by in ("name", "queue", "tenant")},
            "shown": None if self.given("all") else ROWS,
            "workers": workers,
            "unserved": unserved,
            "refusal": self.write_refusal() if unserved or not workers else None,
            "running": sorted(running, key=lambda task: task.started_at or summary.now)[:_TOP],
            "failed": failed,
            "pauses": self.outbox.paused(),
            "overview": overview,
            "relay": backlog and backlog_notice(backlog, self.outbox.store.part(MongoWriteProbe)),
            "relay_warns": backlog and needs_attention(backlog),
            "alarms": [one for one in conditions if (one.alarm, one.subject) not in warned],
            "links_of_alarm": partial(alarm_links, self, task_names=names),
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
        query = self.find_tasks({"kind": self.listed_kind, **filters})
        listing = read_listing(self, query.page, tasks_by_key)
        tasks = listing.rows.values()
        is_empty = not listing.shown
        search = self.given("search")
        is_id = is_event_id(search) and not self.given("after") and self._is_task_id(search, thorough=not tasks)
        if is_id and filters.keys() <= {"search", "tenant"} and all(task.task_id == search for task in tasks):
            return {"redirect": self.link("task", id=search, **self.filters("tenant"))}
        self.read_workers()
        summary = self.summary()
        names = {row.key for row in summary.by_name} if summary else set()
        return {
            "filters": filters,
            "listing": listing,
            "is_id": is_id,
            "runs": self._runs(filters["name"]) if "name" in filters else None,
            "counts": self._counts(summary, filters),
            "names": sorted(names),
            "queues": sorted(self.queue_name(row.key) for row in summary.by_queue) if summary else [],
            "suggestions": self._suggestions(names) if is_empty else [],
            "unknown": self.unknown(filters) if is_empty else [],
            "refresh": 0 if search or listing.is_costly or self.given("after") else self.auto_refresh,
        }

    def _runs(self, name: str) -> RecentRuns | None:
        now = self.outbox.store.maintenance.estimated_now()
        recent = self.count(
            ("runs", self.hours), partial(self.outbox.store.part(MongoMetricsStore).recent_runs, now, 60 * self.hours)
        )
        return recent.get(Series(By.NAME, name)) or recent.get(Series(By.BOT, name)) if recent else None

    def _is_task_id(self, text: str, *, thorough: bool) -> bool:
        """Return whether a stored task has this id or, if `thorough`, a workflow has it."""
        tenant = self.given("tenant") or None
        try:
            self.outbox.task(text, tenant)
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
        filters = self.filters(*_ERROR_FILTERS)
        query = {name: self.given(name) for name in filters}
        found = self.count(
            ("errors", *query.items()),
            partial(self.find_tasks({"kind": self.listed_kind, **filters}).errors, limit=ROWS),
        )
        return {
            "found": found,
            "query": query,
            "unknown": self.unknown(filters) if found and not found.groups else (),
        }


class WorkflowsPage(_TaskViewPage):
    """The canvases and the tasks with steps, each under the call that began it."""

    template = section = "workflows"

    def _variables(self) -> dict[str, Any]:
        terms = self.filters("state", "tenant", "name")
        every = {"state": ",".join(TaskState)} if self.given("state") == "all" else {}
        read = partial(self.outbox.find_workflows, **(terms | every), tags=tags_in(self.given("tag")))
        listing = read_listing(self, read, _by_root)
        is_costly = listing.is_costly or sum(one.total for one in listing.rows.values()) > MAX_LIVE_MEMBERS
        durable = [name for name, task in self.capp.tasks.items() if is_durable(task)]
        return {
            "listing": listing,
            "filters": terms | self.filters("tag"),
            "names": sorted(name for name in durable if not is_built_in(name)),
            "refresh": 0 if is_costly or self.given("after") else self.auto_refresh,
        }


class VersionsPage(_TaskViewPage):
    """The number of calls that need each version and each patch."""

    template = section = "versions"

    def _variables(self) -> dict[str, Any]:
        filters = self.filters("tenant", "name")
        found = self.count(("versions", *filters.items()), self.find_tasks(filters).versions)
        return {"found": found, "shown": _VERSIONS}


def _by_root(page: WorkflowPage) -> dict[str, ListedWorkflow]:
    return {join_key(workflow.task.tenant_id, workflow.root_id): workflow for workflow in page.workflows}


class TaskDetailPage(_TaskViewPage):
    """One task and the workflow around it. The task itself may not be stored yet."""

    template = "task"
    section = "tasks"

    def _variables(self) -> dict[str, Any]:
        task_id = self.given("id")
        tenant = self.given("tenant") or None
        match split_key(task_id):
            case [owner, kind, own_id] if kind == TASKS:
                tenant = owner
                task_id = own_id
        workflow = folded_workflow(self.outbox, task_id, tenant)
        try:
            detail = self.outbox.task(task_id, tenant)
        except EffectNotFoundError as error:
            if not is_event_id(task_id):  # The record of a bot's run outlasts its effect.
                tenant, event_id, *_ = split_key(task_id)
                self.outbox.explain(tenant, effect=task_id)
                return {"redirect": self.link("event", id=event_id, tenant=tenant)}
            if workflow is None:
                hint = unknown_task_hint(self.count("relay", self.outbox.relay_backlog))
                raise EffectNotFoundError(f"{error}{hint}") from None
            detail = None
        if workflow and detail and detail.explanation.row is None:  # It is not stored, and the workflow shows why.
            detail = None
        self.read_workers()
        nodes = workflow.nodes if workflow else ()
        states = {state for node in nodes for state in (node.state, *node.counts)}
        if detail:
            states.add(detail.task.state)
        tree = tree_variables(self.outbox, workflow, detail, task_id, all_steps=self.given("steps") == "all")
        self.section = "workflows" if tree["rows"] else "tasks"
        counts = current_counts(tree["rows"], task_id, is_whole=not (workflow and workflow.more))
        reasons = detail.reasons if detail else ()
        if counts and detail and (wait := detail.explanation.wait) and wait.children:  # The counts replace their ids.
            reasons = [reason for reason in reasons if wait_text(wait) not in reason]
        return {
            "task_id": task_id,
            "detail": detail,
            "workflow": workflow,
            **tree,
            "counts": counts,
            "retries": self._retries(tree["rows"]),
            "reasons": reasons,
            **self._output(detail.task if detail else None, {node.id: node.step for node in nodes if node.step}),
            "run": self._run_record(detail.task) if detail else None,
            "is_fault": any(isinstance(reason, Fault) for reason in reasons),
            "shown": _SIGNALS,
            "refresh": self.auto_refresh if states.intersection(COUNTED) else 0,
        }

    def _retries(self, rows: Sequence[Row]) -> dict[str, list[Retry]]:
        """Return the retries of the tasks in the tree, by task id."""
        tasks = [row.node.task for row in rows if row.node and row.node.task]
        if not tasks:
            return {}
        ids = [task.task_id for task in tasks]
        found = self.outbox.store.part(MongoWorkflows).tasks(tasks[0].tenant_id, ids, ("_id", "event_id", "history"))
        return {one.task_id: retries_of(one) for one in found}

    def _output(self, task: StoredTask | None, calls: Mapping[str, str]) -> dict[str, Any]:
        """The rest of the page is shown even if the output cannot be read."""
        try:
            output = read_output(self.outbox, task, calls) if task and task.kind == TASK else None
        except EffectNotFoundError:  # It is an event that waits for its task, or has expired meanwhile.
            output = None
        except OutboxError as error:
            return {"output": None, "output_error": str(error)}
        return {"output": output, "output_error": ""}

    def _run_record(self, work: StoredTask) -> Mapping[str, Any] | None:
        """Return the record of a bot's or projector's run. A task has none."""
        if work.kind == TASK:
            return None
        return (
            self.outbox.tenant(work.tenant_id).part(MongoAdministeredEffects).runs([work.effect_id]).get(work.effect_id)
        )


class WorkersPage(_TaskViewPage):
    """The workers that have reported to the database."""

    template = section = "workers"

    def _variables(self) -> dict[str, Any]:
        workers = sorted(self.read_workers(), key=lambda worker: (not worker.alive, worker.name))
        running = self.outbox.find_tasks(state=TaskState.RUNNING, tenant=self.scope or None, kind=self.listed_kind)
        page = running.page(after=self.given("after"), limit=ROWS)
        refusal = None if any(worker.alive for worker in workers) else self.write_refusal()
        return {"workers": workers, "refusal": refusal, "page": page}
