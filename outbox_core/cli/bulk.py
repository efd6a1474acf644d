"""What commands that read or change many effects share: a rate, a progress bar and Ctrl-C."""

from __future__ import annotations

import contextlib
import re
import signal
import sys
from typing import TYPE_CHECKING, Protocol

import click

from outbox_core.common.redaction import redact
from outbox_core.common.terminal import say
from outbox_core.engine.model.dead_letters import MAX_RATE
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    class _Report(Protocol):
        @property
        def seen(self) -> int: ...


_LINE_EVERY = 5_000
_RATE = re.compile(r"([0-9]{1,6})(?:/s)?", re.ASCII)


@contextlib.contextmanager
def ctrl_c() -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether a stop was requested. A second signal interrupts immediately."""
    received: list[int] = []

    def on_signal(number: int, _frame: object) -> None:
        if received:
            raise KeyboardInterrupt
        received.append(number)

    previous = {number: signal.signal(number, on_signal) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield lambda: bool(received)
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def confirm(verb: str, what: str, done: str) -> None:
    """Ask before a change. Raises InvalidInputError if nobody can answer."""
    if not sys.stdin.isatty():
        raise InvalidInputError(f"{what} would be {done}; add --yes to go ahead")
    click.confirm(f"{verb.title()} {what}?", abort=True, err=True)


def confirm_shortening(what: str, longer: str, *, yes: bool) -> None:
    """Ask before a pause or a hold replaces the `longer` one that is described, if there is one."""
    if longer:
        say(f"warning: {redact(longer)}")
        if not yes:
            confirm("shorten", what, "shortened")


def parse_rate(text: str) -> int:
    """Read the value of --rate."""
    read = _RATE.fullmatch(text.strip())
    if read is None or not 1 <= int(read[1]) <= MAX_RATE:
        raise InvalidInputError(f"--rate: {text[:40]!r} must be from 1 to {MAX_RATE} per second, such as 50 or 50/s")
    return int(read[1])


@contextlib.contextmanager
def progress_bar(label: str, total: Callable[[], int | None], *, hidden: bool) -> Iterator[Callable[[_Report], None]]:
    """Show a progress bar if stderr is a terminal, and otherwise a line now and then. The total may be unknown."""
    shown = 0

    def show_line(report: _Report) -> None:
        nonlocal shown
        if report.seen >= shown + _LINE_EVERY and not hidden:
            shown = report.seen
            say(f"{label}: {shown:,} done")

    if hidden or not sys.stderr.isatty():
        yield show_line
        return
    from rich.console import Console  # noqa: PLC0415 - keep Celery startup fast
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn  # noqa: PLC0415

    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task(label, total=total())
        yield lambda report: progress.update(task, completed=report.seen)
