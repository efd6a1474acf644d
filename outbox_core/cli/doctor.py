"""`outbox doctor`: check a deployment, and give a fix for each finding."""

from __future__ import annotations

from contextlib import closing
from datetime import timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from outbox_core.cli.opening import celery_app, mongo_database
from outbox_core.cli.output import echo, json_option, print_json
from outbox_core.common.redaction import redact
from outbox_core.common.terminal import Exit, say
from outbox_core.dev.host_app import import_app
from outbox_core.dev.parts import READY_MADE
from outbox_core.effects.flow import broker_queue
from outbox_core.errors import OutboxError
from outbox_core.handlers import import_from_here, load_bots, registry
from outbox_core.stores.mongo.admin import ROLES, bots_in_use, data_members, missing_privileges

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.outbox import Outbox
    from outbox_core.telemetry.metrics import Overview

_SAFE_MEMBERS = 3
_LATE = timedelta(minutes=1)
_MAX_LISTED = 5


class Result(NamedTuple):
    """The result of a check. `status` is ok, warning or error."""

    status: str
    text: str
    fix: str = ""


@click.command(short_help="Check the deployment and suggest fixes.")
@click.option("--role", type=click.Choice(list(ROLES)), default="worker", show_default=True, help="Role to check.")
@json_option
@click.pass_context
def doctor(ctx: click.Context, *, role: str, as_json: bool) -> None:
    """Check connections, replica set, privileges, schema, beat, queues, bots and alarms. Changes no stored data.

    Run it with a worker's settings and code. For your own app, use `celery -A APP outbox doctor`. Exits with 1 if any
    check is an error.

    \b
    JSON: {"ok": BOOL, "checks": [{"check", "status", "text", "fix"}]}
    """  # noqa: D301 - click's no-wrap marker
    import_from_here()
    app = celery_app() or import_app(READY_MADE)
    app.loader.import_default_modules()
    with closing(app.outbox):
        results = {name: one._replace(text=redact(one.text)) for name, one in _Doctor(app, role).results()}
    healthy = all(one.status != "error" for one in results.values())
    if as_json:
        print_json({"ok": healthy, "checks": [{"check": name, **one._asdict()} for name, one in results.items()]})
    else:
        for name, one in results.items():
            echo(f"{one.status:8} {name}: {one.text}")
            if one.fix:
                echo(f"{'':8} fix: {one.fix}")
    if not healthy and not celery_app():
        say("if you use install(app), check that app instead: celery -A APP outbox doctor")
    ctx.exit(Exit.OK if healthy else Exit.REFUSED)


class _InUse(NamedTuple):
    """The bots and tasks that stored work refers to, and their named queues."""

    bots: Sequence[str]
    queues: Sequence[str]


class _Doctor:
    def __init__(self, app: Any, role: str) -> None:  # noqa: ANN401 - a Celery app
        self._app = app
        self._outbox: Outbox = app.outbox
        self._role = role

    def results(self) -> Iterator[tuple[str, Result]]:
        """Run the checks. A database that fails or has an outdated schema is not read any further."""
        mongo = self._outbox.settings.uses_mongo
        basics = {"replica set": self._replica_set, "privileges": self._privileges} if mongo else {}
        others = {"bots": self._bots, "ticks": self._ticks} if mongo else {}
        load_bots(self._outbox.settings.bots)
        named_queues: Sequence[str] = ()
        for name, check in {**basics, "schema": self._schema, **others, "alarms": self._alarms}.items():
            try:
                result = check()
            except OutboxError as error:
                yield name, Result("error", str(error), f"check the server, and the address and user in {self._urls}")
                break
            yield name, result
            if name == "schema" and result.fix:
                break
        else:
            named_queues = self._in_use.queues if mongo else ()
        yield "queues", self._queues(named_queues)

    @property
    def _urls(self) -> str:
        settings = self._outbox.settings
        configured = {"OUTBOX_MONGO_URL": settings.uses_mongo, "OUTBOX_POSTGRES_URL": settings.postgres_url}
        return " or ".join(name for name, is_set in configured.items() if is_set)

    @cached_property
    def _in_use(self) -> _InUse:
        bots = bots_in_use(mongo_database(self._outbox))
        queues = {*map(broker_queue, self._outbox.store.maintenance.due_queues())}
        queues |= {bot.flow.queue for bot in registry if bot.bot_id in bots}
        return _InUse(bots, sorted(queues - {""}))

    @cached_property
    def _overview(self) -> Overview:
        return self._outbox.overview()

    def _replica_set(self) -> Result:
        members = data_members(mongo_database(self._outbox))
        if members is None or members >= _SAFE_MEMBERS:
            return Result("ok", f"connected to {members} members" if members else "connected to a sharded cluster")
        return Result("warning", f"connected, but only {members} member(s) hold data", "use three in production")

    def _privileges(self) -> Result:
        missing = missing_privileges(mongo_database(self._outbox), self._role)
        fix = f"run `outbox schema --roles`, and use a user with the role {self._outbox.settings.mongo_db}-{self._role}"
        if missing is None:
            return Result("warning", "no MongoDB user is logged in", fix)
        return _finding(missing, "the user may not", fix) or Result("ok", f"sufficient for the {self._role} role")

    def _schema(self) -> Result:
        pending = list(self._outbox.pending_schema())
        return _finding(pending, "missing steps:", "run `outbox schema`") or Result("ok", "up to date")

    def _bots(self) -> Result:
        runtime, used = self._outbox.runtime, self._in_use.bots
        unknown = [name for name in used if not (runtime.bots.get(name) or runtime.tasks.get(name))]
        fix = "add their modules to OUTBOX_BOTS or to the app, on every worker"
        return _finding(unknown, "unknown bots or tasks:", fix) or Result("ok", f"all {len(used)} in use are known")

    def _ticks(self) -> Result:
        overdue = self._overview.ticks_overdue
        late = [
            f"{name} is {overdue[name].total_seconds():.0f} s overdue" if name in overdue else f"{name} has never run"
            for name in ("drain", "sweep")
            if overdue.get(name, _LATE) >= _LATE
        ]
        fix = "start a worker"
        return _finding(late, "the outbox's beat tasks:", fix) or Result("ok", "the outbox's beat tasks run on time")

    def _alarms(self) -> Result:
        active = [f"{one.alarm} ({one.subject})" for one in self._overview.conditions]
        fix = "see docs/runbook.md; an alarm ends 15 minutes after its cause"
        return _finding(active, "active:", fix, "warning") or Result("ok", "none")

    def _queues(self, named: Sequence[str]) -> Result:
        try:
            missing = self._app.outbox_installation.without_workers(named, own=True)
        except OutboxError as error:
            return Result("error", str(error), "start the broker, or correct its URL")
        if missing is None:
            return Result("warning", "workers cannot be asked", "set worker_enable_remote_control")
        fix = f"start a worker with --queues={','.join(missing)}"
        return _finding(missing, "no worker consumes", fix) or Result("ok", "each queue has a worker")


def _finding(items: list[str], text: str, fix: str, status: str = "error") -> Result | None:
    more = f" and {len(items) - _MAX_LISTED} more" if len(items) > _MAX_LISTED else ""
    return Result(status, f"{text} {', '.join(items[:_MAX_LISTED])}{more}", fix) if items else None
