"""Command output: JSON or tables on stdout, messages on stderr."""

from __future__ import annotations

import contextlib
import dataclasses
import io
import json
import shutil
import sys
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

import click

from outbox_core.common.terminal import printable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from outbox_core.telemetry.metrics import RelayBacklog


def echo(text: str) -> None:
    """Print plain text on stdout."""
    click.echo(printable(text))


def counted(count: int, noun: str) -> str:
    """Return a count with its noun in the singular or plural."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def print_effect(effect: Mapping[str, Any]) -> None:
    """Print an effect's fields and its traceback. Steps and signals are only counted, as there can be thousands."""
    shown = _readable_effect(effect) if on_terminal() else dict(effect)
    for name in ("steps", "signals"):
        if isinstance(shown.get(name), dict):
            shown[name] = f"{len(shown[name])} (see `outbox explain task`, or add --json)"
    traceback = shown.pop("traceback", None)
    print_fields(_flat(shown))
    if traceback:
        echo(f"\nLast failure:\n{traceback}")


def _flat(document: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the fields of a nested document as (dotted path, text), leaving out the empty ones."""
    for name, value in document.items():
        path = f"{prefix}{name}"
        if isinstance(value, dict):
            yield from _flat(value, f"{path}.")
        elif isinstance(value, list) and any(isinstance(item, dict) for item in value):
            yield from _flat({str(index): item for index, item in enumerate(value, 1)}, f"{path}.")
        elif value not in (None, "", []):
            yield path, value_text(value)


def _readable_effect(effect: Mapping[str, Any]) -> dict[str, Any]:
    """Return an effect for a terminal: each history entry is one field, and the result omits a repeated traceback."""
    shown = dict(effect)
    if isinstance(history := effect.get("history"), list):
        shown["history"] = {str(number): _history_text(entry) for number, entry in enumerate(history, 1)}
    if effect.get("traceback"):
        with contextlib.suppress(KeyError, ValueError, TypeError, RecursionError):
            result = dict(json.loads(effect["result"]))
            del result["traceback"]
            shown["result"] = json.dumps(result, ensure_ascii=False)
    return shown


def _history_text(entry: object) -> str:
    if not isinstance(entry, dict):
        return str(entry)
    details = (f"{name}={instant_text(value)}" for name, value in entry.items() if name not in {"at", "edge"})
    return f"{instant_text(entry.get('at'))} {entry.get('edge', '')}: {', '.join(details)}".removesuffix(": ")


def relay_fields(backlog: RelayBacklog | None) -> dict[str, object]:
    """Return the JSON key of the relay's backlog, or none without PostgreSQL."""
    if backlog is None:
        return {}
    if backlog.error:
        return {"relay": {"rows": None, "oldest_seconds": None, "error": backlog.error}}
    return {"relay": {"rows": backlog.rows, "oldest_seconds": backlog.oldest.total_seconds(), "error": None}}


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
    """Print a table, fitted to the terminal's width or one line per row in a pipe. Whitespace is collapsed.

    Only the columns in `folds` wrap; if it is empty, all do. No word is broken or cut (see `layout`).
    """
    click.echo(table_text(columns, rows, folds=folds), nl=False)


def table_text(columns: Sequence[str], rows: Iterable[Sequence[object]], *, folds: Sequence[str] = ()) -> str:
    """Return the table that `print_table` prints."""
    cells = [[_cell(value) for value in row] for row in rows]
    lines = _terminal_lines(columns, cells, folds) if on_terminal() else _piped_lines(columns, cells, folds)
    return "".join(f"{line.rstrip()}\n" for line in lines)


def on_terminal() -> bool:
    """Return whether stdout is a terminal. Piped output keeps a fixed form, because scripts read it."""
    return sys.stdout.isatty()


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


def _terminal_lines(titles: Sequence[str], rows: Sequence[Sequence[str]], folds: Sequence[str]) -> Iterable[str]:
    from outbox_core.cli.layout import Column, fitted  # noqa: PLC0415 - keep Celery startup fast

    columns = [
        Column(title, [row[index] if index < len(row) else "" for row in rows], folds=not folds or title in folds)
        for index, title in enumerate(titles)
    ]
    return fitted(columns, shutil.get_terminal_size().columns)


def _piped_lines(titles: Sequence[str], rows: Sequence[Sequence[str]], folds: Sequence[str]) -> Iterable[str]:
    from rich.console import Console  # noqa: PLC0415 - keep Celery startup fast
    from rich.table import Table  # noqa: PLC0415 - as above

    table = Table(box=None, pad_edge=False, show_edge=False, show_header=any(titles))
    for title in titles:
        table.add_column(title, overflow="fold", no_wrap=bool(folds) and title not in folds)
    for row in rows:
        table.add_row(*row)
    console = Console(
        file=io.StringIO(), width=100_000, force_terminal=False, legacy_windows=False, markup=False, emoji=False
    )
    with console.capture() as captured:
        console.print(table, soft_wrap=False)
    return captured.get().splitlines()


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
