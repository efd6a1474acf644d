"""`outbox stats`: show a tenant's backlog and progress."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
import time
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened, warn_if_unknown_tenant
from outbox_core.cli.output import instant_text, json_option, print_json, print_table, table_text, tenant_option
from outbox_core.cli.pausing import pause_document
from outbox_core.common.terminal import say
from outbox_core.errors import TransientError
from outbox_core.operations.stats import tenant_stats

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.effects.pauses import Pause
    from outbox_core.operations.stats import TenantStats
    from outbox_core.outbox import Outbox


@click.command(short_help="Show a tenant's backlog and progress.")
@tenant_option
@click.option("--watch", is_flag=True, help="Refresh until Ctrl-C.")
@click.option(
    "--interval", type=click.FloatRange(0.2, 3600), default=2.0, show_default=True, help="Seconds between refreshes."
)
@json_option
def stats(*, tenant: str, watch: bool, interval: float, as_json: bool) -> None:
    """Show a tenant's event backlog, effects by state, next due time and pauses.

    An event is "drained" once it has been matched against the subscriptions.

    \b
    JSON, with --watch one line per refresh:
      {"tenant_id", "now", "last_seq", "drained_seq", "undrained", "live",
      "rows": {"pending": N, "claimed": N, "failed": N, "done:delivered": N,
      "done:<reason>": N}, "next_due", "subscriptions", "enabled",
      "pauses": [same as `paused`, including global bot pauses]}
    "rows" counts effects by state and omits states with none.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox, contextlib.suppress(KeyboardInterrupt):
        found = tenant_stats(outbox.tenant(tenant))
        if not (found.last_seq or found.subscriptions or found.rows):
            warn_if_unknown_tenant(outbox, tenant)
        _print(found, _pauses(outbox, tenant), as_json=as_json, over=False)
        while watch:
            time.sleep(interval)
            found, pauses = _read_with_retry(outbox, tenant, interval)
            _print(found, pauses, as_json=as_json, over=not as_json and sys.stdout.isatty())


def _read_with_retry(outbox: Outbox, tenant: str, interval: float) -> tuple[TenantStats, Sequence[Pause]]:
    """Retry until the store responds, reporting each outage once."""
    reported = False
    while True:
        try:
            return tenant_stats(outbox.tenant(tenant)), _pauses(outbox, tenant)
        except TransientError as error:
            if not reported:
                say(f"outbox: {error}; retrying until the database responds")
            reported = True
            time.sleep(interval)


def _pauses(outbox: Outbox, tenant: str) -> Sequence[Pause]:
    return [pause for pause in outbox.paused() if pause.scope.tenant_id in {tenant, ""}]


def stats_document(found: TenantStats, pauses: Sequence[Pause]) -> Mapping[str, Any]:
    """Return what `outbox stats --json` prints."""
    fields = {field.name: getattr(found, field.name) for field in dataclasses.fields(found)}
    counted = {"rows": dict(sorted(found.rows.items())), "undrained": found.undrained, "live": found.live}
    return {**fields, **counted, "pauses": [pause_document(pause) for pause in pauses]}


def _print(found: TenantStats, pauses: Sequence[Pause], *, as_json: bool, over: bool) -> None:
    if as_json:
        print_json(stats_document(found, pauses))
        return
    rows = [
        ("tenant", found.tenant_id),
        ("server time", instant_text(found.now)),
        ("events", f"{found.last_seq}, drained up to {found.drained_seq}"),
        ("subscriptions", f"{found.subscriptions}, enabled {found.enabled}"),
        *((f"effects {state}", count) for state, count in sorted(found.rows.items())),
        ("next due", instant_text(found.next_due) or "nothing"),
        *(("paused", f"{pause.scope} since {instant_text(pause.at)} by {pause.by}: {pause.why}") for pause in pauses),
    ]
    if over:
        click.echo("\x1b[H\x1b[J" + table_text(("", ""), rows), nl=False)
    else:
        print_table(("", ""), rows)
