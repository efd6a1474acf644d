"""Who looks on with the operators' own tools: a watch of one tenant's stats, and the exporter of all figures.

Neither may end by itself, whatever is thrown. What they say at rest must be what is stored, figure by figure; what only
workers count may be less, by what a kill took along, and never more.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections import Counter
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from prometheus_client.parser import text_string_to_metric_families

from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from pymongo.database import Database

    from outbox_core.outbox import Outbox

_COMMAND = [sys.executable, "-c", "from outbox_core.cli import main; main()"]
_LISTENS = re.compile(r"http://127\.0\.0\.1:(\d+)/metrics")
_READY_S, _FRESH_S = 60.0, 60.0


class Onlookers:
    """Two processes that watch from before the first fault to the end."""

    def __init__(self, folder: Path, tenant: str) -> None:
        self._tenant = tenant
        self._lines = folder / "stats-watch.jsonl"
        self._served = folder / "metrics.log"
        watch = ["stats", "--tenant", tenant, "--watch", "--json", "--interval", "1"]
        self._started = {
            "outbox stats --watch": _start(watch, self._lines),
            "outbox metrics": _start(["metrics", "--port", "0", "--interval", "1"], self._served),
        }

    def await_ready(self) -> None:
        """Wait until both look on: who starts in an outage is told so, and ends."""
        wait_until(lambda: self._looks() and _LISTENS.search(self._served.read_text("utf-8")), _READY_S, "onlookers")

    def stop(self) -> None:
        """End both, as an operator would."""
        for process in self._started.values():
            if process.poll() is None:
                process.send_signal(signal.SIGINT)
        for process in self._started.values():
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(30)

    def judge(self, database: Database[dict[str, Any]], outbox: Outbox, fenced_out: int, holes: int) -> list[str]:
        """Return what they say otherwise than it is stored, or cannot be; all must be at rest."""
        ended = [f"{name} ended by itself" for name, process in self._started.items() if process.poll() is not None]
        if ended:
            return ended
        looks = self._looks()
        found = [*_impossible(looks), *_compared("stats --watch", self._last_look(), _stats_of(database, self._tenant))]
        scraped, at_rest = self._fresh_scrape(), _figures_of(database)
        found += _compared("metrics", {name: scraped.get(name, 0.0) for name in at_rest}, at_rest)
        most = {
            "outbox_fenced_out_total{}": fenced_out,
            "outbox_holes_filled_total{}": holes,
            "outbox_events_drained_total{}": sum(one["seq"] for one in database["trigger_cursors"].find()),
            "outbox_rows_made_total{}": database["trigger_effects"].count_documents({}),
        }
        for name, stored in most.items():
            if scraped.get(name, 0.0) > stored:
                found.append(f"metrics: {name} is {scraped[name]:g}, and only {stored} are told of elsewhere")
        if not scraped.get("outbox_events_drained_total{}"):
            found.append("metrics: no worker handed on what it counted")
        audits = {tenant: outbox.audit(tenant) for tenant in outbox.tenants()}
        return found + [
            f"the audit of {tenant} finds {one.findings[:3]}" for tenant, one in audits.items() if one.findings
        ]

    def _looks(self) -> Sequence[Mapping[str, Any]]:
        text = self._lines.read_text("utf-8")
        return [json.loads(line) for line in text.splitlines() if line.startswith("{") and line.endswith("}")]

    def _last_look(self) -> Mapping[str, float]:
        """Return the figures of a look that was taken from now on."""
        before = len(self._looks())
        wait_until(lambda: len(self._looks()) > before + 1, _FRESH_S, "another look of the watch")
        look = self._looks()[-1]
        return {"last_seq": look["last_seq"], "drained_seq": look["drained_seq"], **look["rows"]}

    def _fresh_scrape(self) -> Mapping[str, float]:
        """Return a scrape of a look that was taken from now on, after the workers had their time to hand on."""
        wait_until(lambda: _LISTENS.search(self._served.read_text("utf-8")), _READY_S, "the exporter's address")
        first = self._scrape().get("outbox_events_drained_total{}")
        for _ in range(2):
            wait_until(lambda: self._scrape()["outbox_snapshot_age_seconds{}"] < 0.5, _FRESH_S, "a fresh look")
        wait_until(lambda: first or self._scrape().get("outbox_events_drained_total{}"), _FRESH_S, "counts of workers")
        return self._scrape()

    def _scrape(self) -> dict[str, float]:
        address = _LISTENS.search(self._served.read_text("utf-8"))
        if address is None:
            raise AssertionError("the exporter has not said where it listens")
        with urllib.request.urlopen(f"http://127.0.0.1:{address[1]}/metrics", timeout=30) as answer:
            families = text_string_to_metric_families(answer.read().decode())
            return {
                f"{one.name}{{{','.join(f'{n}={v}' for n, v in sorted(one.labels.items()))}}}": one.value
                for family in families
                for one in family.samples
            }


def _start(words: Sequence[str], out: Path) -> subprocess.Popen[bytes]:
    with out.open("wb") as log:
        return subprocess.Popen(
            [*_COMMAND, *words], stdout=log, stderr=log, env={**os.environ, "PYTHONUNBUFFERED": "1"}
        )


def _impossible(looks: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Tell of looks that no order of events explains: numbers that go back, or more drained than given out."""
    if not looks:
        yield "stats --watch never saw anything"
    for before, after in pairwise(looks):
        for name in ("last_seq", "drained_seq"):
            if after[name] < before[name]:
                yield f"stats --watch: {name} went from {before[name]} back to {after[name]}"
        if after["drained_seq"] > after["last_seq"]:
            yield f"stats --watch: drained {after['drained_seq']} of {after['last_seq']}"


def _compared(who: str, said: Mapping[str, float], stored: Mapping[str, float]) -> list[str]:
    return [
        f"{who}: {name} is {said.get(name, 0):g}, and {stored.get(name, 0):g} is stored"
        for name in sorted(said.keys() | stored.keys())
        if said.get(name, 0) != stored.get(name, 0)
    ]


def _stats_of(database: Database[dict[str, Any]], tenant: str) -> dict[str, float]:
    rows = Counter(
        f"done:{row['outcome']}" if row["state"] == "done" else row["state"]
        for row in database["trigger_effects"].find({"tenant_id": tenant}, {"state": 1, "outcome": 1})
    )
    counter = database["event_sequences"].find_one({"_id": tenant}) or {}
    cursor = database["trigger_cursors"].find_one({"_id": tenant}) or {}
    return {"last_seq": counter.get("last_seq", 0), "drained_seq": cursor.get("seq", 0), **rows}


def _figures_of(database: Database[dict[str, Any]]) -> dict[str, float]:
    """Return what is at rest, by the names of the exporter."""
    failed = Counter(row["tenant_id"] for row in database["trigger_effects"].find({"state": "failed"}))
    letters = database["lifecycle_dead_letters"].count_documents({"state": {"$ne": "resolved"}})
    events = database["trigger_effects"].count_documents({"state": "failed", "kind": "dead_event"})
    return {
        **{f"outbox_rows{{state=failed,tenant={tenant}}}": count for tenant, count in failed.items()},
        "outbox_dead_letters{kind=effect}": failed.total() - events,
        "outbox_dead_letters{kind=event}": events,
        "outbox_dead_letters{kind=delivery}": letters,
        "outbox_undrained_tenants{}": 0,
        "outbox_due_tenants{}": 0,
        "outbox_consumers_stopped{}": 0,
        "outbox_paused{kind=tenant}": 0,
    }
