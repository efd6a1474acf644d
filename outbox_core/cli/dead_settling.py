"""`outbox dead replay` and `outbox dead discard`: the letters that are named, or all that a filter finds."""

from __future__ import annotations

import contextlib
import re
import signal
import sys
from collections import Counter
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.dead_filter import LetterTerms, filter_options
from outbox_core.cli.group import Exit
from outbox_core.cli.opening import login, opened
from outbox_core.cli.output import echo, json_option, print_json, print_table, say
from outbox_core.domain.consumer import LetterState
from outbox_core.domain.errors import InvalidInputError, TransientError
from outbox_core.domain.settling import DEFAULT_RATE, MAX_RATE, SettleReport, Settling

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from types import FrameType

    from outbox_core.api import Outbox
    from outbox_core.dead_letters.api import DeadLetters

_RATE = re.compile(r"([0-9]{1,6})(?:/s)?", re.ASCII)
_DONE = {Settling.REPLAY: "replayed", Settling.DISCARD: "discarded"}

_HELP = {
    Settling.REPLAY: """Replay dead letters: those that are named, or all that the options find.

    An effect is due again at once with a fresh budget of tries; a dead event is matched again by the rules of now; a
    delivery is observed again, alone, by its consumer's next poll. Each keeps its history.""",
    Settling.DISCARD: """Discard dead letters: those that are named, or all that the options find.

    Nothing is run: each is settled as it is, for good.""",
}
_HELP_OF_BOTH = """
    What is parked after the command began is left alone, so what fails again is not {done} twice. Two operators
    at once have each letter once. Ctrl-C ends it between two pages; the line that it then prints goes on with the
    rest. Each letter is audited with who asked and why. The exit code is 1 where a letter failed.

    \b
    JSON: {{"settling": "{name}", "dry_run": BOOL, "settled": N, "taken": N,
      "failed": N, "rows": N, "failures": {{LETTER: WHY}}, "until", "ended",
      "found": [{{"tenant_id", "kind", "name", "error_class", "letters"}}]}}
    "taken" ones had somebody else settled meanwhile, "rows" were made for
    events that were matched again. With --dry-run "settled" is how many it
    would be, and "found" says which; without, it is null.
    """


def settling_command(settling: Settling) -> click.Command:
    """Return the command that replays, or the one that discards."""

    @click.command(
        settling.value, help=_HELP[settling] + "\n" + _HELP_OF_BOTH.format(name=settling.value, done=_DONE[settling])
    )
    @click.argument("letter_ids", metavar="[LETTER]...", nargs=-1)
    @filter_options
    @click.option("--all", "every", is_flag=True, help="All dead letters; needed where no option says which.")
    @click.option("--why", default="", metavar="TEXT", help="Why; it is audited. Needed, but for a dry run.")
    @click.option("--by", default="", metavar="WHO", help="Who asks; it is audited.  [default: the login name]")
    @click.option(
        "--rate", default=f"{DEFAULT_RATE}/s", metavar="N/s", show_default=True, help="How many become due a second."
    )
    @click.option("--dry-run", is_flag=True, help="Only tell how many, by tenant, bot and error class.")
    @json_option
    @click.pass_context
    def command(  # noqa: PLR0913 - the options of a command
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
        **terms: Any,  # noqa: ANN401 - the filter's
    ) -> None:
        asked, paced = LetterTerms(**terms), _rate(rate)
        _require_which(settling, letter_ids, asked, every=every)
        if not why and not dry_run:
            raise InvalidInputError("--why: say the reason in one line; it is audited")
        said = {"by": by or login(), "why": why or "a dry run", "rate": paced}
        with opened() as outbox:
            if letter_ids:
                report, found = _named(outbox, settling, letter_ids, said, dry_run=dry_run)
            else:
                report, found = _filtered(outbox, settling, asked, said, dry_run=dry_run, hidden=as_json)
        _print(settling, report, found, as_json=as_json)
        ctx.exit(Exit.REFUSED if report.failed or not report.ended else Exit.OK)

    return command


def _require_which(settling: Settling, letter_ids: tuple[str, ...], asked: LetterTerms, *, every: bool) -> None:
    if letter_ids and (asked.given or every):
        raise InvalidInputError("name letters, or say by options which they are, not both")
    if every and asked.given:
        raise InvalidInputError("--all goes with no other option that says which")
    if not (letter_ids or asked.given or every):
        raise InvalidInputError(
            f"which? name letters, or say by --tenant, --bot and the like which they are; "
            f"`outbox dead {settling.value} --all` is for all of every tenant"
        )


_Found = list[dict[str, Any]]


