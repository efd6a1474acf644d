"""`outbox dead replay` and `outbox dead discard`, by id or by filter."""

from __future__ import annotations

import contextlib
import re
import signal
import sys
from collections import Counter
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.dead_filter import FilterOptions, filter_options
from outbox_core.cli.opening import opened
from outbox_core.cli.output import counted, echo, json_option, print_json, print_table
from outbox_core.common.terminal import Exit, login, say
from outbox_core.effects.dead_letters import DEFAULT_RATE, MAX_RATE, SettleReport, Settling
from outbox_core.errors import InvalidInputError, TransientError
from outbox_core.lifecycle.consumers import LetterState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from types import FrameType

    from outbox_core.operations.dead_letters import DeadLetters
    from outbox_core.outbox import Outbox

_RATE = re.compile(r"([0-9]{1,6})(?:/s)?", re.ASCII)
_DONE = {Settling.REPLAY: "replayed", Settling.DISCARD: "discarded"}

_HELP = {
    Settling.REPLAY: """Retry dead letters, selected by id or by filter.

    An effect is queued again with its attempts reset. An event is matched against the current subscriptions. A
    delivery is retried on its own at the consumer's next poll. History is kept.""",
    Settling.DISCARD: """Discard dead letters, selected by id or by filter.

    They are closed permanently without being run.""",
}
_SHARED_HELP = """
    Each dead letter is {done} once, even by concurrent commands, and recorded in the audit log. Those created after
    the command starts are ignored. Ctrl-C stops after the current batch and prints how to continue. Exits with 1 if
    interrupted or if any could not be {done}.

    \b
    JSON: {{"settling": "{name}", "dry_run": BOOL, "settled": N, "taken": N,
      "failed": N, "rows": N, "failures": {{LETTER: WHY}}, "until", "ended",
      "found": [{{"tenant_id", "kind", "name", "error_class", "letters"}}]}}
    "settled" counts those {done}, "taken" those already handled elsewhere,
    and "rows" the effects created for replayed events. With --dry-run,
    "settled" is the number selected and "found" (otherwise null) groups them.
    """


def settling_command(settling: Settling) -> click.Command:
    """Build the `replay` or `discard` command."""

    @click.command(
        settling.value, help=_HELP[settling] + "\n" + _SHARED_HELP.format(name=settling.value, done=_DONE[settling])
    )
    @click.argument("letter_ids", metavar="[LETTER]...", nargs=-1)
    @filter_options
    @click.option("--all", "every", is_flag=True, help="Select every dead letter of every tenant.")
    @click.option("--why", default="", metavar="TEXT", help="Reason for the audit log. Required unless --dry-run.")
    @click.option("--by", default="", metavar="WHO", help="Your name for the audit log.  [default: login name]")
    @click.option(
        "--rate", default=f"{DEFAULT_RATE}/s", metavar="N/s", show_default=True, help="Maximum dead letters per second."
    )
    @click.option("--dry-run", is_flag=True, help="Only print counts by tenant, bot and error class.")
    @json_option
    @click.pass_context
    def command(  # noqa: PLR0913 - command options
        ctx: click.Context,
        /,
        *,
        letter_ids: tuple[str, ...],
        every: bool,
        why: str,
        by: str,
        rate: str,
        dry_run: bool,
        as_json: bool,
        **terms: Any,  # noqa: ANN401 - filter options
    ) -> None:
        filters, per_second = FilterOptions(**terms), _rate(rate)
        _require_selection(settling, letter_ids, filters, every=every)
        if not why and not dry_run:
            raise InvalidInputError("--why is required: give a one-line reason for the audit log")
        options = {"by": by or login(), "why": why or "a dry run", "rate": per_second}
        with opened() as outbox:
            if letter_ids:
                report, found = _settle_by_id(outbox, settling, letter_ids, options, dry_run=dry_run)
            else:
                report, found = _settle_by_filter(outbox, settling, filters, options, dry_run=dry_run, hidden=as_json)
        _print(settling, report, found, as_json=as_json)
        ctx.exit(Exit.REFUSED if report.failed or not report.ended else Exit.OK)

    return command


def _require_selection(settling: Settling, letter_ids: tuple[str, ...], filters: FilterOptions, *, every: bool) -> None:
    if letter_ids and (filters.given or every):
        raise InvalidInputError("give either dead letter ids or options that select them, not both")
    if every and filters.given:
        raise InvalidInputError("--all cannot be combined with a filter")
    if not (letter_ids or filters.given or every):
        raise InvalidInputError(
            f"no dead letters selected: give ids or a filter such as --tenant or --bot; "
            f"`outbox dead {settling.value} --all` selects all of them in every tenant"
        )


_Found = list[dict[str, Any]]


