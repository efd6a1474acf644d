"""The tables of docs/benchmarks.md: a selection of the results, each row one figure beside another."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from benchmarks.figures import NOT_MEASURED, Spread, figure_at, in_each_round, number, ratios
from benchmarks.templating import TEMPLATES, cases_in, filled

if TYPE_CHECKING:
    from collections.abc import Sequence

Pair = tuple[float, float, Spread | None]
"""Two figures, and their ratio in each round."""

Reader = Callable[[dict[str, Any]], Pair]
"""Finds a pair in a case's results. Raises LookupError if the case, or a peer in it, gave none."""

HIGHER, LOWER, NEITHER = 1, -1, 0
"""Which of a row's two figures is the better one."""

_OURS = "effect-outbox"


@dataclass(frozen=True, slots=True)
class Row:
    """A row's label, its case, and how its figures are read."""

    label: str
    case: str
    read: Reader
    better: int = NEITHER


def _figures(first: str, second: str) -> Reader:
    def read(case: dict[str, Any]) -> Pair:
        ours, theirs = in_each_round(case, first), in_each_round(case, second)
        ratio = ratios(ours, theirs) if all(theirs) else None
        return Spread.of(ours).median, Spread.of(theirs).median, ratio

    return read


def _counts(first: str, second: str) -> Reader:
    return lambda case: (figure_at(case, first), figure_at(case, second), None)


def _median(cell: str) -> float:
    return float(cell.split(maxsplit=1)[0].replace(",", ""))


def _cells(row: int, first: int, second: int, ratio: str) -> Reader:
    """Read a case that keeps only the ratio among its figures, and the absolute values in its first table."""

    def read(case: dict[str, Any]) -> Pair:
        cells = case["tables"][0]["rows"][row]
        return _median(cells[first]), _median(cells[second]), Spread.of(in_each_round(case, ratio))

    return read


def _beside_celery(label: str, name: str, better: int) -> Row:
    return Row(label, f"dispatcher-{name}", _figures(f"{name}/outbox", f"{name}/celery"), better)


def _fleet(label: str, name: str, figure: str, better: int) -> Row:
    return Row(label, f"fleet-{name}", _figures(f"task/{figure}", f"celery/{figure}"), better)


def _alone(label: str, name: str, path: str) -> Row:
    """Return a row for a table that has only one column of figures."""
    return Row(label, f"fleet-{name}", _figures(path, path))


def _cost(label: str, case: str, figure: str) -> Row:
    return Row(label, case, _figures(f"outbox/{figure}", f"celery/{figure}"), LOWER)


def _sizing(label: str, case: str, figure: str) -> Row:
    return Row(label, case, _figures(f"outbox/{figure}", f"outbox/{figure}"))


def _output(label: str, path: str) -> Row:
    return Row(label, "output", _figures(path, path))


def _beside_batch(label: str, other: str, ours: str = "batch") -> Row:
    return Row(label, "batches", _figures(ours, other), HIGHER)


def _beside_dbos(label: str, ours: str, theirs: str) -> Row:
    return Row(label, "steps-dbos", _figures(f"rates/{ours}", f"rates/{theirs}"), HIGHER)


_DJANGO = "django-celery-outbox"
_TUNED = f"{_DJANGO}-tuned"

