"""`outbox dead`: what was given up and waits for an operator, of every kind."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.dead_filter import LetterTerms, filter_options
from outbox_core.cli.dead_settling import settling_command
from outbox_core.cli.opening import opened
from outbox_core.cli.output import json_option, print_json, print_table, print_traceback, say
from outbox_core.domain.settling import Settling

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from outbox_core.dead_letters.queries import WholeLetter
    from outbox_core.domain.dead_letter import DeadLetter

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
_ARGUMENTS = "args"
"""A rule's fixed arguments may be secrets; they are left out wherever a letter is printed."""


@click.group(short_help="List, show, replay and discard dead letters.")
def dead() -> None:
    """List, show, replay and discard dead letters: what was given up, and waits for an operator.

    An effect's tries failed, an event could not be read or matched, or a consumer's observer failed an event ten times.
    """


@dead.command("list")
@filter_options
@click.option("--after", default="", metavar="PLACE", help="Only those that come after this place; see next_after.")
@click.option("--limit", type=click.IntRange(1, 10_000), default=100, show_default=True, help="How many at most.")
@json_option
def list_letters(*, after: str, limit: int, as_json: bool, **terms: Any) -> None:  # noqa: ANN401 - the filter's
    """List dead letters, tenant by tenant, the longest dead first.

    \b
    JSON: {"letters": [{"letter_id", "kind": "effect", "event" or
      "delivery", "tenant_id", "event_id", "seq", "parked_at", "attempts",
      "error_class", "error", "bot_id", "sub_id", "consumer_id",
      "replays"}, ...], "next_after": PLACE or null}
    What a letter does not have is "", or 0. "seq" is the event's number in
    its log, or in the lifecycle stream.
    """  # noqa: D301 - click's mark for text that it must not wrap
    asked = LetterTerms(**terms)
    with opened() as outbox:
        page = asked.letters(outbox).page(after=after, limit=limit)
    if as_json:
        print_json({"letters": [_listed(one) for one in page.letters], "next_after": page.next_after or None})
        return
    if not page.letters:
        say("there are no such dead letters")
    print_table(
        ("tenant", "kind", "bot or consumer", "tries", "parked", "failed with", "error", "letter"),
        (
            (
                one.tenant_id,
                one.kind.value,
                one.bot_id or one.consumer_id,
                one.attempts,
                one.parked_at,
                one.error_class,
                one.error,
                one.letter_id,
            )
            for one in page.letters
        ),
        folds=("bot or consumer", "failed with", "error", "letter"),
    )
    if page.next_after:
        say(f"there may be more: {asked.command('list', after=page.next_after, limit=limit)}")


@dead.command("show")
@click.argument("letter_id", metavar="LETTER")
@json_option
def show(*, letter_id: str, as_json: bool) -> None:
    """Show one letter whole: its row with each try and its run, or its delivery with its own copy of the event.

    Quote the id for the shell: it holds bars. The arguments of a run are left out.

    \b
    JSON: {"letter": as `list` prints it, "dead": BOOL, "state",
      "row": the stored row with its "history" and "run", or null,
      "delivery": {"consumer_id", "event_id", "state", "settled_at",
      "settled_by", "settled_why", "traceback",
      "event": {...} or null}, or null}
    One that was settled is shown as long as it is there; "dead" is false.
    """  # noqa: D301 - click's mark for text that it must not wrap
    with opened() as outbox:
        found = outbox.dead_letter(letter_id)
    row, delivery = _row(found), _delivery(found)
    if as_json:
        document = {"letter": _listed(found.letter), "dead": found.dead, "state": found.state}
        print_json({**document, "row": row, "delivery": delivery})
        return
    told = {**_listed(found.letter), "state": found.state, **(row or {}), **(delivery or {})}
    traceback = told.pop("traceback", None)
    print_table(("field", "value"), ((n, v) for n, v in _flat(told) if v not in (None, "")), folds=("value",))
    print_traceback(traceback)


dead.add_command(settling_command(Settling.REPLAY))
dead.add_command(settling_command(Settling.DISCARD))


def _listed(one: DeadLetter) -> dict[str, Any]:
    return {name: getattr(one, name) for name in _FIELDS}


def _row(found: WholeLetter) -> dict[str, Any] | None:
    if found.row is None:
        return None
    run = found.row.get("run")
    told = None if run is None else {name: value for name, value in run.items() if name != _ARGUMENTS}
    return {**found.row, "run": told}


def _delivery(found: WholeLetter) -> dict[str, Any] | None:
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


def _flat(document: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the fields of a document, those of nested ones and of lists by their path."""
    for name, value in document.items():
        path = f"{prefix}{name}"
        if isinstance(value, dict):
            yield from _flat(value, f"{path}.")
        elif isinstance(value, list) and any(isinstance(one, dict) for one in value):
            yield from _flat({str(place): one for place, one in enumerate(value, 1)}, f"{path}.")
        else:
            yield path, value
