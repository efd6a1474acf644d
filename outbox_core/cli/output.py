"""Command output: JSON or tables on stdout, messages on stderr."""

from __future__ import annotations

import json
import sys
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from outbox_core.common.limits import parse_duration
from outbox_core.common.terminal import printable
from outbox_core.common.terminal import say as say  # noqa: PLC0414 - a released path
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from rich.table import Table


json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON document on stdout.")
tenant_option = click.option("--tenant", required=True, metavar="TENANT", help="Tenant id.")


def echo(text: str) -> None:
    """Print plain text on stdout."""
    click.echo(printable(text))


def counted(count: int, noun: str) -> str:
    """Return a count with its noun in the singular or plural."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def print_traceback(traceback: object) -> None:
    """Print a stored traceback, if there is one, with its line breaks."""
    if traceback:
        echo(f"\nLast failure:\n{traceback}")


def print_json(document: Mapping[str, Any]) -> None:
    """Print one JSON document on one line of stdout; times as ISO 8601 in UTC, sets sorted."""
    echo(json.dumps(document, ensure_ascii=False, default=_plain))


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


def _rendered(table: Table) -> str:
    import io  # noqa: PLC0415 - with rich
    import shutil  # noqa: PLC0415 - with rich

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
        return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    if isinstance(value, set | frozenset | tuple):
        return sorted(value)
    return str(value)


def parse_time(option: str, text: str | None, now: datetime) -> datetime | None:
    """Parse a timestamp (`2026-11-30T15:00:00Z`) or an age relative to `now` (`2h`). None returns None.

    The default time zone is UTC. Raises InvalidInputError, naming the option, for an invalid value.
    """
    if text is None:
        return None
    try:
        parsed = datetime.fromisoformat(text)
        if parsed.tzinfo is None:
            say(f"{option} {text} has no time zone and is read as UTC")
            parsed = parsed.replace(tzinfo=UTC)
        return parsed.astimezone(UTC)
    except (ValueError, OverflowError):
        pass
    try:
        return now - parse_duration(text.strip().removesuffix("ago"))
    except (ValueError, OverflowError):
        raise InvalidInputError(
            f"{option}: {text[:60]!r} is not a valid time; use e.g. 2026-11-30T15:00:00Z, or 2h for two hours ago"
        ) from None


def format_time(moment: datetime) -> str:
    """Format a time for `parse_time`, with millisecond precision."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