_TASKS = (
    _beside_celery("Backlog of 100 ms tasks, 32 processes, tasks/s", "backlog-32", HIGHER),
    _beside_celery("Backlog of 100 ms tasks, 4 workers of 8 processes, tasks/s", "backlog-4x8", HIGHER),
    _beside_celery("Backlog of no-op tasks, tasks/s", "backlog-noop", HIGHER),
    _beside_celery("Duration of `delay()`, ms", "call", LOWER),
    _beside_celery("Call to start, 8 idle processes, ms", "start-idle", LOWER),
    _beside_celery("The same at 60 tasks/s, ms", "start-loaded", LOWER),
    _beside_celery("Worker memory (PSS), 16 processes, MB", "memory", LOWER),
    Row("Chord of 1,000 tasks, seconds", "chords", _figures("durable", "Celery"), LOWER),
    Row(
        "Starting a process that sends one task, CPU seconds",
        "sender",
        _figures("first call/outbox", "first call/bare Celery"),
        LOWER,
    ),
)
_SERIAL = (
    _beside_celery("100 ms tasks, 32 processes", "tasks-32", HIGHER),
    _beside_celery("100 ms tasks, 4 workers of 8 processes", "tasks-4x8", HIGHER),
    _beside_celery("No-op tasks", "tasks-single", HIGHER),
    _beside_celery("Events for 100 ms bots, 16 processes", "bots-16", HIGHER),
    _beside_celery("Events for no-op bots", "events-single", HIGHER),
)
_START = (
    Row("8 idle processes, median", "start-floor", _figures("outbox", "celery"), LOWER),
    Row("The same with bare PyMongo in place of the outbox", "start-floor", _figures("pymongo", "celery"), LOWER),
    *(
        Row(f"{rate} calls/s, {label}", "start", _figures(f"{rate}/outbox/{name}", f"{rate}/celery/{name}"), LOWER)
        for rate in (60, 100)
        for name, label in (("p50", "median"), ("p99", "99th percentile"))
    ),
)
_TEMPORAL = tuple(
    Row(label, "steps-temporal", _figures("rates/outbox", f"rates/{name}"), HIGHER)
    for name, label in (("temporal", "Steps as activities"), ("temporal-local", "Steps as local activities"))
)
_COST = (
    _cost("An idle worker and its share of MongoDB, CPU ms/s", "cost-idle", "idle"),
    _cost("100 tasks/s, CPU ms per task in all processes", "cost-busy", "cpu"),
    _cost("100 tasks/s, call to start, median, ms", "cost-busy", "p50"),
    _cost("100 tasks/s, call to start, 99th percentile, ms", "cost-busy", "p99"),
)
_SIZING = (
    _sizing("CPU ms per task", "cost-busy", "store"),
    _sizing("Commands per task", "cost-busy", "commands"),
    _sizing("CPU ms/s per idle worker, with 8 workers", "cost-idle", "idle_mongodb"),
    _sizing("CPU for an application's insert with 8 idle workers, relative to none", "cost-idle", "write_ratio"),
)
_FLEET = (
    _fleet("1 worker, tasks/s", "1", "rate", NEITHER),
    _fleet("16 workers, tasks/s", "16", "rate", NEITHER),
    _fleet("1 worker, CPU ms per task", "1", "cpu", LOWER),
    _fleet("16 workers, CPU ms per task", "16", "cpu", LOWER),
)
_COMMANDS = (
    _alone("A task, 1 worker", "1", "task/commands"),
    _alone("A task, 16 workers", "16", "task/commands"),
    _alone("A task with `concurrency=8`, 1 worker", "1", "limited/commands"),
    _alone("A task with `concurrency=8`, 16 workers", "16", "limited/commands"),
    _alone("An event and its bot, 1 worker", "1", "bot/commands"),
    _alone("An event and its bot, 16 workers", "16", "bot/commands"),
    _alone("Each of 8 idle workers, per second", "idle", "idle/commands"),
)
_LOSSES = (
    Row("Lost", "task-losses", _counts("durable/lost", "celery/lost"), LOWER),
    Row("Finished twice", "task-losses", _counts("durable/repeated", "celery/repeated"), LOWER),
)
_SQL = (
    Row(
        "Transaction with one call, ms",
        "sql-cost",
        _figures("outbox/transaction_ms/call", f"{_DJANGO}/transaction_ms/call"),
    ),
    Row(
        "Transaction with one plain insert, ms",
        "sql-cost",
        _figures("outbox/transaction_ms/bare", f"{_DJANGO}/transaction_ms/bare"),
    ),
    Row("Commit to start, ms", "sql-start", _figures("commit_ms/outbox", f"commit_ms/{_DJANGO}"), LOWER),
    Row("Commit to start, tuned peer, ms", "sql-start", _figures("commit_ms/outbox", f"commit_ms/{_TUNED}"), LOWER),
)
_STEPS = (
    _beside_dbos("Prefork pool, default DBOS", "outbox", "dbos"),
    _beside_dbos("Prefork pool, tuned DBOS", "outbox", "dbos-tuned"),
    _beside_dbos("Thread pool, tuned DBOS", "outbox-threads", "dbos-tuned"),
)
_BATCHES = (
    _beside_batch("A batch task, against single durable tasks", "single"),
    _beside_batch("Against celery-batches", "celery-batches"),
    _beside_batch("Against dramatiq", "dramatiq-redis-everysec"),
    _beside_batch("Against PgQueuer", "pgqueuer"),
    _beside_batch("A batch bot, against a single bot", "single-bot", "batch-bot"),
)
_ASYNC = (
    Row("Against taskiq, tasks/s", "coroutines", _figures("outbox", "taskiq"), HIGHER),
    Row("Against arq, tasks/s", "coroutines", _figures("outbox", "arq"), HIGHER),
    Row("Against taskiq, worker's MB", "coroutines", _figures("megabytes/outbox", "megabytes/taskiq"), LOWER),
    Row("Against arq, worker's MB", "coroutines", _figures("megabytes/outbox", "megabytes/arq"), LOWER),
)
_AWAITING = (
    Row("From `adelay` to the start", "awaiting", _counts("start", "start")),
    Row("From the end to the return of `aget`", "awaiting", _counts("return", "return")),
)
_OUTPUT = (
    _output("Documents stored a second, one writer", "one-writer/documents"),
    _output("Median delay, one writer, s", "one-writer/delay"),
    _output("Median delay, 8 writers of one stream, s", "eight-writers/delay"),
    _output("Commands a second, 1,000 readers of one stream", "one-stream/commands"),
    _output("Commands a second, 1,000 readers of 1,000 streams", "many-streams/commands"),
)
_EVENTS = (
    _beside_celery("Backlog of 100 ms bots, 16 processes, events/s", "backlog-bots", HIGHER),
    _beside_celery("Backlog of no-op bots, events/s", "backlog-events", HIGHER),
    _beside_celery("Event to bot start, 8 idle processes, ms", "start-event", LOWER),
    Row("Deleting an observed row, ms", "postgres", _cells(0, 1, 2, "delete"), LOWER),
    Row("Observer catching up in batches, events/s", "postgres", _cells(1, 1, 2, "batched"), HIGHER),
)

