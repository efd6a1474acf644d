"""`outbox stats` and `outbox metrics`: one tenant's progress, and the Prometheus exporter."""

from __future__ import annotations

import contextlib
import sys
import time
from typing import TYPE_CHECKING, Any

import click
from prometheus_client import CollectorRegistry, generate_latest, start_http_server

from outbox_core.cli.opening import opened, warn_if_unknown_tenant
from outbox_core.cli.options import json_option, tenant_option
from outbox_core.cli.output import fields_of, instant_text, print_json, print_table, relay_fields, table_text
from outbox_core.cli.pausing import pause_document, scope_text
from outbox_core.common.terminal import say
from outbox_core.dev.supervisor import StopRequested, stop_signals
from outbox_core.errors import ConfigurationError, TransientError
from outbox_core.operations.metrics.prometheus import Snapshots, exported
from outbox_core.operations.stats import is_done, tenant_stats

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import timedelta

    from outbox_core.engine.pauses.scopes import Pause
    from outbox_core.operations.stats import TenantStats
    from outbox_core.outbox import Outbox
    from outbox_core.telemetry.metrics import Overview


@click.command(short_help="Show a tenant's backlog and progress.")
@tenant_option
@click.option("--watch", is_flag=True, help="Refresh until Ctrl-C.")
@click.option(
    "--interval", type=click.FloatRange(0.2, 3600), default=2.0, show_default=True, help="Seconds between refreshes."
)
@json_option
def stats(*, tenant: str, watch: bool, interval: float, as_json: bool) -> None:
    """Show a tenant's event backlog, calls by state, next due time and pauses.

    An event is "drained" once it has been matched against the subscriptions.

    \b
    JSON, with --watch one line per refresh:
      {"tenant_id", "now", "last_seq", "drained_seq", "undrained", "live",
      "rows": {"pending": N, "claimed": N, "failed": N, "done:delivered": N,
      "done:<reason>": N}, "next_due", "subscriptions", "enabled", "exact",
      "pauses": [same as `paused`, including pauses for all tenants]}
    "rows" counts calls by state and omits states with none. Only the latest
    million done calls are counted; "exact" is false if that limit was reached.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox, contextlib.suppress(KeyboardInterrupt):
        found = tenant_stats(outbox.tenant(tenant))
        if not (found.last_seq or found.subscriptions or found.rows):
            warn_if_unknown_tenant(outbox, tenant)
        _print_stats(found, _pauses(outbox, tenant), as_json=as_json, redraw=False)
        while watch:
            time.sleep(interval)
            found, pauses = _read_with_retry(outbox, tenant, interval)
            _print_stats(found, pauses, as_json=as_json, redraw=not as_json and sys.stdout.isatty())


def _read_with_retry(outbox: Outbox, tenant: str, interval: float) -> tuple[TenantStats, Mapping[Pause, str]]:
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


def _pauses(outbox: Outbox, tenant: str) -> Mapping[Pause, str]:
    """Return the pauses of a tenant, each with what it applies to."""
    return {one: scope_text(outbox, one.scope) for one in outbox.paused() if one.scope.tenant_id in {tenant, ""}}


def _print_stats(found: TenantStats, pauses: Mapping[Pause, str], *, as_json: bool, redraw: bool) -> None:
    if as_json:
        counts = {"rows": dict(sorted(found.rows.items())), "undrained": found.undrained, "live": found.live}
        print_json({**fields_of(found), **counts, "pauses": [pause_document(pause) for pause in pauses]})
        return
    lower_bounds = {name: f"at least {count}" for name, count in found.rows.items() if is_done(name)}
    calls = found.rows if found.exact else {**found.rows, **lower_bounds}
    rows = [
        ("tenant", found.tenant_id),
        ("server time", instant_text(found.now)),
        ("events", f"{found.last_seq}, drained up to {found.drained_seq}"),
        ("subscriptions", f"{found.subscriptions}, enabled {found.enabled}"),
        *((f"calls {state}", count) for state, count in sorted(calls.items())),
        ("next due", instant_text(found.next_due) or "nothing"),
        *(("paused", f"{what} since {instant_text(one.at)} by {one.by}: {one.why}") for one, what in pauses.items()),
    ]
    if redraw:
        click.echo("\x1b[H\x1b[J" + table_text(("", ""), rows), nl=False)
    else:
        print_table(("", ""), rows)


@click.command(short_help="Serve Prometheus metrics for all tenants.")
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on.")
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=9464,
    show_default=True,
    help="Port to listen on; 0 picks a free one.",
)
@click.option(
    "--interval", type=click.FloatRange(1, 3600), default=15.0, show_default=True, help="Seconds between refreshes."
)
@click.option(
    "--top", type=click.IntRange(1, 1_000), default=20, show_default=True, help="Maximum tenants listed per metric."
)
@click.option("--once", is_flag=True, help="Print the metrics once and exit.")
@json_option
def metrics(*, host: str, port: int, interval: float, top: int, once: bool, as_json: bool) -> None:
    """Serve Prometheus metrics for all tenants at /metrics.

    The database is read once per interval, not per scrape. One exporter per deployment is enough; more are harmless.
    Tenants beyond --top are grouped as _other. In JSON, --top also limits the conditions listed per alarm.

    \b
    JSON (--json implies --once): {"now", "rows": [{"state",
      "tenant", "rows"}], "oldest_due_seconds": {TENANT: S}, "due_tenants",
      "dead": {KIND: N}, "dead_by_class": {CLASS: N}, "undrained": {TENANT: N},
      "oldest_undrained_seconds": {TENANT: S}, "undrained_tenants",
      "ticks_overdue_seconds": {TICK: S}, "paused": {KIND: N},
      "oldest_pause_seconds", "lags": [{"tenant", "consumer", "lag"}],
      "waiting": [{"tenant", "consumer", "seconds"}],
      "due": {QUEUE: N}, "consumers_stopped", "schema_steps_pending",
      "alarms": {ALARM: N},
      "conditions": [{"alarm", "subject", "text", "since"}],
      "counts": [{"name", "label", "value"}]}
    With PostgreSQL, also "relay": {"rows", "oldest_seconds", "error"}.
    "unknown": [KEY, ...] lists the keys that could not be read in full.
    Their numbers are lower bounds, and null instead of 0.
    """  # noqa: D301 - click's no-wrap marker
    with opened(needs_schema=False) as outbox:
        if as_json:
            print_json(_overview_document(outbox.overview(top)))
            return
        snapshots = Snapshots(lambda: exported(outbox, top))
        if once:
            snapshots.read()
            click.echo(generate_latest(_registered(snapshots)).decode(), nl=False)
            return
        _serve(snapshots, host, port, interval)


def _registered(snapshots: Snapshots) -> CollectorRegistry:
    registry = CollectorRegistry(auto_describe=False)
    registry.register(snapshots)
    return registry


def _serve(snapshots: Snapshots, host: str, port: int, interval: float) -> None:
    """Refresh and serve the metrics until a stop signal arrives."""
    with contextlib.suppress(StopRequested), stop_signals():
        delay = snapshots.refresh(interval)
        try:
            server, thread = start_http_server(port, addr=host, registry=_registered(snapshots))
        except OSError as error:
            raise ConfigurationError(f"cannot listen at {host}:{port}: {error.strerror or error}") from None
        say(f"metrics at http://{host}:{server.server_port}/metrics, read every {interval:g} s")
        try:
            while True:
                time.sleep(delay)
                delay = snapshots.refresh(interval)
        finally:
            server.shutdown()
            thread.join()


def _overview_document(overview: Overview) -> Mapping[str, Any]:
    copied = {"now", "due_tenants", "undrained_tenants", "consumers_stopped", "schema_steps_pending"}
    copied |= {"due", "dead", "dead_by_class", "undrained", "paused", "alarms"}
    plain = {name: value for name, value in fields_of(overview).items() if name in copied}
    document = {
        **plain,
        **relay_fields(overview.relay),
        "rows": [{"state": state, "tenant": tenant, "rows": count} for (state, tenant), count in overview.rows.items()],
        "oldest_due_seconds": _seconds(overview.oldest_due),
        "oldest_undrained_seconds": _seconds(overview.oldest_undrained),
        "ticks_overdue_seconds": _seconds(overview.ticks_overdue),
        "oldest_pause_seconds": overview.oldest_pause.total_seconds(),
        "lags": [
            {"tenant": tenant, "consumer": consumer, "lag": lag} for (tenant, consumer), lag in overview.lags.items()
        ],
        "waiting": [
            {"tenant": tenant, "consumer": consumer, "seconds": age.total_seconds()}
            for (tenant, consumer), age in overview.waiting.items()
        ],
        "conditions": [fields_of(one, ("alarm", "subject", "text", "since")) for one in overview.conditions],
        "counts": [{"name": name, "label": label, "value": value} for (name, label), value in overview.counts.items()],
    }
    unknown = sorted(key for key in document if key.removesuffix("_seconds") in overview.unknown)
    return {**document, **{key: _without_zeros(document[key]) for key in unknown}, "unknown": unknown}


def _without_zeros(figure: object) -> object:
    if isinstance(figure, dict):
        return {key: value or None for key, value in figure.items()}
    return figure if isinstance(figure, list) else figure or None


def _seconds(ages: Mapping[str, timedelta]) -> Mapping[str, float]:
    return {name: age.total_seconds() for name, age in ages.items()}
