"""`outbox schema` and `outbox restored`: prepare a new, upgraded or restored database."""

from __future__ import annotations

import click

from outbox_core.cli.opening import load_handlers, mongo_database, opened
from outbox_core.cli.output import echo, json_option, print_json
from outbox_core.common.terminal import Exit, login, say
from outbox_core.effects.dead_letters import operator_request
from outbox_core.effects.model import RESTORED
from outbox_core.operations.restore import declare_restore
from outbox_core.stores.mongo.admin import MongoRestore, ensure_roles, require_router, shard_by_tenant


@click.command(short_help="Create or update collections, tables and indexes.")
@click.option("--check", is_flag=True, help="Only list pending migrations; exit with 1 if there are any.")
@click.option("--sql", is_flag=True, help="Only print the PostgreSQL migrations as a script, without connecting.")
@click.option("--shard", is_flag=True, help="Also shard the event and effect collections by tenant.")
@click.option("--roles", is_flag=True, help="Also create or update the application, worker and monitor roles.")
@json_option
@click.pass_context
def schema(ctx: click.Context, *, check: bool, sql: bool, shard: bool, roles: bool, as_json: bool) -> None:
    """Create or update collections, tables and indexes by applying pending migrations. Safe to run repeatedly.

    \b
    JSON: {"applied": [NAME, ...], "pending": [NAME, ...]}, with
      "sharded": [NAME, ...] and "roles": [NAME, ...] if requested
    """  # noqa: D301 - click's no-wrap marker
    if sql and (check or as_json):
        raise click.UsageError("--sql cannot be combined with --check or --json")
    if (shard or roles) and (check or sql):
        raise click.UsageError("--shard and --roles cannot be combined with --check or --sql")
    with opened(needs_schema=False) as outbox:
        if sql:
            click.echo(outbox.postgres.schema_sql())
            return
        if shard:
            require_router(mongo_database(outbox))
        applied = [] if check else list(outbox.ensure_schema())
        pending = list(outbox.pending_schema()) if check else []
        extra = {"sharded": shard_by_tenant(mongo_database(outbox))} if shard else {}
        extra |= {"roles": ensure_roles(mongo_database(outbox))} if roles else {}
    if as_json:
        print_json({"applied": applied, "pending": pending, **extra})
    elif check:
        say("\n".join(f"missing: {name}" for name in pending) or "the schema is up to date")
    else:
        say("\n".join(f"applied: {name}" for name in applied) or "the schema is up to date")
        for what, names in extra.items():
            say(f"{what}: {', '.join(names)}")
    ctx.exit(Exit.REFUSED if pending else Exit.OK)


@click.command(short_help="Hold a restored backup's unfinished work for review.")
@click.option("--why", required=True, metavar="TEXT", help="Reason for the audit log.")
@click.option("--by", default="", metavar="WHO", help="Your name for the audit log.  [default: login name]")
@json_option
def restored(*, why: str, by: str, as_json: bool) -> None:
    """Declare that MongoDB was restored from a backup. Run this before starting any worker or application.

    Every unfinished effect and task, including those of undrained events, becomes a dead letter with the error class
    Restored. Counters are raised above the numbers in use, and consumers reconcile. If interrupted, run it again.

    \b
    JSON: {"effects": N, "counters": N, "consumers": N}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        request = operator_request(by or login(), why, outbox.runtime.entropy.token())
        load_handlers(outbox)
        writer = MongoRestore(mongo_database(outbox))
        counts = declare_restore(outbox.store, writer, outbox.runtime, request)
    if as_json:
        print_json(counts)
        return
    echo("effects held: {effects}; counters raised: {counters}; consumers to reconcile: {consumers}".format(**counts))
    echo(f"review them with: outbox dead list --error-class {RESTORED}")