TABLES = {
    "tasks": (("Workload", _OURS, "Celery", "Ratio"), _TASKS),
    "start": (("Call to start, ms", _OURS, "Celery", "Ratio"), _START),
    "serial": (("Sent and finished per second", _OURS, "Celery", "Ratio"), _SERIAL),
    "sizing": (("Load on MongoDB", "Measured"), _SIZING),
    "cost": (("Workload", _OURS, "Celery", "Ratio"), _COST),
    "fleet": (("30 tasks/s offered", _OURS, "Celery", "Ratio"), _FLEET),
    "commands": (("Work", "MongoDB commands"), _COMMANDS),
    "losses": (("Tasks", _OURS, "Celery"), _LOSSES),
    "sql": (("Workload", _OURS, _DJANGO, "Ratio"), _SQL),
    "steps": (("Workflows/s", _OURS, "DBOS", "Ratio"), _STEPS),
    "temporal": (("Workflows/s", _OURS, "Temporal", "Ratio"), _TEMPORAL),
    "batches": (("No-op jobs/s", _OURS, "Other", "Ratio"), _BATCHES),
    "async": (("Coroutines of 1 s", _OURS, "Other", "Ratio"), _ASYNC),
    "awaiting": (("One task on an idle worker", "ms"), _AWAITING),
    "output": (("Output", "Measured"), _OUTPUT),
    "events": (("Workload", _OURS, "Baseline", "Ratio"), _EVENTS),
}
"""The columns and rows of each block of the page."""

IN_TABLES = frozenset({"pages", *(row.case for _, rows in TABLES.values() for row in rows)})
SHOWN = IN_TABLES.union(*map(cases_in, TEMPLATES.values()))
"""The cases that the page and the README show."""


def summary(cases: dict[str, Any]) -> dict[str, str]:
    """Return the Markdown of each block that has figures."""
    tables = {name: _table(columns, rows, cases) for name, (columns, rows) in TABLES.items()}
    return {**tables, **filled(cases), "pages": _pages(cases.get("pages", {}))}


def _table(columns: Sequence[str], rows: Sequence[Row], cases: dict[str, Any]) -> str:
    lines = [_line(columns), "|---" * len(columns) + "|"]
    for row in rows:
        cells = [row.label, *_compared(row, cases.get(row.case, {}))]
        lines.append(_line(cells[: len(columns)]))
    return "\n".join(lines)


def _compared(row: Row, case: dict[str, Any]) -> list[str]:
    """Return both figures and their ratio. The better figure is bold if it was better in every round."""
    try:
        first, second, ratio = row.read(case)
    except LookupError:
        return [NOT_MEASURED, "", ""]
    cells = [f"{value:,}" if isinstance(value, int) else number(value) for value in (first, second)]
    leads = [row.better * (value - 1) for value in ratio.values] if ratio else [row.better * (first - second)]
    if min(leads) > 0:
        cells[0] = f"**{cells[0]}**"
    elif max(leads) < 0:
        cells[1] = f"**{cells[1]}**"
    return [*cells, _ratio(ratio) if ratio else ""]


def _ratio(ratio: Spread) -> str:
    median, least, most = (number(value, 2 if value < 1 else 3) for value in (ratio.median, ratio.least, ratio.most))
    return f"{median} ({least}–{most})" if len(ratio.values) > 1 else median  # noqa: RUF001 - a range


def _pages(case: dict[str, Any]) -> str:
    if not case.get("tables"):
        return f"Flower's pages and the commands were {NOT_MEASURED}."
    table = case["tables"][0]
    stored = table["title"].split()[0]
    page, page_ms = _slowest(table, "`/")
    command, command_ms = _slowest(table, "`outbox")
    return (
        f"With {stored} stored tasks, the slowest page of Flower's Outbox tab is {page}, at {page_ms} ms.\n"
        f"The slowest command that inspects them is {command}, at {command_ms} ms without Python's start."
    )


def _slowest(table: dict[str, Any], prefix: str) -> tuple[str, str]:
    """Return the name and the time of the slowest row whose name begins with `prefix`."""
    times = {row[0]: _median(row[1]) for row in table["rows"] if row[0].startswith(prefix)}
    name = max(times, key=times.__getitem__)
    return name, number(times[name])


def _line(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"
