"""Lifecycle observation on PostgreSQL, against bare psycopg on the same server."""

from __future__ import annotations

import statistics
import tempfile
import time
import tracemalloc
from contextlib import closing
from functools import partial
from itertools import count, islice
from pathlib import Path
from queue import Queue
from typing import TYPE_CHECKING, Any

import psycopg
from pydantic import SecretStr

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.figures import Spread, number, ratios
from outbox_core import LifecycleConsumer, Observer, Outbox, Start
from outbox_core.dev import EmbeddedPostgres
from outbox_core.settings import Settings

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.bench import Bench

_TABLES = """
CREATE TABLE tasks (id bigint PRIMARY KEY, tenant_id text NOT NULL, deleted_at timestamptz);
CREATE TABLE audit (id bigserial PRIMARY KEY, tenant_id text, task_id bigint, by text, at timestamptz DEFAULT now());
CREATE TABLE cursor AS SELECT 0::bigint AS sequence"""


class _Workloads:
    def __init__(self, connection: psycopg.Connection[Any], outbox: Outbox) -> None:
        self.connection, self.outbox, self.ids = connection, outbox, count()

    def insert(self, tenant: str, size: int) -> list[int]:
        ids = list(islice(self.ids, size))
        self.connection.execute("INSERT INTO tasks SELECT unnest(%s::bigint[]), %s", (ids, tenant))
        return ids

    def delete(self, tenant: str, *ids: int) -> None:
        with self.connection.transaction():
            for row_id in ids:
                self.outbox.rows(tenant).delete(row_id, connection=self.connection, by="ann")

    def bare_delete(self, tenant: str, row_id: int) -> None:
        update = "UPDATE tasks SET deleted_at = now() WHERE tenant_id = %s AND id = %s AND deleted_at IS NULL"
        with self.connection.transaction():
            self.connection.execute(update, (tenant, row_id))
            self.connection.execute(
                "INSERT INTO audit (tenant_id, task_id, by) VALUES (%s, %s, 'ann')", (tenant, row_id)
            )

    def delete_ms(self, delete: Callable[[str, int], None], size: int) -> float:
        ids, started = self.insert("writing", size), time.perf_counter()
        for row_id in ids:
            delete("writing", row_id)
        return 1_000 * (time.perf_counter() - started) / size

    def catch_up(self, events: int, batch: int) -> float:
        observer = Observer(consumer_id="cache", function=lambda _: None, start=Start.BEGINNING, idempotent=batch > 1)
        self.connection.execute("DELETE FROM outbox.consumers")
        consumer, observed, started = LifecycleConsumer(self.outbox, "history", observer), 0, time.perf_counter()
        while observed < events:
            observed += consumer.poll_once().observed
        return observed / (time.perf_counter() - started)

    def bare_catch_up(self, events: int, batch: int) -> float:
        read = "SELECT * FROM outbox.events WHERE tenant_id = 'history' AND sequence > %s ORDER BY sequence LIMIT %s"
        cursor, started = 0, time.perf_counter()
        while cursor < events:
            cursor = self.connection.execute(read, (cursor, batch)).fetchall()[-1][1]
            self.connection.execute("UPDATE cursor SET sequence = %s", (cursor,))
        return cursor / (time.perf_counter() - started)

    def peak_kib(self, events: int) -> float:
        tracemalloc.start()
        try:
            self.catch_up(events, 100)
            return tracemalloc.get_traced_memory()[1] / 1_024
        finally:
            tracemalloc.stop()

    def latency_ms(self, samples: int, *, notify: bool) -> float:
        """Time deletions that are spread evenly over the first poll interval, or come at short intervals."""
        tenant, calls, times = f"latency-{notify}", Queue[float](), []
        observer = Observer(
            consumer_id="cache", function=lambda _: calls.put(time.perf_counter()), start=Start.BEGINNING
        )
        settings = self.outbox.settings.model_copy(update={"postgres_notify": notify})
        with closing(Outbox.from_settings(settings)) as outbox, LifecycleConsumer(outbox, tenant, observer):
            for index, row_id in enumerate(self.insert(tenant, samples)):
                time.sleep(0.05 if notify else settings.limits.consumer_poll.total_seconds() * (index + 0.5) / samples)
                with self.connection.transaction():
                    outbox.rows(tenant).delete(row_id, connection=self.connection)
                    committing = time.perf_counter()
                times.append(calls.get(timeout=120) - committing)
        return 1_000 * statistics.median(times)


def postgres(bench: Bench) -> Outcome:
    # /var/tmp is on disk and, unlike the benchmark's folder, reachable if the server runs as another user.
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        EmbeddedPostgres(Path(folder)) as server,
        psycopg.connect(server.url, autocommit=True) as connection,
        closing(Outbox.from_settings(Settings(postgres_url=SecretStr(server.url), postgres_table="tasks"))) as outbox,
    ):
        connection.execute(_TABLES)
        outbox.postgres.maintenance.ensure_schema()
        return _measure(bench, _Workloads(connection, outbox))


def _measure(bench: Bench, work: _Workloads) -> Outcome:
    events, few = bench.size((100_000, 2_000), (1_000, 100))
    for _ in range(events // 100):
        work.delete("history", *work.insert("history", 100))
    work.connection.execute("VACUUM ANALYZE")
    loops = (work.catch_up, work.bare_catch_up)
    pairs = {
        ("delete", "one deletion, ms"): [partial(work.delete_ms, one, few) for one in (work.delete, work.bare_delete)],
        ("batched", f"{events:,} events in batches of 100, per second"): [partial(one, events, 100) for one in loops],
        ("single", f"{few:,} events one at a time, per second"): [partial(one, few, 1) for one in loops],
    }
    figures, lines = dict[str, Any](), []
    for (name, title), (ours, bare) in pairs.items():
        found = interleaved(bench, [("outbox", ours), ("bare", bare)]).values()
        figures[name] = ratios(*found).document()
        lines.append([title, *(Spread.of(one).text() for one in found), ratios(*found).text()])
    small, large = map(work.peak_kib, (events // 10, events))
    notified, polled = work.latency_ms(50, notify=True), work.latency_ms(bench.size(5, 1), notify=False)
    note = (
        f"Peak Python allocations: {number(small)} KiB over {events // 10:,} events, "
        f"{number(large)} KiB over {events:,}. "
        f"Median from commit to observer: {number(notified)} ms with NOTIFY, {number(polled)} ms without."
    )
    title = f"PostgreSQL {work.connection.info.server_version // 10_000} with fsync"
    return Outcome({**figures, "memory": large / small}, [Table(title, ("", "outbox", "bare", "ratio"), lines, note)])


CASES = (Case("postgres", "Lifecycle on PostgreSQL", postgres),)
