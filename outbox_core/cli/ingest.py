"""`outbox ingest`: validate and import a file of GitHub deliveries or CloudEvents."""

from __future__ import annotations

import contextlib
import io
import os
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, cast

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option, tenant_option
from outbox_core.cli.output import print_json, print_table
from outbox_core.common.ids import require_id
from outbox_core.common.terminal import Exit, say
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.events.append import append_events
from outbox_core.events.model import NewEvent
from outbox_core.sources.deliveries import Delivery
from outbox_core.sources.files import tally
from outbox_core.sources.ingest import ingest_delivery

if TYPE_CHECKING:
    from collections.abc import Iterator

    from click._termui_impl import ProgressBar

    from outbox_core.outbox import Outbox
    from outbox_core.sources.files import Checked, Line

_PROGRESS_MIN_EVENTS = 200

_PROGRESS_MIN_BYTES = 16 * 1024 * 1024
"""Validating a file of this size takes seconds."""

_BATCH_SIZE = 50
"""CloudEvents per append."""


@click.command(short_help="Import GitHub webhook deliveries or CloudEvents.")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, allow_dash=True))
@tenant_option
@click.option(
    "--format",
    "form",
    type=click.Choice(["github", "cloudevents"]),
    default="github",
    show_default=True,
    help="Input format.",
)
@click.option("--keep-going", is_flag=True, help="Skip invalid lines and import the rest.")
@click.option("--verified", is_flag=True, help="Trust GitHub deliveries although OUTBOX_GITHUB_SECRET is not set.")
@json_option
@click.pass_context
def ingest(
    ctx: click.Context, *, file: Path, tenant: str, form: str, keep_going: bool, verified: bool, as_json: bool
) -> None:
    """Import events from FILE, or from standard input if FILE is `-`.

    The default format is GitHub webhook deliveries, one per line or as a JSON array:

    \b
      {"event": "issues", "delivery": ID, "payload": {...}}
    or, signed,
      {"event": "issues", "delivery": ID, "body": TEXT,
       "signature": "sha256=..."}

    --format cloudevents reads CloudEvents 1.0 JSON, as one event per line, a single event or an array:

    \b
      {"specversion": "1.0", "id": ID, "source": URI, "type": TYPE, ...}

    The whole file is validated first, and nothing is imported if any line is invalid. With --keep-going, valid lines
    are imported and the exit code is 1 if any were invalid. Duplicates are skipped. If OUTBOX_GITHUB_SECRET is set,
    every GitHub delivery must include a body and its signature. If it is not, GitHub deliveries need --verified.

    \b
    JSON: {"taken": N, "known": N, "ignored": {KIND: N, ...}, "refused": N,
      "errors": [TEXT, ...]}
    "taken" counts imported events, "known" duplicates and "refused" invalid
    lines. "errors" describes the first invalid lines.
    """  # noqa: D301 - click's no-wrap marker
    with contextlib.ExitStack() as stack:
        stream = stack.enter_context(_readable(file))
        outbox = stack.enter_context(opened())
        require_id(tenant, "tenant")
        checked = _check(outbox, form, stream, quiet=as_json)
        for error in checked.errors:
            say(f"outbox: {error}")
        if checked.bad > len(checked.errors):
            say(f"outbox: and {checked.bad - len(checked.errors)} more invalid lines")
        if checked.bad and not keep_going:
            say("outbox: nothing was imported; fix the file, or use --keep-going to import its valid lines")
            if as_json:
                _print(Counter(), checked, as_json=True)
            ctx.exit(Exit.BAD_INPUT)
        if form != "cloudevents" and outbox.settings.github_secret is None and not verified:
            raise ConfigurationError(
                "nothing was imported, because the deliveries cannot be verified; set OUTBOX_GITHUB_SECRET, "
                "or use --verified if you trust the file"
            )
        stream.seek(0)
        counts = _import_lines(outbox, tenant, _read(outbox, form, stream), checked.deliveries, quiet=as_json)
    _print(counts, checked, as_json=as_json)
    ctx.exit(Exit.REFUSED if checked.bad else Exit.OK)


