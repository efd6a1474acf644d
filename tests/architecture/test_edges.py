"""Where anything at all may be caught, and who may name the driver's errors: lists that a reader can check."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from outbox_core.engine.store.announcing import Announcing
from outbox_core.engine.store.finding import WorkFinder
from outbox_core.engine.store.leases import MongoLeases
from outbox_core.engine.store.maintenance import MongoMaintenance
from outbox_core.engine.store.polling import Polling
from outbox_core.engine.store.store import Store
from outbox_core.events.store.feed import MongoEventFeed
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.store.undrained import MongoUndrained
from outbox_core.observers.store.maintenance import MongoLifecycleMaintenance
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.schema.steps import MongoSchema
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.tasks.store.results import MongoResults
from outbox_core.telemetry.metrics import MetricsStore
from tests.harness.faults import port_methods

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).parents[2]
ANYTHING = {"catchable", "Exception", "BaseException"}

NAMED_EDGES = {
    "outbox_core/subscriptions/projecting.py",
    "outbox_core/common/background.py",
    "outbox_core/common/payload.py",
    "outbox_core/dev/celery_programs.py",
    "outbox_core/dev/installer.py",
    "outbox_core/django/conf.py",
    "outbox_core/engine/run/event_loop.py",
    "outbox_core/engine/run/running.py",
    "outbox_core/engine/settle/write_queue.py",
    "outbox_core/subscriptions/batches.py",
    "outbox_core/events/following/follower.py",
    "outbox_core/events/following/shared_thread.py",
    "outbox_core/subscriptions/launching.py",
    "outbox_core/subscriptions/matching.py",
    "outbox_core/flower/jobs.py",
    "outbox_core/common/handlers.py",
    "outbox_core/observers/delivery.py",
    "outbox_core/observers/following.py",
    "outbox_core/observers/leases.py",
    "outbox_core/observers/listeners.py",
    "outbox_core/observers/poll.py",
    "outbox_core/operations/erasing/results.py",  # Each result backend has its own errors.
    "outbox_core/operations/metrics/prometheus.py",
    "outbox_core/operations/schedules/reading.py",
    "outbox_core/common/listening.py",
    "outbox_core/tasks/batched.py",
    "outbox_core/running/builtins.py",
    "outbox_core/tasks/canvas/backend.py",
    "outbox_core/tasks/canvas/collecting.py",
    "outbox_core/tasks/waits.py",
    "outbox_core/tasks/periodic/entries.py",
    "outbox_core/tasks/periodic/firing.py",
    "outbox_core/tasks/sending/limits.py",  # The key and cost functions are user code.
    "outbox_core/tasks/output/flushing.py",
    "outbox_core/tasks/output/polling.py",
    "outbox_core/tasks/result_polling.py",
    "outbox_core/running/attempt.py",
    "outbox_core/running/batch.py",
    "outbox_core/tasks/revoking/reporting.py",
    "outbox_core/running/handler.py",
    "outbox_core/running/named.py",
    "outbox_core/running/run_steps.py",
    "outbox_core/running/turns.py",  # A key function is user code.
    "outbox_core/tasks/sending/reused.py",
    "outbox_core/tasks/lifespan.py",
    "outbox_core/running/logs.py",
    "outbox_core/running/replay.py",
    "outbox_core/tasks/revoking/control.py",
    "outbox_core/tasks/sending/notices.py",
    "outbox_core/tasks/sending/received.py",
    "outbox_core/tasks/sending/routing.py",
    "outbox_core/tasks/sql/relay.py",
    "outbox_core/tasks/values/errors.py",
    "outbox_core/workflows/models.py",
    "outbox_core/workflows/outcomes.py",
    "outbox_core/workflows/sent.py",  # An argument's `__repr__` is user code.
    "outbox_core/workflows/undo_task.py",
    "outbox_core/telemetry/logs.py",  # So is the `__str__` of a log record's argument.
    "outbox_core/telemetry/otel.py",
    "outbox_core/webhook/secrets.py",
    "outbox_core/worker/celery/beat.py",
    "outbox_core/worker/celery/failed_start.py",
    "outbox_core/worker/celery/step_writes.py",
    "outbox_core/worker/celery/feeder.py",
    "outbox_core/worker/celery/mailbox.py",  # Each transport has its own errors.
    "outbox_core/worker/celery/health.py",
    "outbox_core/worker/celery/install.py",
    "outbox_core/worker/celery/intake.py",
    "outbox_core/worker/celery/stalls.py",
    "outbox_core/worker/celery/pool_process.py",
    "outbox_core/worker/celery/publishing.py",
    "outbox_core/worker/celery/receiving.py",
    "outbox_core/worker/celery/request.py",
    "outbox_core/worker/celery/unacked.py",
    "outbox_core/worker/lifecycle_consumer.py",
    "outbox_core/engine/run/loop.py",
    "outbox_core/worker/service.py",  # An error in the start of its threads ends the worker.
    "outbox_core/engine/run/slice.py",
    "tasks/consumer.py",
}
"""The files that may catch every exception, because they call foreign code or keep a thread running."""

READ_THE_DRIVERS_ERRORS = {
    "schema/index_builds.py": "a timeout shows that writes wait, and a user may not see other operations",
    "schema/changes.py": "a change that did not get its lock in time is repeated",
    "schema/lease.py": "a lease that cannot be released expires",
    "engine/mongo/relay_session.py": "a session that cannot be killed expires",
    "engine/mongo/errors.py": "the one place that says what is transient",
    "engine/mongo/internals.py": "raises the error on which the driver drops its connections to a server",
    "engine/mongo/inserts.py": "a bulk error's answer to each document: a duplicate is told from a failure",
    "subscriptions/store/group.py": "a bulk error's count of moved cursors: a damaged one holds back no others",
    "engine/store/outcomes.py": "as inserts: a run record that a newer claim has written; "
    "a refused statement of a combined write: separate commands then find out which, and why",
    "engine/store/maintenance.py": "a duplicate of the upsert that creates a tick: another beat made it",
    "schema/steps.py": "a collection, or a record of a step, that another process made meanwhile",
    "engine/mongo/documents.py": "what does not decode becomes a ValueError, document by document",
    "telemetry/store.py": "a duplicate of the upsert that makes a counter or an alarm: another process made it",
    "operations/health/store/deployment.py": "a member that changes its state refuses anything, so it is asked again",
    "engine/mongo/sessions.py": "a refusal to show the default write concern: the transaction is set to majority; "
    "a refusal of the marker: a user with access to events alone can still append",
    "engine/mongo/client.py": "a refusal of a command shows what the server lacks",
    "operations/health/store/write_probe.py": "the error of a trial write says why MongoDB refuses writes",
}
"""The modules that name an error of pymongo or bson, and what for."""


def handlers_of_anything(tree: ast.AST) -> Iterator[ast.ExceptHandler | ast.Call]:
    """Handlers that stop any error: those that raise it again, bare, let it pass and are none."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ExceptHandler) and (node.type is None or names_in(node.type) & ANYTHING):
            if not (isinstance(node.body[-1], ast.Raise) and node.body[-1].exc is None):
                yield node
        elif isinstance(node, ast.Call) and (
            "SuppressErrors" in names_in(node.func)
            or ("suppress" in names_in(node.func) and any(names_in(argument) & ANYTHING for argument in node.args))
        ):
            yield node


