"""Pages of a large event log, and what their indexes add to publishing."""

import time
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from statistics import median
from typing import Any

from benchmarks.bench import Bench, Case, Outcome, Table
from benchmarks.figures import number
from benchmarks.outbox_stage import OutboxStage, outbox_stage
from outbox_core.schema.steps import STEPS

_TENANTS = 100
_PER_TENANT_AND_WRITE = 100
_ROUNDS = 7
_INDEXES = next(step for step in STEPS if step.name == "events").collections[0].indexes


def _text(prefix: str, value: object) -> dict[str, Any]:
    return {"$concat": [prefix, {"$toString": value}]}


def _fill(stage: OutboxStage, first: int, last: int, began: datetime) -> None:
    """Let the server generate each tenant's events from `first` to `last`, one a second, as if they were drained."""
    database = stage.observer.database
    tenant = _text("t", "$tenant")
    ids = {"_id": {"$concat": [tenant, _text("|e", "$seq")]}, "tenant_id": tenant}
    event = {
        **ids,
        "seq": "$seq",
        "event_id": _text("e", "$seq"),
        "source": "app",
        # Half of the tenants have only one type.
        "type": {"$cond": [{"$lt": ["$tenant", _TENANTS // 2]}, "common", _text("type", {"$mod": ["$seq", 20]})]},
        "subject": _text("order-", "$seq"),
        "data": {"order": "$seq", "email": _text("customer@", "$seq")},
        "recorded_at": {"$add": [began, {"$multiply": ["$seq", 1_000]}]},
    }
    batch = {**ids, "entry_id": _text("e", "$seq"), "first_seq": "$seq", "last_seq": {"$add": ["$seq", 9]}, "rules": ""}
    for start in range(first, last, _PER_TENANT_AND_WRITE):
        for collection, document, step in (("board_events", event, 1), ("drain_journal", batch, 10)):
            numbers = {"seq": list(range(start, start + _PER_TENANT_AND_WRITE, step)), "tenant": list(range(_TENANTS))}
            pairs: list[dict[str, Any]] = [{"$documents": [numbers]}, {"$unwind": "$tenant"}, {"$unwind": "$seq"}]
            insert = {"$merge": {"into": collection, "whenMatched": "fail"}}
            database.aggregate([*pairs, {"$replaceWith": document}, insert])
    for name in (f"t{one}" for one in range(_TENANTS)):
        database["trigger_cursors"].update_one({"_id": name}, {"$set": {"tenant_id": name, "seq": last}}, upsert=True)


def _ms(call: Callable[[], object], times: int) -> list[float]:
    measured = []
    for _ in range(times):
        began = time.perf_counter()
        call()
        measured.append(1_000 * (time.perf_counter() - began))
    return measured


def _pages(stage: OutboxStage, began: datetime) -> dict[str, list[float]]:
    """Return the milliseconds of each kind of page. Each must be complete."""
    filters: dict[str, dict[str, Any]] = {
        "newest": {},
        "type": {"type": "type7"},
        "common type": {"type": "common"},
        "subject": {"subject": "order-17"},
        "time": {"since": began, "until": began + timedelta(seconds=60)},
    }
    filters |= {f"{name}, one tenant": {**terms, "tenant": "t77"} for name, terms in filters.items()}
    found = {}
    for name, terms in filters.items():
        query = stage.outbox.find_events(**terms)
        found[name] = _ms(query.page, _ROUNDS)
        if query.page().stopped_early:
            raise RuntimeError(f"the page by {name} is incomplete")
    return found


def _publishing(stage: OutboxStage) -> dict[str, tuple[float, float]]:
    """Return the median milliseconds without the indexes and with them, from alternating rounds."""
    events = stage.observer.database["board_events"]
    fields: dict[str, Any] = {"type": "order.placed", "subject": "order-1", "data": {"order": 1}}
    calls: dict[str, Callable[[], object]] = {
        "publish": partial(stage.outbox.publish, **fields),
        "append_many, 100 events": partial(stage.outbox.append_many, "default", [fields] * 100),
    }
    found = {}
    for name, call in calls.items():
        plain = []
        indexed = []
        for _ in range(_ROUNDS):
            for index in _INDEXES:
                events.drop_index(index.document["name"])
            plain += _ms(call, 40)
            events.delete_many({})
            events.create_indexes(list(_INDEXES))
            indexed += _ms(call, 40)
            events.delete_many({})
        found[name] = (median(plain), median(indexed))
    return found


def run(bench: Bench) -> Outcome:
    """Read pages of 50 among 10,000 and 1,000,000 events of 100 tenants, and publish with and without the indexes."""
    few, many = bench.size((10_000, 1_000_000), (10_000, 20_000))
    with bench.folder("event-lists") as folder, outbox_stage(folder) as stage:
        publishing = _publishing(stage)
        began = stage.outbox.store.maintenance.now() - timedelta(days=1)
        _fill(stage, 1, few // _TENANTS, began)
        small = _pages(stage, began)
        _fill(stage, few // _TENANTS + 1, many // _TENANTS, began)
        large = _pages(stage, began)
        search = stage.outbox.find_events(search="nobody@")
        searched = search.page().looked
        search_ms = max(_ms(search.page, _ROUNDS))
    pages = [[name, *map(number, (median(small[name]), median(large[name]), max(large[name])))] for name in small]
    writes = [[name, *map(number, (plain, indexed, indexed / plain))] for name, (plain, indexed) in publishing.items()]
    search_row = [number(searched), number(search_ms)]
    figures = {
        "fastest_ms": min(map(median, large.values())),
        "slowest_ms": max(map(median, large.values())),
        "searched": searched,
        "search_ms": search_ms,
        "growth": max(map(median, large.values())) / max(map(median, small.values())),
        "publish": publishing["publish"][1] / publishing["publish"][0],
    }
    tables = [
        Table("Pages of events", ("filter", f"{few:,} events, ms", f"{many:,} events, ms", "slowest, ms"), pages),
        Table("A search that finds nothing", ("events read for a page", "slowest, ms"), [search_row]),
        Table("Publishing", ("call", "without the indexes, ms", "with them, ms", "ratio"), writes),
    ]
    return Outcome(figures, tables)


CASES = (Case("event-lists", "Listing events", run),)
