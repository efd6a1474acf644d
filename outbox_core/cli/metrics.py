"""`outbox metrics`: the Prometheus exporter."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import threading
import time
from typing import TYPE_CHECKING, Any

import click
from prometheus_client import CollectorRegistry, generate_latest, start_http_server
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from outbox_core.cli.opening import opened
from outbox_core.cli.output import json_option, print_json
from outbox_core.common.terminal import say
from outbox_core.dev.stopping import StopRequested, stop_signals
from outbox_core.errors import ConfigurationError, OutboxError
from outbox_core.operations.metrics import families

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from datetime import timedelta

    from prometheus_client.core import Metric

    from outbox_core.telemetry.metrics import Overview

_log = logging.getLogger("outbox.metrics")
_BUSY_SHARE = 10
"""Wait at least this multiple of the last read's duration, to limit load on a large database."""


class Snapshots(Collector):
    """Serve the latest overview as metrics, so a scrape never queries the store.

    A failed read keeps the previous snapshot and sets `outbox_up` to 0. Counters never decrease, even after a database
    restore, because Prometheus would treat that as a reset and count the whole value again.
    """

    def __init__(self, read: Callable[[], Overview], clock: Callable[[], float] = time.monotonic) -> None:
        self._read = read
        self._clock = clock
        self._lock = threading.Lock()
        self._overview: Overview | None = None
        self._read_at = 0.0
        self._duration = 0.0
        self._up = False

    def read(self) -> None:
        """Refresh the snapshot, propagating any error."""
        started = self._clock()
        overview = self._read()
        with self._lock:
            before = {} if self._overview is None else self._overview.counts
            counts = {key: max(value, before.get(key, value)) for key, value in overview.counts.items()}
            self._overview, self._read_at, self._up = (
                dataclasses.replace(overview, counts={**before, **counts}),
                self._clock(),
                True,
            )
            self._duration = self._read_at - started

    def look(self, interval: float) -> float:
        """Refresh the snapshot, catching errors, and return the seconds until the next refresh."""
        try:
            self.read()
        except Exception as error:  # noqa: BLE001 - the exporter must survive any failed read
            if self._up or self._overview is None:
                expected = isinstance(error, OutboxError)
                _log.warning(
                    "could not read the database: %s", error if expected else repr(error), exc_info=not expected
                )
            with self._lock:
                self._up = False
            return interval
        return max(interval, _BUSY_SHARE * self._duration)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics of the latest snapshot."""
        with self._lock:
            overview, up, duration = self._overview, self._up, self._duration
            age = self._clock() - self._read_at
        yield GaugeMetricFamily("outbox_up", "Whether the last database read succeeded.", value=float(up))
        if overview is None:
            return
        yield GaugeMetricFamily(
            "outbox_snapshot_age_seconds", "Time since the last successful database read.", value=age
        )
        yield GaugeMetricFamily(
            "outbox_snapshot_seconds", "Duration of the last successful database read.", value=duration
        )
        yield from families(overview)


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
    """  # noqa: D301 - click's no-wrap marker
    with opened(needs_schema=False) as outbox:
        if as_json:
            print_json(overview_document(outbox.overview(top)))
            return
        snapshots = Snapshots(lambda: outbox.overview(top))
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
        delay = snapshots.look(interval)
        try:
            server, thread = start_http_server(port, addr=host, registry=_registered(snapshots))
        except OSError as error:
            raise ConfigurationError(f"cannot listen at {host}:{port}: {error.strerror or error}") from None
        say(f"metrics at http://{host}:{server.server_port}/metrics, read every {interval:g} s")
        try:
            while True:
                time.sleep(delay)
                delay = snapshots.look(interval)
        finally:
            server.shutdown()
            thread.join()


def overview_document(seen: Overview) -> Mapping[str, Any]:
    """Return what `outbox metrics --json` prints."""
    plain = {
        field.name: getattr(seen, field.name)
        for field in dataclasses.fields(seen)
        if field.name in {"now", "due_tenants", "undrained_tenants", "consumers_stopped", "schema_steps_pending"}
        or field.name in {"due", "dead", "dead_by_class", "undrained", "paused", "alarms"}
    }
    return {
        **plain,
        "rows": [{"state": state, "tenant": tenant, "rows": rows} for (state, tenant), rows in seen.rows.items()],
        "oldest_due_seconds": _seconds(seen.oldest_due),
        "oldest_undrained_seconds": _seconds(seen.oldest_undrained),
        "ticks_overdue_seconds": _seconds(seen.ticks_overdue),
        "oldest_pause_seconds": seen.oldest_pause.total_seconds(),
        "lags": [{"tenant": tenant, "consumer": consumer, "lag": lag} for (tenant, consumer), lag in seen.lags.items()],
        "waiting": [
            {"tenant": tenant, "consumer": consumer, "seconds": age.total_seconds()}
            for (tenant, consumer), age in seen.waiting.items()
        ],
        "conditions": [dataclasses.asdict(condition) for condition in seen.conditions],
        "counts": [{"name": name, "label": label, "value": value} for (name, label), value in seen.counts.items()],
    }


def _seconds(ages: Mapping[str, timedelta]) -> Mapping[str, float]:
    return {name: age.total_seconds() for name, age in ages.items()}
