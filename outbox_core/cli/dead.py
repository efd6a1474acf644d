"""`outbox dead`: inspect, replay and discard dead letters."""

from __future__ import annotations

import dataclasses
from collections import Counter
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.bulk import ctrl_c, parse_rate, progress_bar
from outbox_core.cli.changing import despite_option, say_undos, say_warnings
from outbox_core.cli.opening import opened
from outbox_core.cli.options import (
    by_or_login_option,
    json_option,
    options_text,
    page_options,
    parse_time,
    require_why,
    stacked,
    without_undo_option,
)
from outbox_core.cli.output import counted, echo, fields_of, format_time, print_effect, print_json, print_table
from outbox_core.common.ids import TASKS
from outbox_core.common.limits import DEFAULT_RATE
from outbox_core.common.terminal import Exit, say
from outbox_core.engine.model.dead_letters import LetterKind, SettleReport, Settling
from outbox_core.errors import InvalidInputError, TransientError
from outbox_core.observers.consumers import LetterState
from outbox_core.operations.dead_letters import dead_filter

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.cli.options import Decorator
    from outbox_core.operations.dead_letters import DeadLetters, WholeLetter
    from outbox_core.outbox import Outbox


_DONE = {Settling.REPLAY: "replayed", Settling.DISCARD: "discarded"}