def names_in(node: ast.AST) -> set[str]:
    found = {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
    return found | {each.attr for each in ast.walk(node) if isinstance(each, ast.Attribute)}


def modules(*folders: str, containing: tuple[str, ...]) -> Iterator[tuple[str, ast.AST]]:
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            text = path.read_text("utf-8")
            if any(word in text for word in containing):
                yield str(path.relative_to(ROOT)), ast.parse(text)


def test_only_the_listed_files_catch_every_exception() -> None:
    sources = modules("outbox_core", "tasks", containing=("Exception", "except:", "catchable", "SuppressErrors"))
    found = {name for name, tree in sources if any(handlers_of_anything(tree))}
    assert found == NAMED_EDGES


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("try:\n    f()\nexcept Exception:\n    pass", 1),
        ("try:\n    f()\nexcept:\n    pass", 1),
        ("try:\n    f()\nexcept (ValueError, BaseException) as error:\n    log(error)", 1),
        ("with contextlib.suppress(Exception):\n    f()", 1),
        ("try:\n    f()\nexcept Exception as error:\n    raise Other from error", 1),
        ("try:\n    f()\nexcept BaseException:\n    undo()\n    raise", 0),
        ("try:\n    f()\nexcept ValueError:\n    pass", 0),
    ],
)
def test_each_form_of_a_catch_all_handler_is_detected(source: str, count: int) -> None:
    assert len(list(handlers_of_anything(ast.parse(source)))) == count


