"""`outbox cards`: create, inspect and change cards."""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING, Any, TypeVar

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.output import echo, instant_text, json_option, print_json, print_table, tenant_option
from outbox_core.common.terminal import say
from outbox_core.errors import BoardNotFoundError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.boards.changes import CardChanged
    from outbox_core.boards.model import Card
    from outbox_core.outbox import Outbox

_Command = TypeVar("_Command", bound="Callable[..., Any]")

_FIELDS = (
    "card_id",
    "board",
    "state",
    "title",
    "body",
    "labels",
    "assignee",
    "author",
    "link",
    "repo",
    "bot",
    "bot_args",
    "archived_at",
    "deleted_at",
    "version",
)

_card_id = click.argument("card_id", metavar="CARD")


def _change_options(command: _Command) -> _Command:
    """Add the options shared by all commands that change a card."""
    for option in (
        click.option("--event-id", default="", metavar="ID", help="Event id. Reusing it makes a retry idempotent."),
        click.option(
            "--run-id", default="", metavar="ID", help="Bot run making the change. If set, no bots are triggered."
        ),
        click.option("--reason", default="", metavar="TEXT", help="Reason to record in the event."),
        click.option("--author", default="", metavar="WHO", help="Author to record in the event."),
    ):
        command = option(command)
    return command


@click.group(short_help="Manage the cards on a board.")
def cards() -> None:
    """Manage cards, the work items on a board. Each change and its event are written in one transaction."""


