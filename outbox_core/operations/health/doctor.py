"""Check a deployment, and give a fix for each finding."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from fnmatch import fnmatchcase
from functools import cached_property, partial
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import Finding, subjects_of
from outbox_core.common.handlers import load_bots
from outbox_core.common.ids import TASKS
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import Service
from outbox_core.engine.mongo.client import lacks_index
from outbox_core.engine.mongo.errors import has_timed_out
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.engine.workflows.versions import UNDECLARED
from outbox_core.errors import AccessDeniedError, OutboxError, UnreachableError
from outbox_core.operations.events.reading import unmatched_types
from outbox_core.operations.health.checks import (
    CheckResult,
    clock_difference,
    describe_storage,
    finding_of,
    future_times,
    observers_without_consumers,
    unobserved_deletes,
)
from outbox_core.operations.health.overdue import (
    OVERDUE_AFTER,
    OverdueCalls,
    overdue_consumers,
    overdue_events,
    overdue_schedules,
)
from outbox_core.operations.health.services import Services
from outbox_core.operations.health.store.deployment import (
    bots_in_use,
    data_members,
    missing_privileges,
    unfinished_chords,
)
from outbox_core.operations.health.store.overdue import OverdueEffects
from outbox_core.operations.health.store.storage import read_storage
from outbox_core.operations.health.store.write_probe import MongoWriteProbe
from outbox_core.operations.limits.reading import KnownLimits
from outbox_core.operations.limits.stale import stale_overrides
from outbox_core.operations.limits.store.waiting import MongoLimitedCalls
from outbox_core.operations.relay import LATE, REMEDY, backlog_text, read_backlog
from outbox_core.schema.steps import background_steps
from outbox_core.subscriptions.bots import registry
from outbox_core.subscriptions.declaring import IN_USE
from outbox_core.subscriptions.shared import shared_subscriptions
from outbox_core.subscriptions.store.declarations import MongoDeclarations
from outbox_core.subscriptions.store.subscriptions import SharedSubscriptions
from outbox_core.subscriptions.versions import declared_by
from outbox_core.tasks.periodic.firing import LEAVE_TO_BEAT
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import beat_key
from outbox_core.tasks.registry import handlers_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from outbox_core.engine.model.workers import Worker
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.operations.health.write_refusals import WriteRefusal
    from outbox_core.tasks.periodic.firing import Entries
    from outbox_core.tasks.registry import Dependencies
    from outbox_core.telemetry.metrics import Overview

START_BROKER = "start the broker, let it accept writes, or correct its URL"
LOAD_APP = "run `celery -A APP outbox doctor`"

_SAFE_MEMBERS = 3
_WRITING_ROLES = frozenset({"worker", "eraser"})
_LATE = timedelta(minutes=1)
_MAX_FINDINGS = 20
_MAX_COUNTED = 1_000


class _InUse(NamedTuple):
    """The bots and tasks that stored work refers to, and their named queues."""

    bots: Sequence[str]
    queues: Sequence[str]


def uses_events(outbox: OperatorMethods) -> bool:
    """Return whether a deployment has subscriptions or consumers, including ended and retired ones."""
    return any(next(outbox.tenants(having=kind), "") for kind in ("subscriptions", "consumers")) or bool(
        outbox.store.part(SharedSubscriptions).all()
    )


def _has_subscriptions(outbox: OperatorMethods) -> bool:
    """Return whether a subscription is in use. A declared one keeps its document after it has ended."""
    if any(outbox.tenants(having="subscriptions")) or shared_subscriptions(outbox.store):
        return True
    return any(declaration.state in IN_USE for declaration in outbox.store.part(MongoDeclarations).all().values())


def _has_consumers(outbox: OperatorMethods) -> bool:
    """Return whether a consumer is in use. A retired one keeps its record."""
    for tenant_id in outbox.tenants(having="consumers"):
        consumers = outbox.lifecycle.tenant(tenant_id).consumers.all()
        are_unreadable = not consumers
        if are_unreadable or any(consumer.retired_at is None for consumer in consumers):
            return True
    return False


def latest_workers(outbox: OperatorMethods) -> Sequence[Worker]:
    """Return the live workers or, if there are none, the last one that reported."""
    try:
        workers = outbox.store.workers.all() if outbox.settings.uses_mongo else ()
    except OutboxError:
        return ()  # The checks report a database that fails.
    live = [worker for worker in workers if worker.alive]
    return live or sorted(workers, key=lambda worker: worker.seen_at)[-1:]


def unconsumed_queues(workers: Sequence[Worker], named: Sequence[str]) -> list[str]:
    """Return the default and `named` queues that no live worker has reported."""
    needed = {*named, *(worker.default_queue for worker in workers)}
    consumed = {queue for worker in workers if worker.alive for queue in worker.queues}
    return sorted(needed - consumed)


def _after_refusal(refusal: WriteRefusal) -> str:
    return f"workers continue when they can write to MongoDB: {refusal.fix}"


class Doctor:
    """Checks an outbox for a database role.

    `without_workers` takes the named queues in use, and returns the queues that no worker consumes, or None if unknown.
    `missing_settings` returns the Celery settings that the workers need to outlast a fault of their broker. With
    `periodic=True`, `periodic` has the app's entries, and why each of the others depends on beat. If the app is not
    loaded, `reported_tasks` are the tasks that its workers have.
    """

    def __init__(
        self,
        outbox: OperatorMethods,
        role: str,
        without_workers: Callable[[Sequence[str]], list[str] | None],
        missing_settings: Callable[[], list[str]] = list,
        periodic: tuple[Entries, Mapping[str, str]] | None = None,
        code: Dependencies | None = None,
        *,
        reported_tasks: Collection[str] | None = None,
    ) -> None:
        self._reported_tasks = reported_tasks
        self._code = code
        self._periodic = periodic
        self._outbox = outbox
        self._role = role
        self._without_workers = without_workers
        self._missing_settings = missing_settings
        self._has_bots = False
        self._refusal: WriteRefusal | None = None

    def results(self) -> Iterator[tuple[str, CheckResult]]:
        """Run the checks. A database that fails or has an outdated schema is not read any further."""
        mongo = self._outbox.settings.uses_mongo
        basics = {"replica set": self._replica_set, "privileges": self._privileges} if mongo else {}
        others = {"bots": self._bots, "ticks": self._ticks} if mongo else {}
        if mongo and self._periodic:
            others["schedules"] = partial(self._schedules, *self._periodic)
        if mongo and declared_by(self._outbox.tasks):
            others["subscriptions"] = self._subscriptions
        if mongo:
            others["storage"] = self._storage
        if mongo and self._code:
            others["going back"] = partial(self._going_back, self._code)
        load_bots(self._outbox.settings.bots)
        named_queues: Sequence[str] = ()
        default_queues: Sequence[str] = ()
        checks_relay = bool(self._outbox.settings.postgres_url)
        for name, check in {**basics, "schema": self._schema, **others, "alarms": self._alarms}.items():
            try:
                result = check()
            except OutboxError as error:
                fix = f"check the server, and the address and user in {self._urls}"
                if name not in basics and has_timed_out(error) and not isinstance(error, UnreachableError):
                    fix = "run this again with a longer OUTBOX_OP_TIMEOUT"
                yield name, CheckResult("error", str(error), fix)
                checks_relay = checks_relay and mongo  # Otherwise it would report the same error again.
                break
            yield name, result
            if name == "replica set" and self._refusal and not self._refusal.is_for_this_user:
                yield "writes", CheckResult("error", self._refusal.text, self._refusal.fix)
            if name == "schema" and result.status == "error":
                break
        else:
            named_queues = self._in_use.queues if mongo else ()
            default_queues = self._services.default_queues_in_use() if mongo else ()
            yield from self._times_and_waits()
            yield from self._changed_workflows()
            yield from self._ignored_versions() if mongo else ()
            yield from self._event_types()
            yield from self._between_services() if mongo and not self._refusal else ()
            yield from self._checks()
        if checks_relay:
            yield "relay", self._relay()
        yield "queues", self._queues(named_queues, default_queues)
        if missing := self._missing_settings():
            text = "workers can exit when Redis fails"
            yield "broker settings", CheckResult("warning", text, f"set {', '.join(missing)}")

    def title(self, name: str) -> str:
        """Return what a check is called in text. Its name is a JSON value."""
        return {"bots": "bots" if self._has_bots else "tasks", "ticks": "periodic checks"}.get(name, name)

    @property
    def _urls(self) -> str:
        settings = self._outbox.settings
        configured = {"OUTBOX_MONGO_URL": settings.uses_mongo, "OUTBOX_POSTGRES_URL": settings.postgres_url}
        return " or ".join(name for name, is_set in configured.items() if is_set)

    @cached_property
    def _in_use(self) -> _InUse:
        bots = bots_in_use(self._outbox.store.database)
        store = self._outbox.store
        due = store.part(MongoLimitedCalls).needing_workers(store.maintenance.due_queues())
        queues = {StoredQueue.parse(queue).name for queue in due}
        queues |= {bot.flow.queue for bot in registry if bot.bot_id in bots}
        # Another service's workers may use another broker, and so not answer.
        queues -= {queue for worker in self._services.others if worker.alive for queue in worker.queues}
        return _InUse(bots, sorted(queues - {""}))

    @cached_property
    def _services(self) -> Services:
        workers: Sequence[Worker] = ()
        with suppress(AccessDeniedError):
            workers = self._outbox.store.workers.all()
        is_loaded = self._reported_tasks is None and self._code is not None
        return Services(self._outbox.store, workers, self._outbox.runtime.service if is_loaded else Service())

    def _unless_refused(self, fix: str) -> str:
        """Return the fix for work that workers have not done, unless no worker could do it."""
        return _after_refusal(self._refusal) if self._refusal else fix

    def _times_and_waits(self) -> Iterator[tuple[str, CheckResult]]:
        """Yield the results of the checks of clocks and of overdue work that have something to report."""
        clocks: dict[str, Callable[[], CheckResult | None]] = {}
        overdue: dict[str, Callable[[], CheckResult | None]] = {}
        if self._outbox.settings.uses_mongo:
            store = self._outbox.store
            clocks = {"clock": partial(clock_difference, store), "clock went back": partial(future_times, store)}
            overdue = {
                "overdue calls": self._overdue_calls,
                "overdue events": partial(overdue_events, self._overview),
                "overdue schedules": partial(overdue_schedules, store, self._overview),
            }
        overdue["overdue consumers"] = partial(overdue_consumers, self._overview)
        for name, check in (clocks | overdue).items():
            try:
                result = check()
            except OutboxError as error:
                result = CheckResult("warning", f"the check cannot be made: {error}", "check the server")
            if result and result.fix and name in overdue:
                result = result._replace(fix=self._unless_refused(result.fix))
            if result:
                yield name, result

    def _overdue_calls(self) -> CheckResult | None:
        store = self._outbox.store
        effects = OverdueEffects(store.database, store.maintenance.now() - OVERDUE_AFTER)
        return OverdueCalls(store, self._outbox.runtime, effects).result()

    def _between_services(self) -> Iterator[tuple[str, CheckResult]]:
        """Yield a result only if there is something to report."""
        try:
            for problem in self._services.problems():
                if finding := finding_of(problem.items, problem.text, problem.fix, problem.status):
                    yield problem.check, finding
        except OutboxError as error:
            yield "services", CheckResult("warning", f"they cannot be compared: {error}", "check the server")

    def _checks(self) -> Iterator[tuple[str, CheckResult]]:
        """Yield one result for the checks that fail. Those that workers have counted are among the alarms."""
        checks = self._outbox.runtime.checks
        fixes: dict[str, str] = {}
        try:
            for finding in self._findings():
                if not checks.allows(finding.check, finding.subject):
                    fixes[f"{finding.problem} [{finding.key}]"] = finding.check.fix
        except OutboxError as error:
            yield "further checks", CheckResult("warning", f"they cannot be made: {error}", "check the server")
        if fixes:
            status = "error" if checks.is_strict else "warning"
            listed = list(fixes)[:_MAX_FINDINGS]
            more = f" {len(fixes) - len(listed)} more are not listed." if len(fixes) > len(listed) else ""
            distinct_fixes = dict.fromkeys(fixes[problem] for problem in listed)
            yield "checks", CheckResult(status, " ".join(listed) + more, " ".join(distinct_fixes))

    def _findings(self) -> Iterator[Finding]:
        outbox = self._outbox
        yield from list(outbox.runtime.checks.standing)
        if outbox.settings.uses_mongo:
            yield from self._unused_patterns()
            with suppress(AccessDeniedError):  # Not every role may read the limits.
                limits = KnownLimits(outbox.store, outbox.runtime)
                yield from stale_overrides(limits.controls, limits.in_code())
        with suppress(AccessDeniedError):
            yield from observers_without_consumers(outbox)
        yield from unobserved_deletes(outbox)

    def _unused_patterns(self) -> Iterator[Finding]:
        """A pattern may name the tasks of another service, which this app calls by name."""
        for pattern in self._code.unused_patterns if self._code else ():
            if not any(fnmatchcase(name, pattern) for worker in self._services.others for name in worker.tasks):
                yield Finding(Check.PATTERN_MATCHES_NO_TASK, "", f"durable= has {pattern!r}")

    @cached_property
    def _overview(self) -> Overview:
        return self._outbox.overview(backlog=False)

    def _replica_set(self) -> CheckResult:
        """Probe the writes first, because the check of the server's features would wait for one."""
        refusal = self._outbox.store.part(MongoWriteProbe).refusal()
        if refusal and not refusal.is_for_this_user:
            self._refusal = refusal
            return CheckResult("ok", "connected")
        if self._role in _WRITING_ROLES:
            self._refusal = refusal
        members = data_members(self._outbox.store.database)
        if members is None or members >= _SAFE_MEMBERS:
            return CheckResult("ok", f"connected to {members} members" if members else "connected to a sharded cluster")
        return CheckResult("warning", f"connected, but only {members} member(s) hold data", "use three in production")

    def _privileges(self) -> CheckResult:
        missing = missing_privileges(self._outbox.store.database, self._role)
        fix = f"run `outbox schema --roles`, and use a user with the role {self._outbox.settings.mongo_db}-{self._role}"
        if missing is None:
            return CheckResult("warning", "no MongoDB user is logged in", fix)
        sufficient = CheckResult("ok", f"sufficient for the {self._role} role")
        return finding_of(missing, "the user may not", fix) or sufficient

    def _schema(self) -> CheckResult:
        pending = [step for one in self._outbox.databases for step in self._outbox.schema_of(one).pending_schema()]
        if not background_steps().issuperset(pending):
            return CheckResult("error", f"missing steps: {len(pending)}", "run `outbox schema`")
        if pending:
            text = f"missing steps: {len(pending)}, which workers can run without ({', '.join(pending)})"
            return CheckResult("warning", text, "run `outbox schema`, which also shows a build that is in progress")
        return CheckResult("ok", "up to date")

    def _bots(self) -> CheckResult:
        runtime = self._outbox.runtime
        used = self._in_use.bots
        unknown = [name for name in used if not (runtime.bots.get(name) or runtime.tasks.get(name))]
        of_others = {name for worker in self._services.others for name in (*worker.tasks, *worker.bots)}
        unknown = [name for name in unknown if name not in of_others]
        are_tasks = bool(used) and all(runtime.tasks.get(name) or "." in name for name in used)
        self._has_bots = not are_tasks and bool(next(self._outbox.tenants(having="subscriptions"), ""))
        if self._reported_tasks is not None:
            unknown = [name for name in unknown if name not in self._reported_tasks]
            # Workers do not report their bots.
            may_be_bots = self._has_bots or shared_subscriptions(self._outbox.store)
            if may_be_bots and (unchecked := finding_of(unknown, "not known without the app:", LOAD_APP, "warning")):
                return unchecked
        cancel = "to drop the calls of a removed task, use `outbox tasks cancel --name NAME`"
        if unknown and not self._outbox.store.part(MongoDeclarations).all().keys().isdisjoint(unknown):
            cancel += ", after ending its subscription with `outbox subscriptions remove NAME`"
        if self._has_bots:
            fix = f"add their modules to OUTBOX_BOTS or to the app, on every worker; {cancel}"
            finding = finding_of(unknown, "unknown bots or tasks:", fix)
        else:
            finding = finding_of(unknown, "unknown tasks:", f"import them in the app, on every worker; {cancel}")
        return finding or CheckResult("ok", f"all {len(used)} in use are known")

    def _ticks(self) -> CheckResult:
        overdue = self._overview.ticks_overdue
        if not overdue.keys() >= {"drain", "sweep"}:
            return CheckResult("error", "they have never run", self._ticks_fix())
        late = max(overdue["drain"], overdue["sweep"])
        if late >= _LATE:
            return CheckResult("error", f"they are {late.total_seconds():.0f} s overdue", self._ticks_fix())
        return CheckResult("ok", "they run on time")

    def _ticks_fix(self) -> str:
        """Workers run overdue ticks without beat, once they have connected to the broker."""
        if self._refusal:
            return _after_refusal(self._refusal)
        try:
            missing = self._without_workers(())
        except OutboxError:
            return "restore the broker; a new worker does not run them until it has connected"
        if missing == []:
            return "workers are running; check their logs, and that they use this database"
        return "start a worker"

    def _schedules(self, entries: Entries, reasons: Mapping[str, str]) -> CheckResult:
        """Beat records the entries that only its scheduler stores."""
        document = self._outbox.store.part(MongoTaskSchedules).get(beat_key(entries.app)) or {}
        recorded = document.get("sent_by_beat")
        reasons = {**dict.fromkeys(map(str, document.get("fired_by_beat") or ()), "no worker has it"), **reasons}
        fired = {entry.definition.name for entry in entries.by_key.values()}
        others = [str(name) for name in recorded if str(name) not in fired] if isinstance(recorded, list) else []
        reasons = {**dict.fromkeys(others, "beat's scheduler has it, and beat_schedule does not"), **reasons}
        listed = "; ".join(f"{name!r} ({reason})" for name, reason in sorted(reasons.items()))
        findings = {"; ".join(entries.warnings): LEAVE_TO_BEAT} if entries.warnings else {}
        if listed:
            fix = "run exactly one beat, or make them durable entries of beat_schedule, or use schedule_task"
            findings[f"these entries still depend on beat: {listed}"] = fix
        if findings:
            return CheckResult("warning", "; ".join(findings), "; ".join(findings.values()))
        return CheckResult("ok", f"workers fire all {len(fired)} entries of beat_schedule")

    def _subscriptions(self) -> CheckResult:
        stored = {
            sub_id: one
            for sub_id, one in self._outbox.store.part(MongoDeclarations).all().items()
            if one.state in IN_USE
        }
        active = {sub_id for sub_id, one in stored.items() if one.subscription.enabled}
        missing = sorted(declared_by(self._outbox.tasks).keys() - active)
        fix = self._unless_refused("start a worker that has these tasks, or run `celery -A APP outbox schema`")
        summary = "the declared one is active" if len(active) == 1 else f"all {len(active)} declared ones are active"
        return finding_of(missing, "not active:", fix) or CheckResult("ok", summary)

    def _changed_workflows(self) -> Iterator[tuple[str, CheckResult]]:
        """Yield a result only if workers have reported such a run. They report a held task at each try."""
        check = Check.WORKFLOW_CHANGED
        keys = (one.subject for one in self._overview.conditions if one.alarm == Alarm.FAILED_CHECK)
        names = sorted(subjects_of(check, keys))
        text = "in the last 15 minutes, a run has missed a finished step or its wait in"
        fix = f"{check.consequence} See `outbox tasks list --stopped --name NAME`. {check.fix}"
        if finding := finding_of(names, text, fix, "warning"):
            yield "workflows", finding

    def _ignored_versions(self) -> Iterator[tuple[str, CheckResult]]:
        """Yield a result only if a live worker of an earlier release has a task that declares versions."""
        live = [worker for worker in latest_workers(self._outbox) if worker.alive]
        versioned = {name for name, one in handlers_of(self._outbox.tasks).items() if one.versions != UNDECLARED}
        versioned.update(name for worker in live for name in worker.versions)
        old = [worker for worker in live if not worker.knows_versions and worker not in self._services.others]
        items = [f"{name} ({worker.name})" for worker in old for name in sorted(versioned.intersection(worker.tasks))]
        text = "workers of release 0.9.0 or earlier ignore `versions`, and can run the wrong version of"
        if finding := finding_of(items, text, "upgrade or stop those workers before a task gets `versions`"):
            yield "versions", finding

    def _event_types(self) -> Iterator[tuple[str, CheckResult]]:
        """Yield a result only if there is something to report. It is a warning, because such a type may be intended."""
        try:
            unmatched = unmatched_types(self._outbox.store) if self._outbox.settings.uses_mongo else []
        except OutboxError as error:
            if not lacks_index(error):  # The check of the schema reports that.
                yield "event types", CheckResult("warning", f"they cannot be read: {error}", "check the server")
            return
        fix = (
            "correct the type or subscribe to it; see `outbox events list --type TYPE`; "
            "ignore this if the type is only used with follow_events"
        )
        if finding := finding_of(unmatched, "no subscription matched", fix, "warning"):
            yield "event types", finding

    def _storage(self) -> CheckResult:
        try:
            storage = read_storage(self._outbox.store.database)
        except AccessDeniedError:
            return CheckResult("warning", "the user may not read its size", "run `outbox schema --roles`")
        return CheckResult("ok", describe_storage(storage, self._outbox.tasks, self._outbox.settings.event_retention))

    def _going_back(self, code: Dependencies) -> CheckResult:
        own = ", ".join(f"{name} ({', '.join(features)})" for name, features in code.features.items())
        if code.durable:
            return CheckResult("ok", f"these tasks need the outbox: {own}" if own else "`durable=` can be reverted")
        counts = {
            "unfinished or failed calls": sum(self._outbox.overview().rows.values()),
            "members of chords": unfinished_chords(self._outbox.store.database),
            "calls in PostgreSQL": self._overview.relay.rows if self._overview.relay else 0,
            "schedules": len(self._outbox.store.part(MongoTaskSchedules).page(f"{TASKS}|", "", _MAX_COUNTED)),
        }
        needs = [*(f"{what} ({count:,})" for what, count in counts.items() if count), *code.settings, own]
        if self._overview.relay and self._overview.relay.error:
            needs.append("any calls in PostgreSQL, which cannot be counted")
        if _has_subscriptions(self._outbox) or _has_consumers(self._outbox):
            needs.append("subscriptions or consumers")
        listed = ", ".join(filter(None, needs))
        return CheckResult("ok", f"`install` is still needed for {listed}" if listed else "`install` can be removed")

    def _alarms(self) -> CheckResult:
        active = [f"{one.alarm} ({one.subject}: {one.text})" for one in self._overview.conditions]
        fix = "see docs/runbook.md; an alarm ends 15 minutes after its cause"
        has_failed_check = any(one.alarm == Alarm.FAILED_CHECK for one in self._overview.conditions)
        is_error = has_failed_check and self._outbox.runtime.checks.is_strict
        return finding_of(active, "active:", fix, "error" if is_error else "warning") or CheckResult("ok", "none")

    def _relay(self) -> CheckResult:
        calls = self._outbox.postgres.calls
        try:
            obstacle = calls.obstacle(self._role)
            only_observes = obstacle and not obstacle.used and self._outbox.lifecycle is self._outbox.postgres
        except OutboxError as error:
            return CheckResult("error", str(error), "check the server, and the address and user in OUTBOX_POSTGRES_URL")
        if obstacle and only_observes:
            return CheckResult("warning", obstacle.text, f"to call tasks in SQL transactions, {obstacle.fix}")
        if obstacle:
            return CheckResult("error", obstacle.text, obstacle.fix)
        if self._role == "application" and calls.obstacle("monitor"):
            return CheckResult("ok", "sufficient privileges for the application role")
        return self._backlog()

    def _backlog(self) -> CheckResult:
        backlog = read_backlog(self._outbox.postgres.calls)
        if backlog.error:
            return CheckResult("error", backlog_text(backlog), "check the server")
        if backlog.oldest >= LATE:
            return CheckResult("warning", backlog_text(backlog), self._unless_refused(REMEDY))
        return CheckResult("ok", backlog_text(backlog))

    def _queues(self, named: Sequence[str], default_queues: Sequence[str]) -> CheckResult:
        """`default_queues` are those of the app's workers, whose settings can differ from this process's."""
        try:
            missing = self._without_workers(named)
        except OutboxError as error:
            return CheckResult("error", str(error), START_BROKER)
        if missing is None:
            return CheckResult("warning", "workers cannot be asked", "set worker_enable_remote_control")
        if missing and self._refusal:  # Reports are out of date, and a new worker does not finish starting.
            text = f"no worker is known to consume {', '.join(missing)}"
            return CheckResult("warning", text, _after_refusal(self._refusal))
        own = self._outbox.runtime.default_queue
        workers_use_another = bool(default_queues) and own not in default_queues
        if workers_use_another and own in missing and own not in named and not self._services.has_calls_in(own):
            missing = [queue for queue in missing if queue != own]
            if not missing:
                text = f"no worker consumes this shell's default queue, {own}, but no durable call is stored in it"
                fix = f"give every process the task_default_queue of the workers: {', '.join(default_queues)}"
                return CheckResult("warning", text, fix)
        fix = f"start a worker with --queues={','.join(missing)}"
        if stranded := [queue for queue in missing if queue in named and (queue != own or workers_use_another)]:
            fix += f", or move the waiting calls with `outbox tasks move --queue {stranded[0]} --to QUEUE`"
        return finding_of(missing, "no worker consumes", fix) or CheckResult("ok", "each queue has a worker")
