"""`outbox schema`, `outbox restored` and `outbox doctor`: prepare a database, and check a deployment."""

from __future__ import annotations

import logging
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import celery_app, load_handlers, opened
from outbox_core.cli.options import json_option, required_audit_options
from outbox_core.cli.output import counted, echo, print_json
from outbox_core.common.handlers import import_from_here
from outbox_core.common.redaction import redact
from outbox_core.common.terminal import Exit, say
from outbox_core.engine.model.effect import RESTORED
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.errors import ConfigurationError
from outbox_core.operations.health.checks import CheckResult
from outbox_core.operations.health.doctor import (
    LOAD_APP,
    START_BROKER,
    Doctor,
    latest_workers,
    unconsumed_queues,
    uses_events,
)
from outbox_core.operations.health.store.deployment import (
    ROLES,
    MongoRestore,
    atlas_command,
    ensure_roles,
    require_router,
    shard_by_tenant,
)
from outbox_core.operations.restore import declare_restore
from outbox_core.schema.steps import complete_schema

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.engine.model.workers import Worker
    from outbox_core.outbox import Outbox

_OWN_APP = f"if you use install(app), {LOAD_APP} instead"
_Checked = tuple[Doctor, dict[str, CheckResult]]


@click.command(short_help="Create or update collections, tables and indexes.")
@click.option("--check", is_flag=True, help="Only count pending migrations; exit with 1 if there are any.")
@click.option("--sql", is_flag=True, help="Only print the PostgreSQL migrations as a script, without connecting.")
@click.option("--shard", is_flag=True, help="Also shard the large collections by tenant.")
@click.option("--roles", is_flag=True, help="Also create or update the application, worker, monitor and eraser roles.")
@json_option
@click.pass_context
def schema(ctx: click.Context, *, check: bool, sql: bool, shard: bool, roles: bool, as_json: bool) -> None:
    """Create or update collections, tables and indexes by applying pending migrations. Safe to run repeatedly.

    It waits for open transactions without holding up other writes, and reports its progress on stderr. It aborts a
    MongoDB transaction that makes writes wait behind the end of an index build. If it is interrupted, run it again.

    Under `celery -A APP`, it also stores the subscriptions that tasks declare with on=.
    On Atlas, --roles prints the Atlas CLI commands that create the roles.

    \b
    JSON: {"applied": [NAME, ...], "pending": [NAME, ...]}, with
      "sharded": [NAME, ...] and "roles": [NAME, ...] if requested,
      and "atlas_commands": [COMMAND, ...] for --roles on Atlas
    """  # noqa: D301 - click's no-wrap marker
    _check_schema_options(check=check, sql=sql, shard=shard, roles=roles, as_json=as_json)
    with opened(needs_schema=False) as outbox, _showing_progress():
        if sql:
            click.echo(outbox.postgres.schema_sql())
            return
        if shard:
            require_router(outbox.store.database)
        applied = [] if check else _apply(outbox)
        pending = list(outbox.pending_schema()) if check else []
        extra = {}
        if shard:
            extra["sharded"] = shard_by_tenant(outbox.store.database)
        if roles:
            extra |= _create_roles(outbox)
    if as_json:
        print_json({"applied": applied, "pending": pending, **extra})
    else:
        _print_schema("missing" if check else "applied", pending or applied, extra)
    ctx.exit(Exit.REFUSED if pending else Exit.OK)


def _check_schema_options(*, check: bool, sql: bool, shard: bool, roles: bool, as_json: bool) -> None:
    if sql and (check or as_json):
        raise click.UsageError("--sql cannot be combined with --check or --json")
    if (shard or roles) and (check or sql):
        raise click.UsageError("--shard and --roles cannot be combined with --check or --sql")


@contextmanager
def _showing_progress() -> Iterator[None]:
    log = logging.getLogger("outbox.schema")
    level = log.level
    log.setLevel(logging.INFO)
    try:
        yield
    finally:
        log.setLevel(level)


def _apply(outbox: Outbox) -> list[str]:
    """Unlike a worker's start, also look for missing validators when no step is pending."""
    applied = complete_schema(outbox.store.database) if outbox.settings.uses_mongo else ()
    migrated = outbox.postgres.maintenance.ensure_schema(strict=True) if outbox.settings.postgres_url else ()
    steps = [*applied, *migrated, *outbox.ensure_schema()]
    if app := celery_app():
        app.loader.import_default_modules()
        outbox.declare_subscriptions()
    return steps


