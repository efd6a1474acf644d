"""Command output: JSON or tables on stdout, messages on stderr."""

from __future__ import annotations

import dataclasses
import io
import json
import shutil
import sys
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

import click

from outbox_core.common.terminal import printable
from outbox_core.common.terminal import say as say  # noqa: PLC0414 - a released path

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from rich.table import Table


def echo(text: str) -> None:
    """Print plain text on stdout."""
    click.echo(printable(text))


def counted(count: int, noun: str) -> str:
    """Return a count with its noun in the singular or plural."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def with_step_counts(effect: Mapping[str, Any]) -> dict[str, Any]:
    """Return an effect with the number of its steps and signals in their place, because there can be thousands."""
    counts = {
        name: f"{len(effect[name])} (see `outbox explain task`, or add --json)"
        for name in ("steps", "signals")
        if isinstance(effect.get(name), dict)
    }
    return {**effect, **counts}


def print_traceback(traceback: object) -> None:
    """Print a stored traceback, if there is one, with its line breaks."""
    if traceback:
        echo(f"\nLast failure:\n{traceback}")


def print_json(document: Mapping[str, Any]) -> None:
    """Print one JSON document on one line of stdout; times as ISO 8601 in UTC, sets sorted."""
    echo(json.dumps(document, ensure_ascii=False, default=_plain))


def print_result(document: Mapping[str, Any], text: str, *, as_json: bool) -> None:
    """Print a result as JSON or as a sentence."""
    if as_json:
        print_json(document)
    else:
        echo(text)


def print_fields(fields: Iterable[tuple[str, object]]) -> None:
    """Print a table of names and values."""
    print_table(("field", "value"), fields, folds=("value",))


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]], *, folds: Sequence[str] = ()) -> None:
    """Print a table, wrapped to the terminal's width or one line per row in a pipe. Whitespace is collapsed.

    Only the columns in `folds` wrap; if it is empty, all do.
    """
    click.echo(table_text(columns, rows, folds=folds), nl=False)


def table_text(columns: Sequence[str], rows: Iterable[Sequence[object]], *, folds: Sequence[str] = ()) -> str:
    """Return the table that `print_table` prints."""
    from rich.box import SIMPLE_HEAD  # noqa: PLC0415 - keep Celery startup fast
    from rich.table import Table  # noqa: PLC0415 - as above

    table = Table(
        box=SIMPLE_HEAD if sys.stdout.isatty() else None, pad_edge=False, show_edge=False, show_header=any(columns)
    )
    for column in columns:
        table.add_column(column, overflow="fold", no_wrap=bool(folds) and column not in folds)
    for row in rows:
        table.add_row(*(_cell(value) for value in row))
    return _rendered(table)


def instant_text(value: object) -> str:
    """Format a UTC datetime to the second, None as "", and any other value with `str`."""
    if isinstance(value, datetime):
        return value.strftime("%Y-%m-%d %H:%M:%SZ")
    return "" if value is None else str(value)


def value_text(value: object) -> str:
    """Format a list as its items, a dictionary as JSON, and any other value with `instant_text`."""
    if isinstance(value, dict):
        return json.dumps(value, ensure_ascii=False)
    return ", ".join(map(str, value)) if isinstance(value, list) else instant_text(value)


def format_time(moment: datetime) -> str:
    """Format a time as ISO 8601, with millisecond precision."""
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def fields_of(value: Any, names: Sequence[str] = ()) -> dict[str, Any]:  # noqa: ANN401 - any dataclass
    """Return the named attributes of a dataclass, or else all its fields. Unlike `asdict`, this is shallow."""
    return {name: getattr(value, name) for name in names or (field.name for field in dataclasses.fields(value))}


def _rendered(table: Table) -> str:
    from rich.console import Console  # noqa: PLC0415 - see table_text

    on_terminal = sys.stdout.isatty()
    width = shutil.get_terminal_size().columns if on_terminal else 100_000
    # Piped output has no colour, wrapping or truncation.
    console = Console(
        file=io.StringIO(), width=width, force_terminal=on_terminal, legacy_windows=False, markup=False, emoji=False
    )
    with console.capture() as captured:
        console.print(table, soft_wrap=False)
    return "".join(f"{line.rstrip()}\n" for line in captured.get().splitlines())


def _cell(value: object) -> str:
    return printable(" ".join(instant_text(value).split()))


def _plain(value: object) -> object:
    if isinstance(value, datetime):
        return format_time(value)
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, set | frozenset | tuple):
        return sorted(value)
    return str(value)