def _named(
    outbox: Outbox, settling: Settling, letter_ids: tuple[str, ...], said: Mapping[str, Any], *, dry_run: bool
) -> tuple[SettleReport, _Found | None]:
    if not dry_run:
        settle = outbox.replay_letters if settling is Settling.REPLAY else outbox.discard_letters
        with _ctrl_c() as stopping:
            report = settle(*letter_ids, **said, stopping=stopping)
        if not report.ended:
            say(f"stopped after {report.seen} letters; the same command goes on with the rest")
        return report, None
    whole = [outbox.dead_letter(letter_id) for letter_id in dict.fromkeys(letter_ids)]
    # One whose replay is asked for can still be discarded.
    open_too = {LetterState.REPLAYING.value} if settling is Settling.DISCARD else set()
    letters = [one.letter for one in whole if one.dead or one.state in open_too]
    groups = Counter((one.tenant_id, one.kind, one.bot_id or one.consumer_id, one.error_class) for one in letters)
    found = [_group(*group, letters=count) for group, count in groups.items()]
    return SettleReport(settled=len(letters), taken=len(whole) - len(letters)), found


def _filtered(
    outbox: Outbox,
    settling: Settling,
    asked: LetterTerms,
    said: Mapping[str, Any],
    *,
    dry_run: bool,
    hidden: bool,
) -> tuple[SettleReport, _Found | None]:
    # Fixed before anything is done: whoever goes on with the rest must mean the same letters.
    fixed = asked.fixed(outbox)
    letters = fixed.letters(outbox)
    if dry_run:
        found = [
            _group(tenant, group.kind, group.name, group.error_class, letters=count)
            for tenant, groups in letters.count().items()
            for group, count in groups.items()
        ]
        return SettleReport(settled=sum(one["letters"] for one in found), until=letters.until), found
    settle = letters.replay if settling is Settling.REPLAY else letters.discard
    again = fixed.command(settling.value, **said)
    reports = [SettleReport(until=letters.until)]
    with _bar(letters, settling, hidden=hidden) as progress, _ctrl_c() as stopping:

        def tell(report: SettleReport) -> None:
            reports.append(report)
            progress(report)

        try:
            report = settle(**said, progress=tell, stopping=stopping)
        except (TransientError, KeyboardInterrupt):
            say(f"ended after {reports[-1].seen} letters at least; to go on with the rest: {again}")
            raise
    if not report.ended:
        say(f"stopped after {report.seen} letters; to go on with the rest: {again}")
    return report, None


@contextlib.contextmanager
def _ctrl_c() -> Iterator[Callable[[], bool]]:
    """Yield what says whether somebody has asked this to end; a second Ctrl-C ends it at once."""
    asked: list[int] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        del frame
        if asked:
            raise KeyboardInterrupt
        asked.append(number)

    former = {number: signal.signal(number, on_signal) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield lambda: bool(asked)
    finally:
        for number, theirs in former.items():
            signal.signal(number, theirs)


def _print(settling: Settling, report: SettleReport, found: _Found | None, *, as_json: bool) -> None:
    if as_json:
        told = ("settled", "taken", "failed", "rows", "failures", "until", "ended")
        document = {"settling": settling.value, "dry_run": found is not None}
        print_json({**document, **{name: getattr(report, name) for name in told}, "found": found})
        return
    if found is not None:
        print_table(("tenant", "kind", "bot or consumer", "failed with", "letters"), (tuple(o.values()) for o in found))
        echo(f"{report.settled} dead letters would be {_DONE[settling]}")
        return
    parts = [f"{report.settled} dead letters {_DONE[settling]}"]
    parts += [f"{report.rows} rows made for events that were matched again"] * bool(report.rows)
    parts += [f"{report.taken} were settled already, or by somebody else meanwhile"] * bool(report.taken)
    parts += [f"{report.failed} failed"] * bool(report.failed)
    echo("; ".join(parts))
    for letter_id, why in report.failures.items():
        say(f"{letter_id}: {' '.join(why.split())}")


def _group(tenant: str, kind: str, name: str, error_class: str, *, letters: int) -> dict[str, Any]:
    return {"tenant_id": tenant, "kind": str(kind), "name": name, "error_class": error_class, "letters": letters}


def _rate(text: str) -> int:
    read = _RATE.fullmatch(text.strip())
    if read is None or not 1 <= int(read[1]) <= MAX_RATE:
        raise InvalidInputError(f"--rate: {text[:40]!r} must be letters a second from 1 to {MAX_RATE}, as 50 or 50/s")
    return int(read[1])


@contextlib.contextmanager
def _bar(letters: DeadLetters, settling: Settling, *, hidden: bool) -> Iterator[Callable[[SettleReport], None]]:
    """Show how far it is, on a terminal alone."""
    if hidden or not sys.stderr.isatty():
        yield lambda _report: None
        return
    from rich.console import Console  # noqa: PLC0415 - celery's processes import this package and need no bars
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn  # noqa: PLC0415

    total = sum(sum(groups.values()) for groups in letters.count().values())
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task(settling.value, total=total)
        yield lambda report: progress.update(task, completed=report.seen)