@cards.command("add")
@tenant_option
@click.argument("card_id", metavar="[CARD]", required=False, default="")
@click.option("--board", "board_id", required=True, metavar="BOARD", help="Board id.")
@click.option("--title", required=True, metavar="TEXT", help="Card title.")
@click.option("--column", default="", metavar="COLUMN", help="Initial column.  [default: the first]")
@click.option("--body", default="", metavar="TEXT", help="Card description.")
@click.option("--label", "labels", multiple=True, metavar="LABEL", help="Label to add. Repeatable.")
@click.option("--assignee", default="", metavar="WHO", help="Person assigned to the card.")
@click.option("--link", default="", metavar="URL", help="URL of the item in an external system.")
@_change_options
@json_option
def add(*, tenant: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Create a card. If CARD is omitted, an id is generated.

    \b
    JSON: {"card": {"card_id", "board", "state", "title", "body", "labels",
      "assignee", "author", "link", "repo", "bot", "bot_args",
      "archived_at", "deleted_at", "version"}, "seqs": [NUMBER, ...]}
    "state" is the column; "seqs" are the new events' sequence numbers.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).create_card(**given)
    _print_changed(changed, f"is in column {changed.card.state}", as_json=as_json)


@cards.command("list")
@tenant_option
@click.option("--board", "board_id", required=True, metavar="BOARD", help="Board id.")
@click.option("--after", default="", metavar="CARD", help="Pagination cursor: next_after from the previous page.")
@click.option("--limit", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Maximum results.")
@json_option
def list_cards(*, tenant: str, board_id: str, after: str, limit: int, as_json: bool) -> None:
    """List a board's cards by id. Archived and deleted cards are omitted.

    \b
    JSON: {"cards": [same as `add`, ...], "next_after": CARD or null}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        found = outbox.boards(tenant).cards(board_id, after=after, limit=limit)
        if not found and not after:
            _warn_if_no_board(outbox, tenant, board_id)
    next_after = found[-1].card_id if len(found) == limit else None
    if as_json:
        print_json({"cards": [card_document(card) for card in found], "next_after": next_after})
        return
    print_table(
        ("card", "column", "title", "labels", "assignee"),
        ((card.card_id, card.state, card.title, ", ".join(card.labels), card.assignee) for card in found),
        folds=("title", "labels"),
    )
    if next_after is not None:
        same = f"--tenant {shlex.quote(tenant)} --board {shlex.quote(board_id)} --limit {limit}"
        say(f"there may be more: outbox cards list {same} --after {shlex.quote(next_after)}")


@cards.command("show")
@tenant_option
@_card_id
@json_option
def show(*, tenant: str, card_id: str, as_json: bool) -> None:
    """Show a card, even if it is deleted.

    \b
    JSON: {"card": same as `add`}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        document = card_document(outbox.boards(tenant).card(card_id))
    if as_json:
        print_json({"card": document})
        return
    fields = ((name, value) for name, value in document.items() if value not in (None, "", [], {}))
    print_table(("field", "value"), ((name, _format_value(value)) for name, value in fields), folds=("value",))


@cards.command("move")
@tenant_option
@_card_id
@click.argument("column")
@click.option("--watchdog", is_flag=True, help="Mark the move as automated, so it triggers no bots.")
@_change_options
@json_option
def move(*, tenant: str, card_id: str, column: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Move a card to another column of its board.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).move_card(card_id, column, **given)
    _print_changed(changed, f"is in column {changed.card.state}", as_json=as_json)


@cards.command("label")
@tenant_option
@_card_id
@click.option("--add", "add_labels", multiple=True, metavar="LABEL", help="Label to add. Repeatable.")
@click.option("--remove", "remove_labels", multiple=True, metavar="LABEL", help="Label to remove. Repeatable.")
@_change_options
@json_option
def label(
    *,
    tenant: str,
    card_id: str,
    add_labels: tuple[str, ...],
    remove_labels: tuple[str, ...],
    as_json: bool,
    **given: Any,  # noqa: ANN401 - click's options
) -> None:
    """Add or remove labels on a card. Other labels are kept.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).label_card(card_id, add=add_labels, remove=remove_labels, **given)
    _print_changed(changed, f"has labels: {', '.join(changed.card.labels) or 'none'}", as_json=as_json)


@cards.command("archive")
@tenant_option
@_card_id
@_change_options
@json_option
def archive(*, tenant: str, card_id: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Archive a card, hiding it from the board.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).archive_card(card_id, **given)
    _print_changed(changed, "is archived", as_json=as_json)


@cards.command("restore")
@tenant_option
@_card_id
@_change_options
@json_option
def restore(*, tenant: str, card_id: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Restore a deleted or archived card.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).restore_card(card_id, **given)
    _print_changed(changed, f"is in column {changed.card.state}", as_json=as_json)


@cards.command("delete")
@tenant_option
@_card_id
@_change_options
@json_option
def delete(*, tenant: str, card_id: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Mark a card as deleted. Deleting it again keeps the original deletion time.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).delete_card(card_id, **given)
    _print_changed(changed, f"was deleted at {instant_text(changed.card.deleted_at)}", as_json=as_json)


def card_document(card: Card) -> Mapping[str, Any]:
    """Return a card as `--json` prints it."""
    return {
        **{name: getattr(card, name) for name in _FIELDS},
        "labels": list(card.labels),
        "bot_args": dict(card.bot_args),
    }


def _warn_if_no_board(outbox: Outbox, tenant: str, board_id: str) -> None:
    """Warn about a possible typo. Only for empty listings: GitHub cards can exist without a board document."""
    try:
        outbox.boards(tenant).board(board_id)
    except BoardNotFoundError as error:
        say(f"{error}, and no card refers to it")


def _print_changed(changed: CardChanged, text: str, *, as_json: bool) -> None:
    if as_json:
        print_json({"card": card_document(changed.card), "seqs": list(changed.seqs)})
        return
    events = ", ".join(f"event {seq}" for seq in changed.seqs) or "nothing changed"
    echo(f"card {changed.card.card_id} {text} ({events})")


def _format_value(value: object) -> str:
    if isinstance(value, dict):
        return json.dumps(value, ensure_ascii=False)
    return ", ".join(map(str, value)) if isinstance(value, list) else instant_text(value)
