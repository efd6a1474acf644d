"""`outbox erase-tenant`."""

from __future__ import annotations

from itertools import accumulate

import click

from outbox_core.cli.bulk import confirm, progress_bar
from outbox_core.cli.changing import (
    REMAINS_HELP,
    confirmation_options,
    remains_document,
    say_remains,
    without_postgres_option,
)
from outbox_core.cli.opening import load_tasks, opened
from outbox_core.cli.options import json_option, require_why
from outbox_core.cli.output import counted, echo, print_json
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.operations.erasing.tenant import TenantErasure


@click.command("erase-tenant", short_help="Delete all of a tenant's data.", epilog=REMAINS_HELP)
@click.argument("tenant")
@confirmation_options
@click.option("--abandon-chords", is_flag=True, help="Go ahead although a chord waits for a lost task.")
@without_postgres_option
@json_option
def erase_tenant(  # noqa: PLR0913 - command options
    *,
    tenant: str,
    why: str,
    by: str,
    yes: bool,
    dry_run: bool,
    abandon_chords: bool,
    without_postgres: bool,
    as_json: bool,
) -> None:
    """Delete a tenant's tasks, events, schedules and all its other data from MongoDB and PostgreSQL.

    Stop making calls for the tenant first. The command refuses a tenant with unfinished work, and leaves one audit
    record. If it is interrupted, run it again.

    \b
    JSON: {"dry_run": BOOL, "records": {COLLECTION_OR_TABLE: N}}
    """  # noqa: D301 - click's no-wrap marker
    if not dry_run:
        require_why(why)
    with opened() as outbox:
        request = operator_request(by, why or "count", outbox.runtime.entropy.token())
        load_tasks()
        erasure = TenantErasure(outbox, tenant, abandon_chords=abandon_chords, without_postgres=without_postgres)
        counts = erasure.counts()
        total = sum(counts.values())
        what = f"{counted(total, 'record')} of tenant {tenant}"
        if not dry_run:
            if not yes:
                confirm("erase", what, "erased")
            with progress_bar("erase", lambda: total, hidden=as_json) as progress:
                for deleted in accumulate(erasure.erase(request)):
                    progress(SettleReport(settled=deleted))
        remains = erasure.remains()
    if as_json:
        print_json({"dry_run": dry_run, "records": counts, **remains_document(SettleReport(remains=remains))})
        return
    echo(f"{what} {'would be ' if dry_run else ''}erased")
    for name, count in counts.items():
        echo(f"  {name}: {count:,}")
    say_remains(remains)