def _create_roles(outbox: Outbox) -> dict[str, list[str]]:
    """Return the output's fields: the roles that were created or, on Atlas, the commands that create them."""
    created = ensure_roles(outbox.store.database)
    if created:
        return {"roles": created}
    commands = [atlas_command(outbox.settings.mongo_db, role) for role in ROLES]
    return {"roles": [], "atlas_commands": commands}


def _print_schema(label: str, names: list[str], extra: dict[str, list[str]]) -> None:
    if names:
        say(f"{label}: {counted(len(names), 'migration')}")
    else:
        say("the schema is up to date")
    if extra.get("sharded"):
        say(f"sharded: {counted(len(extra['sharded']), 'collection')}")
    if extra.get("roles"):
        say(f"roles: {', '.join(extra['roles'])}")
    if "atlas_commands" in extra:
        say("roles: unchanged, because Atlas manages them; run these commands, with `update` for a role that exists")
        echo("\n".join(extra["atlas_commands"]))


@click.command(short_help="Set aside a restored backup's unfinished work for review.")
@required_audit_options
@json_option
def restored(*, why: str, by: str, as_json: bool) -> None:
    """Declare that MongoDB was restored from a backup. Run this before starting any worker or application.

    Run it with your app, as in `celery -A APP outbox restored`.

    Every unfinished task fails with the error Restored, so that you can retry or cancel it. So does the unfinished work
    for events, if you have any, and consumers reconcile. If interrupted, run it again.

    \b
    JSON: {"effects": N, "counters": N, "consumers": N}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        request = operator_request(by, why, outbox.runtime.entropy.token())
        load_handlers(outbox)
        writer = MongoRestore(outbox.store.database)
        counts = declare_restore(outbox.store, writer, outbox.runtime, request)
        has_events = uses_events(outbox)
    if as_json:
        print_json(counts)
        return
    if not has_events:
        echo(f"{counted(counts['effects'], 'task')} held for review after the restore")
        echo(f"review them with: outbox tasks list --error {RESTORED}")
        return
    echo(f"calls held for review after the restore: {counts['effects']}")
    echo("counters raised: {counters}; consumers to reconcile: {consumers}".format(**counts))
    echo(f"review them with: outbox tasks list --kind all --error {RESTORED}")


@click.command(short_help="Check the deployment and suggest fixes.")
@click.option("--role", type=click.Choice(list(ROLES)), default="worker", show_default=True, help="Role to check.")
@json_option
@click.pass_context
def doctor(ctx: click.Context, *, role: str, as_json: bool) -> None:
    """Check connections, privileges, schema, clocks, overdue work, tasks, relay, broker and alarms. Changes no data.

    Run it with a worker's settings and code. For your own app, use `celery -A APP outbox doctor`. Exits with 1 if any
    check is an error.

    \b
    replica set      unreachable, too old, standalone, or under three members
    writes           only if found: MongoDB answers reads but refuses writes
    privileges       what the user lacks for --role, or no authentication
    schema           missing steps and indexes; a warning if workers can run
    tasks            names among the first 10,000 unfinished calls, or of
                     subscriptions, that the app does not have
    periodic checks  a check that never ran, or is a minute overdue
    schedules        with periodic=True: the entries that depend on beat
    subscriptions    with on=: a subscription that is not stored or active
    alarms           active alarms
    storage          the size now, and at the last hour's rate
    clock            only if found: MongoDB's clock differs from this machine's
                     by 5 s; an error from a minute
    clock went back  only if found: work, holds and pauses that last longer
                     because MongoDB's clock has gone back
    overdue ...      only if found: calls and events that have been due for 5
                     minutes, schedules for 2 and consumers for 30; an error
                     if no worker can run a call
    going back       what needs the outbox, or that install can be removed
    relay            with PostgreSQL: an unreachable server, a missing table
                     or privilege, or calls that have waited ten seconds
    queues           an unreachable broker, or queues in use without a worker;
                     a warning for an empty default queue if the app's workers
                     have another
    services         only if found: services that share a queue or a task's
                     name, periodic entries that two apps run, and URLs that
                     name different databases
    checks           only if found: failed checks of docs/reference/checks.md;
                     an error if the app is strict
    libraries        only if found: a library that lacks a private name which
                     the outbox needs
    broker client    a redis-py that kombu cannot use
    broker settings  Celery settings that workers need to outlast Redis faults
    app              without -A: workers run an app that is not loaded, so
                     tasks and queues are checked against their reports

    \b
    JSON: {"ok": BOOL, "checks": [{"check", "status", "text", "fix"}]}
    """  # noqa: D301 - click's no-wrap marker
    import_from_here()
    app = celery_app() or _default_app(ctx)
    app.outbox_installation.load_tasks()
    with closing(app.outbox):
        if workers := _workers_of_unloaded_app(app):
            checks, results = _check_reports(app.outbox, role, workers)
        else:
            checks, results = _check_app(app, role)
    if problem := app.outbox_installation.library_problem():
        results["libraries"] = CheckResult("error", *problem)
    results = {name: result._replace(text=redact(result.text)) for name, result in results.items()}
    healthy = all(result.status != "error" for result in results.values())
    if as_json:
        print_json({"ok": healthy, "checks": [{"check": name, **result._asdict()} for name, result in results.items()]})
    else:
        for name, result in results.items():
            echo(f"{result.status:8} {checks.title(name)}: {result.text}")
            if result.fix:
                echo(f"{'':8} fix: {result.fix}")
    ctx.exit(Exit.OK if healthy else Exit.REFUSED)


def _workers_of_unloaded_app(app: Any) -> Sequence[Worker]:  # noqa: ANN401 - Celery has no type annotations
    """Return the workers if the command fell back to the ready-made app, and one of them runs another app."""
    ready_made_queues = app.outbox_installation.dedicated_queues
    if celery_app() or not ready_made_queues:
        return ()
    workers = latest_workers(app.outbox)
    has_other_app = any(worker.default_queue != ready_made_queues.effects for worker in workers)
    return workers if has_other_app else ()


def _check_reports(outbox: Outbox, role: str, workers: Sequence[Worker]) -> _Checked:
    """Take the tasks and queues from the workers' reports. Their broker is unknown."""
    tasks = {name for worker in workers for name in worker.tasks}
    checks = Doctor(outbox, role, partial(unconsumed_queues, workers), reported_tasks=tasks)
    results = dict(checks.results())
    text = "not loaded, so its broker, schedules and declared subscriptions were not checked"
    results["app"] = CheckResult("warning", text, LOAD_APP)
    return checks, results