def _settle_by_id(
    outbox: Outbox, settling: Settling, letter_ids: tuple[str, ...], options: Mapping[str, Any], *, dry_run: bool
) -> tuple[SettleReport, _Found | None]:
    if not dry_run:
        settle = outbox.replay_letters if settling is Settling.REPLAY else outbox.discard_letters
        with _ctrl_c() as stopping:
            report = settle(*letter_ids, **options, stopping=stopping)
        if not report.ended:
            say(f"stopped after {counted(report.seen, 'dead letter')}; run the same command to continue")
        return report, None
    details = [outbox.dead_letter(letter_id) for letter_id in dict.fromkeys(letter_ids)]
    # A delivery that is waiting for its replay can still be discarded.
    extra_states = {LetterState.REPLAYING.value} if settling is Settling.DISCARD else set()
    letters = [item.letter for item in details if item.dead or item.state in extra_states]
    groups = Counter((item.tenant_id, item.kind, item.bot_id or item.consumer_id, item.error_class) for item in letters)
    found = [_group(*group, letters=count) for group, count in groups.items()]
    return SettleReport(settled=len(letters), taken=len(details) - len(letters)), found


def _settle_by_filter(
    outbox: Outbox,
    settling: Settling,
    filters: FilterOptions,
    options: Mapping[str, Any],
    *,
    dry_run: bool,
    hidden: bool,
) -> tuple[SettleReport, _Found | None]:
    # Fix the time range first, so that the resume command selects the same dead letters.
    fixed = filters.fixed(outbox)
    letters = fixed.letters(outbox)
    if dry_run:
        found = [
            _group(tenant, group.kind, group.name, group.error_class, letters=count)
            for tenant, groups in letters.count().items()
            for group, count in groups.items()
        ]
        return SettleReport(settled=sum(item["letters"] for item in found), until=letters.until), found
    settle = letters.replay if settling is Settling.REPLAY else letters.discard
    resume_command = fixed.command(settling.value, **options)
    reports = [SettleReport(until=letters.until)]
    with _bar(letters, settling, hidden=hidden) as progress, _ctrl_c() as stopping:

        def on_progress(report: SettleReport) -> None:
            reports.append(report)
            progress(report)

        try:
            report = settle(**options, progress=on_progress, stopping=stopping)
        except (TransientError, KeyboardInterrupt):
            say(f"stopped after at least {reports[-1].seen} dead letters; to continue, run: {resume_command}")
            raise
    if not report.ended:
        say(f"stopped after {counted(report.seen, 'dead letter')}; to continue, run: {resume_command}")
    return report, None


@contextlib.contextmanager
def _ctrl_c() -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether a stop was requested. A second signal interrupts immediately."""
    received: list[int] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        del frame
        if received:
            raise KeyboardInterrupt
        received.append(number)

    previous = {number: signal.signal(number, on_signal) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield lambda: bool(received)
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def _print(settling: Settling, report: SettleReport, found: _Found | None, *, as_json: bool) -> None:
    if as_json:
        fields = ("settled", "taken", "failed", "rows", "failures", "until", "ended")
        document = {"settling": settling.value, "dry_run": found is not None}
        print_json({**document, **{name: getattr(report, name) for name in fields}, "found": found})
        return
    if found is not None:
        print_table(("tenant", "kind", "bot or consumer", "error class", "count"), (tuple(o.values()) for o in found))
        echo(f"{counted(report.settled, 'dead letter')} would be {_DONE[settling]}")
        return
    parts = [f"{counted(report.settled, 'dead letter')} {_DONE[settling]}"]
    parts += [f"{counted(report.rows, 'effect')} created for replayed events"] * bool(report.rows)
    parts += [f"{report.taken} were already replayed or discarded"] * bool(report.taken)
    parts += [f"{report.failed} failed"] * bool(report.failed)
    echo("; ".join(parts))
    for letter_id, why in report.failures.items():
        say(f"{letter_id}: {' '.join(why.split())}")


def _group(tenant: str, kind: str, name: str, error_class: str, *, letters: int) -> dict[str, Any]:
    return {"tenant_id": tenant, "kind": str(kind), "name": name, "error_class": error_class, "letters": letters}


def _rate(text: str) -> int:
    read = _RATE.fullmatch(text.strip())
    if read is None or not 1 <= int(read[1]) <= MAX_RATE:
        raise InvalidInputError(f"--rate: {text[:40]!r} must be from 1 to {MAX_RATE} per second, such as 50 or 50/s")
    return int(read[1])


@contextlib.contextmanager
def _bar(letters: DeadLetters, settling: Settling, *, hidden: bool) -> Iterator[Callable[[SettleReport], None]]:
    """Show a progress bar if stderr is a terminal."""
    if hidden or not sys.stderr.isatty():
        yield lambda _report: None
        return
    from rich.console import Console  # noqa: PLC0415 - keep Celery startup fast
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn  # noqa: PLC0415

    total = sum(sum(groups.values()) for groups in letters.count().values())
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task(settling.value, total=total)
        yield lambda report: progress.update(task, completed=report.seen)