def test_the_drivers_errors_are_named_only_where_a_reason_is_given() -> None:
    drivers = {"pymongo.errors", "bson.errors"}
    naming = {
        name
        for name, tree in modules("outbox_core", "tasks", containing=("pymongo", "bson"))
        for node in ast.walk(tree)
        if (isinstance(node, ast.ImportFrom) and node.module in drivers)
        or (isinstance(node, ast.Import) and any(alias.name in drivers for alias in node.names))
        or (isinstance(node, ast.Attribute) and node.attr == "errors" and names_in(node) & {"pymongo", "bson"})
    }
    # The stand-in for the driver raises them.
    stand_in = {f"outbox_core/local/memory/{name}.py" for name in ("collection", "database", "driver")}
    assert naming == {f"outbox_core/{name}" for name in READ_THE_DRIVERS_ERRORS} | stand_in


def parts_of_the_whole_store() -> set[str]:
    """Return the classes of queries that are built from the handle of all tenants."""
    return {
        node.name
        for name, tree in modules("outbox_core", containing=("store: Store",))
        if re.search(r"/(store|schema)[/.]", name)
        for node in tree.body
        if isinstance(node, ast.ClassDef) and re.search(r"def __init__\(self, store: Store\b", ast.unparse(node))
    }


@pytest.mark.promise("L21")
def test_the_calls_that_span_tenants_are_a_short_closed_list(twin) -> None:
    assert {name for name in (*vars(Store), *vars(twin.store)) if not name.startswith("_")} == {
        *("database", "storage", "limits", "clock", "entropy", "meters"),  # The parts are built from these.
        "maintenance",
        "pauses",
        "limiters",
        "surveys",  # A limit can be shared by all tenants.
        "lines",  # As above.
        "workers",
        "transactions",  # Every tenant's handle has the same object.
        "writer",  # Only the tenants that are named.
        "tenant",
        "group",
    }
    assert parts_of_the_whole_store() == {
        *("MongoMeters", "MongoMetricsStore", "TaskCounter", "MongoWorkflowCounts"),
        *("MongoSchema", "MongoLifecycleMaintenance", "MongoUndrained"),
        *("MongoRetention", "EventRetention", "MongoRunRecords"),
        *("MongoSearch", "MongoMatches", "MongoEventSearch", "MongoEventFeed", "MongoWorkflows"),
        "MongoPauses",
        "MongoResults",
        "MongoOutput",  # As with a result, an id is enough. Tenants share commands.
        "MongoUnreached",  # A revocation can be for all tenants.
        "MongoLimitedCalls",  # The places and charges of waiting calls, without their arguments.
        "MongoLimitAdmin",  # As above, and the overrides and debts of limits.
        *("MongoSchedules", "MongoTaskSchedules"),
        *("MongoDeclarations", "SharedSubscriptions", "SubscriptionHistory"),
        "MongoFutureTimes",  # Times alone, and the schedules that `MongoTaskSchedules` also reads.
        "MongoWriteProbe",  # It reads and changes no data.
        *("ObservedCards", "Tenant", "Group"),  # Only the tenants that are named.
    }
    # Only the tenants that are named.
    assert set(port_methods(MongoGroup)) == {"read", "commit", "add_cursors", "clear_undrained", "launches"}
    assert set(port_methods(MetricsStore)) == {
        "add",  # The counters belong to no tenant.
        "add_activity",  # As above.
        "activity",  # Counts, and recent failures for operators.
        "add_runs",  # By task name and queue, of no tenant.
        "recent_runs",  # As above.
        "total_runs",  # As above.
        "task_counts",  # Names and numbers alone.
        "raised",  # As above, the alarms.
        "alarm_subjects",  # As above.
        "read",  # Numbers alone.
    }
    assert set(port_methods(MongoSearch)) == {  # Reads only.
        *("subscribed_tasks", "count_by_subscription", "recent_launches"),
        *("extent", "candidates", "blocked_ids", "tasks", "count_tasks", "tasks_with_id", "started", "may_have_held"),
        "outlines",
        *("count_errors", "count_paths", "last_errors", "error_classes", "heads", "locate", "owners"),
    }
    assert set(port_methods(MongoEventFeed)) == {"counters", "horizons", "entries", "staged"}  # Reads only.
    # Celery finds a result by its task's id alone.
    assert set(port_methods(MongoResults)) == {"tasks", "forget", "values", "answers", "put", "swap", "delete"}
    assert set(port_methods(MongoPauses)) == {
        "pause",  # What its scope names: of all tenants, a bot alone.
        "resume",  # As above.
        "all",  # What operators named, who and why.
        "of_tenant",  # Only the tenants that are named.
        "by_tenant",  # As above.
        "complete",  # Marks on rules alone.
        "lifted",  # As `all`.
        "forget",  # One such name.
        "holding",  # Tenants' names alone.
        "free",  # Rules' names alone.
    }
    of_maintenance = (MongoMaintenance, MongoLifecycleMaintenance, MongoSchema, MongoUndrained)
    assert {name for port in of_maintenance for name in port_methods(port)} == {
        "now",  # The server's clock belongs to no tenant.
        "estimated_now",  # As above.
        "cache_bytes",  # A setting of the server.
        "tick_due",  # The ticks belong to no tenant.
        "undrained_tenants",  # Tenants' names alone.
        "tenants",  # As above.
        "unfinished_tenants",  # As above.
        "tenants_to_unblock",  # As above.
        "tenants_without",  # As above.
        "due_queues",  # As above, and queue names.
        "remember_revoked",  # Celery revokes by task id, without a tenant.
        "forget_revoked",
        "has_audited",  # Only yes or no. An operator's action can span tenants.
        "check_chunks",  # It removes only what no tenant's document lists.
        "revoked",
        "revoked_within",
        "past_deadline",  # Ids and tenants' names alone.
        "missed_undos",  # As above.
        "forget_deadlines",  # It takes the tenant.
        "mark_undo_checked",  # As above.
        "lagging_tenants",  # As above.
        "due_consumers",  # Names of tenants and consumers alone.
        "lifecycle_tenants",  # Tenants' names alone.
        "dead_tenants",  # As above.
        "audit_tenants",  # As above.
        "prune_audit",  # Returns a count. A pause of all tenants is audited under no tenant.
        "ensure_schema",  # The schema belongs to no tenant.
        "pending_schema",  # As above.
    }
    assert set(port_methods(WorkFinder)) == {
        "abort_abandoned",  # Transactions of lost workers. Returns a count.
        "terminated_claims",  # Only of the effects that the worker holds.
        "return_known",  # Undoes `set_aside`.
        "set_aside",  # A task that is unknown, or paused for all tenants. Returns a count.
        "resume_passed_over",  # A task that was unknown to all workers. Returns a count.
        "queues",  # Queue names only.
        "now",  # The server's clock belongs to no tenant.
        "scheduled",  # Waiting calls, for operators who run `celery inspect`.
    }
    assert set(port_methods(MongoLeases)) == {"overdue", "check_writes", "record_ends"}  # Ids and times only.
    # Tenant ids, queue names, delays, pauses, ticks and workers only.
    assert set(port_methods(Polling)) == {"poll", "poll_rest", "has_due", "due_tenants"}
    assert set(port_methods(Announcing)) == {
        "watch_effects",  # Ids, names and delays only.
        "watch_tenants",  # Tenant ids only.
    }
