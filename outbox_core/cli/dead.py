"""`outbox dead`: inspect, replay and discard dead letters."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.dead_filter import FilterOptions, filter_options
from outbox_core.cli.dead_settling import settling_command
from outbox_core.cli.opening import opened
from outbox_core.cli.output import json_option, print_json, print_table, print_traceback
from outbox_core.common.terminal import say
from outbox_core.effects.dead_letters import Settling

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from outbox_core.effects.dead_letters import DeadLetter
    from outbox_core.operations.dead_letters import WholeLetter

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
"""Omitted from all output, because a subscription's fixed arguments may contain secrets."""


@click.group(short_help="Inspect, replay and discard failed work (dead letters).")
def dead() -> None:
    """Inspect, replay and discard dead letters: failed work that is no longer retried.

    There are three kinds: an "effect" whose attempts failed, an "event" that could not be read or matched, and a
    "delivery" of an event that a consumer failed to handle ten times.
    """


@dead.command("list")
@filter_options
@click.option("--after", default="", metavar="CURSOR", help="Pagination cursor: next_after from the previous page.")
@click.option("--limit", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Maximum results.")
@json_option
def list_letters(*, after: str, limit: int, as_json: bool, **terms: Any) -> None:  # noqa: ANN401 - filter options
    """List dead letters by tenant, oldest first.

    \b
    JSON: {"letters": [{"letter_id", "kind": "effect", "event" or
      "delivery", "tenant_id", "event_id", "seq", "parked_at", "attempts",
      "error_class", "error", "bot_id", "sub_id", "consumer_id",
      "replays"}, ...], "next_after": CURSOR or null}
    Fields that do not apply are "" or 0. "seq" is the event's sequence
    number. "parked_at" is when the work became a dead letter.
    """  # noqa: D301 - click's no-wrap marker
    filters = FilterOptions(**terms)
    with opened() as outbox:
        page = filters.letters(outbox).page(after=after, limit=limit)
    if as_json:
        print_json({"letters": [_listed(item) for item in page.letters], "next_after": page.next_after or None})
        return
    if not page.letters:
        say("no dead letters found")
    print_table(
        ("tenant", "kind", "bot or consumer", "attempts", "failed at", "error class", "error", "id"),
        (
            (
                item.tenant_id,
                item.kind.value,
                item.bot_id or item.consumer_id,
                item.attempts,
                item.parked_at,
                item.error_class,
                item.error,
                item.letter_id,
            )
            for item in page.letters
        ),
        folds=("bot or consumer", "error class", "error", "id"),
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
    row, delivery = _row(found), _delivery(found)
    if as_json:
        document = {"letter": _listed(found.letter), "dead": found.dead, "state": found.state}
        print_json({**document, "row": row, "delivery": delivery})
        return
    fields = {**_listed(found.letter), "state": found.state, **(row or {}), **(delivery or {})}
    traceback = fields.pop("traceback", None)
    print_table(("field", "value"), ((n, v) for n, v in _flat(fields) if v not in (None, "")), folds=("value",))
    print_traceback(traceback)


dead.add_command(settling_command(Settling.REPLAY))
dead.add_command(settling_command(Settling.DISCARD))


def _listed(item: DeadLetter) -> dict[str, Any]:
    return {name: getattr(item, name) for name in _FIELDS}


def _row(found: WholeLetter) -> dict[str, Any] | None:
    if found.row is None:
        return None
    run = found.row.get("run")
    fields = None if run is None else {name: value for name, value in run.items() if name != _ARGUMENTS}
    return {**found.row, "run": fields}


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
    """Yield the fields of a nested document as (dotted path, value)."""
    for name, value in document.items():
        path = f"{prefix}{name}"
        if isinstance(value, dict):
            yield from _flat(value, f"{path}.")
        elif isinstance(value, list) and any(isinstance(item, dict) for item in value):
            yield from _flat({str(index): item for index, item in enumerate(value, 1)}, f"{path}.")
        else:
            yield path, value