_HELP = {
    Settling.REPLAY: """Retry dead letters, selected by id or by filter.

    An effect is queued again with its attempts reset. A delivery is retried on its own at the consumer's next poll.
    History is kept, and so are a task's finished steps.

    An event is matched against the current subscriptions. Subscriptions that were created after the event was published
    do not receive it, with two exceptions for tasks that subscribe with `on=`: no older subscription matches the event,
    or the task has taken over the event's type from another task.""",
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

_Found = list[dict[str, Any]]

_FIELDS = (
    "letter_id",
    "kind",
    "tenant_id",
    "event_id",
    "seq",
    "parked_at",
    "attempts",
    "error_class",
    "error",
    "bot_id",
    "sub_id",
    "consumer_id",
    "replays",
)
_TERMS = ("kind", "bot", "subscription", "consumer", "error_class")

_filter_options = stacked(
    click.option("--tenant", metavar="TENANT", help="Filter by tenant."),
    click.option(
        "--kind",
        type=click.Choice([kind.value for kind in LetterKind]),
        multiple=True,
        help="Filter by kind. Repeatable.",
    ),
    click.option("--bot", metavar="BOT", help="Filter by the name of the task or subscriber."),
    click.option("--subscription", metavar="ID", help="Filter by subscription."),
    click.option("--consumer", metavar="CONSUMER", help="Filter by consumer."),
    click.option("--error-class", metavar="NAME", help="Filter by exception class name."),
    click.option("--since", metavar="TIME", help="Failed at or after TIME: ISO 8601, or an age such as 2h."),
    click.option("--until", metavar="TIME", help="Failed before TIME: ISO 8601, or an age such as 2h."),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Filter:
    """A dead letter filter as given on the command line."""

    tenant: str | None = None
    kind: tuple[str, ...] = ()
    bot: str | None = None
    subscription: str | None = None
    consumer: str | None = None
    error_class: str | None = None
    since: str | None = None
    until: str | None = None

    def __post_init__(self) -> None:
        """Validate before connecting: an empty value would otherwise match every dead letter."""
        dead_filter(**fields_of(self, _TERMS))

    @property
    def given(self) -> bool:
        """Whether any filter option was given."""
        return any(value not in (None, ()) for value in fields_of(self).values())

    def fixed(self, outbox: Outbox) -> _Filter:
        """Return a copy with absolute times and `until` capped at the current time."""
        now = _now(outbox)
        since = parse_time("--since", self.since, now)
        until = parse_time("--until", self.until, now)
        # `until` is exclusive; include the current millisecond.
        latest = now + timedelta(milliseconds=1)
        until = min(until or latest, latest)
        return replace(self, since=None if since is None else format_time(since), until=format_time(until))

    def letters(self, outbox: Outbox) -> DeadLetters:
        """Return the matching dead letters. Raises InvalidInputError for an invalid value."""
        now = _now(outbox)
        since = parse_time("--since", self.since, now)
        until = parse_time("--until", self.until, now)
        return outbox.dead_letters(self.tenant, since=since, until=until, **fields_of(self, _TERMS))

    def command(self, name: str, **more: object) -> str:
        """Return a command line with this filter and further options."""
        return f"outbox dead {name} {options_text(**fields_of(self), **more)}"


def _now(outbox: Outbox) -> datetime:
    return max(database.maintenance.now() for database in outbox.databases).astimezone(UTC)


@click.group(short_help="Inspect, replay and discard failed work (dead letters).")
def dead() -> None:
    """Inspect, replay and discard dead letters: failed work that is no longer retried.

    There are three kinds: an "effect" whose attempts failed, an "event" that could not be read or matched, and a
    "delivery" of an event that a consumer failed to handle ten times.
    """


@dead.command("list")
@_filter_options
@page_options()
@json_option
def list_letters(*, after: str, limit: int, as_json: bool, **terms: Any) -> None:  # noqa: ANN401 - filter options
    """List dead letters by tenant, oldest first.

    The column "runs" counts the failed attempts and the retries that a task asked for.

    \b
    JSON: {"letters": [{"letter_id", "kind": "effect", "event" or
      "delivery", "tenant_id", "event_id", "seq", "parked_at", "attempts",
      "error_class", "error", "bot_id", "sub_id", "consumer_id",
      "replays"}, ...], "next_after": CURSOR or null}
    Fields that do not apply are "" or 0. "seq" is the event's sequence
    number. "parked_at" is when the work became a dead letter.
    """  # noqa: D301 - click's no-wrap marker
    filters = _Filter(**terms)
    with opened() as outbox:
        page = filters.letters(outbox).page(after=after, limit=limit)
    if as_json:
        print_json(
            {"letters": [fields_of(letter, _FIELDS) for letter in page.letters], "next_after": page.next_after or None}
        )
        return
    if not page.letters:
        say("no dead letters found")
    print_table(
        ("tenant", "kind", "name", "runs", "failed at", "error class", "error", "id"),
        (
            (
                letter.tenant_id,
                letter.kind.value,
                letter.bot_id or letter.consumer_id,
                letter.attempts + letter.retries,
                letter.parked_at,
                letter.error_class,
                letter.error,
                letter.letter_id,
            )
            for letter in page.letters
        ),
        folds=("name", "error class", "error", "id"),
    )
    if page.next_after:
        say(f"there may be more: {filters.command('list', after=page.next_after, limit=limit)}")


@dead.command("show")
@click.argument("letter_id", metavar="LETTER")
@json_option
def show(*, letter_id: str, as_json: bool) -> None:
    """Show a dead letter in full.

    Includes an effect's attempts and bot run (without arguments), or a delivery's copy of the event. LETTER is an id
    from `outbox dead list`. Quote it in the shell, because it contains "|".

    \b
    JSON: {"letter": same as `list`, "dead": BOOL, "state",
      "row": the stored effect with its "history" and "run", or null,
      "delivery": {"consumer_id", "event_id", "state", "settled_at",
      "settled_by", "settled_why", "traceback",
      "event": {...} or null}, or null}
    After a replay or discard, "dead" is false until the record is removed.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        found = outbox.dead_letter(letter_id)
    effect = _effect_document(found)
    delivery = _delivery_document(found)
    if as_json:
        document = {"letter": fields_of(found.letter, _FIELDS), "dead": found.dead, "state": found.state}
        print_json({**document, "row": effect, "delivery": delivery})
        return
    print_effect({**fields_of(found.letter, _FIELDS), "state": found.state, **(effect or {}), **(delivery or {})})


def _effect_document(found: WholeLetter) -> dict[str, Any] | None:
    if found.row is None:
        return None
    run = found.row.get("run")
    # A subscription's fixed arguments may contain secrets.
    fields = None if run is None else {name: value for name, value in run.items() if name != "args"}
    return {**found.row, "run": fields}


def _delivery_document(found: WholeLetter) -> dict[str, Any] | None:
    letter = found.delivery
    if letter is None:
        return None
    event = {**dataclasses.asdict(letter.event), "event_id": letter.event.event_id} if letter.event else None
    return {
        "consumer_id": letter.consumer_id,
        "event_id": letter.event_id,
        "state": letter.state.value,
        "settled_at": letter.settled_at,
        "settled_by": letter.settled_by or None,
        "settled_why": letter.settled_why or None,
        "traceback": letter.traceback or None,
        "event": event,
    }


def _add_settling_command(settling: Settling, *own_options: Decorator) -> None:
    @dead.command(
        settling.value, help=_HELP[settling] + "\n" + _SHARED_HELP.format(name=settling.value, done=_DONE[settling])
    )
    @click.argument("letter_ids", metavar="[LETTER]...", nargs=-1)
    @_filter_options
    @click.option("--all", "every", is_flag=True, help="Select every dead letter of every tenant.")
    @click.option("--why", default="", metavar="TEXT", help="Reason for the audit log. Required unless --dry-run.")
    @by_or_login_option
    @click.option(
        "--rate", default=f"{DEFAULT_RATE}/s", metavar="N/s", show_default=True, help="Maximum dead letters per second."
    )
    @stacked(*own_options)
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
        from_start: bool = False,
        despite: tuple[str, ...] = (),
        without_undo: bool = False,
        **terms: Any,  # noqa: ANN401 - filter options
    ) -> None:
        filters = _Filter(**terms)
        per_second = parse_rate(rate)
        _require_selection(settling, letter_ids, filters, every=every)
        if not dry_run:
            require_why(why)
        options = {"by": by, "why": why or "count", "rate": per_second}
        if from_start:
            options["from_start"] = True
        if despite:
            options["despite"] = despite
        if without_undo:
            options["without_undo"] = True
        with opened() as outbox:
            if letter_ids:
                report, found = _settle_by_id(outbox, settling, letter_ids, options, dry_run=dry_run)
            else:
                report, found = _settle_by_filter(outbox, settling, filters, options, dry_run=dry_run, hidden=as_json)
        _print_report(settling, report, found, as_json=as_json)
        ctx.exit(Exit.REFUSED if report.failed or not report.ended else Exit.OK)


_add_settling_command(
    Settling.REPLAY,
    click.option("--from-start", is_flag=True, help="Run a task's finished steps again. Its signals are kept."),
    despite_option,
)
_add_settling_command(Settling.DISCARD, without_undo_option)


def _require_selection(settling: Settling, letter_ids: tuple[str, ...], filters: _Filter, *, every: bool) -> None:
    if letter_ids and (filters.given or every):
        raise InvalidInputError("give either dead letter ids or options that select them, not both")
    if every and filters.given:
        raise InvalidInputError("--all cannot be combined with a filter")
    if not (letter_ids or filters.given or every):
        raise InvalidInputError(
            f"no dead letters selected: give ids or a filter such as --tenant or --bot; "
            f"`outbox dead {settling.value} --all` selects all of them in every tenant"
        )


def _settle_by_id(
    outbox: Outbox, settling: Settling, letter_ids: tuple[str, ...], options: Mapping[str, Any], *, dry_run: bool
) -> tuple[SettleReport, _Found | None]:
    if not dry_run:
        settle = outbox.replay_letters if settling is Settling.REPLAY else outbox.discard_letters
        with ctrl_c() as stopping:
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
    if settling is Settling.REPLAY:
        return outbox.replay_letters(*letter_ids, **options, dry_run=True), found
    task_ids = [] if options.get("without_undo") else [item.letter_id for item in letters if item.sub_id == TASKS]
    undos = outbox.find_tasks(*task_ids).change("cancel", by="-", why="-", dry_run=True).undos if task_ids else ()
    return SettleReport(settled=len(letters), taken=len(details) - len(letters), undos=undos), found


def _settle_by_filter(
    outbox: Outbox,
    settling: Settling,
    filters: _Filter,
    options: Mapping[str, Any],
    *,
    dry_run: bool,
    hidden: bool,
) -> tuple[SettleReport, _Found | None]:
    # Fix the time range first, so that the resume command selects the same dead letters.
    fixed = filters.fixed(outbox)
    letters = fixed.letters(outbox)
    settle = letters.replay if settling is Settling.REPLAY else letters.discard
    if dry_run:
        found = [
            _group(tenant, group.kind, group.name, group.error_class, letters=count)
            for tenant, groups in letters.count().items()
            for group, count in groups.items()
        ]
        return settle(**options, dry_run=True), found
    resume_command = fixed.command(settling.value, **options)
    reports = [SettleReport(until=letters.until)]

    def total() -> int:
        return sum(sum(groups.values()) for groups in letters.count().values())

    with progress_bar(settling.value, total, hidden=hidden) as progress, ctrl_c() as stopping:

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


def _print_report(settling: Settling, report: SettleReport, found: _Found | None, *, as_json: bool) -> None:
    say_warnings(report)
    say_undos(report)
    if as_json:
        fields = ("settled", "taken", "failed", "rows", "failures", "until", "ended")
        document = {"settling": settling.value, "dry_run": found is not None}
        print_json({**document, **fields_of(report, fields), "found": found})
        return
    if found is not None:
        print_table(("tenant", "kind", "name", "error class", "count"), (tuple(group.values()) for group in found))
        echo(f"{counted(report.settled, 'dead letter')} would be {_DONE[settling]}")
    else:
        echo(_summary(settling, report))
    for letter_id, why in report.failures.items():
        say(f"{letter_id}: {' '.join(why.splitlines())}")


def _summary(settling: Settling, report: SettleReport) -> str:
    parts = [f"{counted(report.settled, 'dead letter')} {_DONE[settling]}"]
    if report.rows:
        parts.append(f"{counted(report.rows, 'effect')} created for replayed events")
    if report.taken:
        parts.append(f"{report.taken} were already replayed or discarded")
    if report.failed:
        parts.append(f"{report.failed} failed")
    return "; ".join(parts)


def _group(tenant: str, kind: str, name: str, error_class: str, *, letters: int) -> dict[str, Any]:
    return {"tenant_id": tenant, "kind": str(kind), "name": name, "error_class": error_class, "letters": letters}