def _read(outbox: Outbox, form: str, stream: BinaryIO) -> Iterator[Line]:
    """Parse the file, yielding each line's content or error."""
    if form == "cloudevents":
        from outbox_core.sources.cloudevents import read_file  # noqa: PLC0415 - lazy import

        return read_file(stream, outbox.settings.limits)
    from outbox_core.sources.files import read_lines  # noqa: PLC0415 - as above

    secret = outbox.settings.github_secret
    return read_lines(stream, secret=secret.get_secret_value() if secret else None)


def _check(outbox: Outbox, form: str, stream: BinaryIO, *, quiet: bool) -> Checked:
    size = stream.seek(0, os.SEEK_END)
    stream.seek(0)
    with _bar("checking", size, hidden=quiet or size < _PROGRESS_MIN_BYTES) as bar:

        def watched() -> Iterator[Line]:
            for line in _read(outbox, form, stream):
                bar.update(stream.tell() - bar.pos)
                yield line

        return tally(watched())


def _import_lines(outbox: Outbox, tenant: str, lines: Iterator[Line], events: int, *, quiet: bool) -> Counter[str]:
    """Import the valid lines and return the counts of new and duplicate events."""
    store = outbox.tenant(tenant)
    runtime = outbox.runtime
    counts: Counter[str] = Counter()
    batch: list[NewEvent] = []
    with _bar("importing", events, hidden=quiet or events < _PROGRESS_MIN_EVENTS) as bar:

        def append_batch() -> None:
            fresh = {result.seq for result in append_events(store, runtime, batch) if not result.duplicate}
            counts["taken"] += len(fresh)
            counts["known"] += len(batch) - len(fresh)
            bar.update(len(batch))
            batch.clear()

        for line in lines:
            match line.said:
                case Delivery() as delivery:
                    counts["taken" if ingest_delivery(store, runtime, delivery).fresh else "known"] += 1
                    bar.update(1)
                case NewEvent() as event:
                    batch.append(event)
                    if len(batch) == _BATCH_SIZE:
                        append_batch()
                case _:
                    pass
        append_batch()
    return counts


def _bar(label: str, length: int, *, hidden: bool) -> ProgressBar[int]:
    # click 8.1 has no `hidden` option.
    target = io.StringIO() if hidden or not sys.stderr.isatty() else sys.stderr
    return click.progressbar(length=length, label=label, file=target)


def _print(counts: Counter[str], checked: Checked, *, as_json: bool) -> None:
    if as_json:
        print_json(
            {
                "taken": counts["taken"],
                "known": counts["known"],
                "ignored": dict(sorted(checked.ignored.items())),
                "refused": checked.bad,
                "errors": [str(error) for error in checked.errors],
            }
        )
        return
    print_table(
        ("events", ""),
        [
            ("imported", counts["taken"]),
            ("duplicates", counts["known"]),
            *((f"ignored: {kind}", count) for kind, count in sorted(checked.ignored.items())),
            ("invalid", checked.bad),
        ],
    )


@contextlib.contextmanager
def _readable(file: Path) -> Iterator[BinaryIO]:
    """Open the file for two passes, copying stdin or an unseekable stream to a temporary file."""
    try:
        stream = sys.stdin.buffer if str(file) == "-" else file.open("rb")
        if str(file) == "-" or not stream.seekable():
            copy = cast("BinaryIO", tempfile.TemporaryFile())  # noqa: SIM115 - it is closed below
            shutil.copyfileobj(stream, copy)
            copy.seek(0)
            stream = copy
    except OSError as error:
        raise InvalidInputError(f"{file} cannot be read: {error.strerror}") from error
    with stream:
        yield stream