def _check_app(app: Any, role: str) -> _Checked:  # noqa: ANN401 - Celery has no type annotations
    from outbox_core.tasks.dependencies import dependencies  # noqa: PLC0415 - only doctor needs Celery
    from outbox_core.worker.celery.broker import client_conflict  # noqa: PLC0415 - as above

    installation = app.outbox_installation
    periodic = installation.read_entries() if installation.is_periodic else None
    without_workers = partial(installation.without_workers, own=True)
    checks = Doctor(
        app.outbox,
        role,
        without_workers,
        installation.missing_settings,
        periodic,
        None if installation.dedicated_queues else dependencies(app),
    )
    results = dict(checks.results())
    if not celery_app() and installation.dedicated_queues:
        broker_down = results["queues"].fix == START_BROKER
        results = {name: _for_either_app(name, result, broker_down=broker_down) for name, result in results.items()}
    if conflict := client_conflict(app):
        # The checks that ask the workers would blame the broker.
        results = {name: result for name, result in results.items() if name not in {"ticks", "queues"}}
        results["broker client"] = CheckResult("error", *conflict)
    return checks, results


def _default_app(ctx: click.Context) -> Any:  # noqa: ANN401 - Celery has no type annotations
    """Return the app named `tasks`, unless `celery -A` named one that has no outbox. Raises ConfigurationError."""
    from outbox_core.dev.celery_programs import READY_MADE, import_app  # noqa: PLC0415 - only doctor needs Celery

    if ctx.find_root().params.get("app"):
        raise ConfigurationError("the app given with -A has no outbox; call install(app) where the app is created")
    try:
        return import_app(READY_MADE)
    except ConfigurationError as error:
        problem = str(error).removeprefix("--app ")
        raise ConfigurationError(f"the default app {problem}; {_OWN_APP}") from error


def _for_either_app(name: str, result: CheckResult, *, broker_down: bool) -> CheckResult:
    """Qualify a fix that holds only for the ready-made app, whose broker, queues and tasks were checked."""
    if name not in {"bots", "ticks", "queues"} or not result.fix:
        return result
    if broker_down and name != "bots":
        return result._replace(fix=f"{result.fix}; {_OWN_APP}")
    return result._replace(fix=f"{_OWN_APP}; for the ready-made app, {result.fix}")
