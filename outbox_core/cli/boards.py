"""`outbox boards` and `outbox cards`: manage boards, their columns and bindings, and their cards."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from outbox_core.boards.projectors import projectors
from outbox_core.boards.store.boards import MongoBoards
from outbox_core.cli.opening import opened
from outbox_core.cli.options import options_text, page_options, stacked, tenant_command
from outbox_core.cli.output import (
    counted,
    fields_of,
    instant_text,
    print_fields,
    print_json,
    print_result,
    print_table,
    value_text,
)
from outbox_core.common.handlers import load_bots
from outbox_core.common.terminal import say
from outbox_core.errors import BoardNotFoundError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.boards.changes import CardChanged, ColumnChanged
    from outbox_core.boards.model import Board
    from outbox_core.observers.cards import Card
    from outbox_core.outbox import Outbox


_board_id = click.argument("board_id", metavar="BOARD")
_author = click.option("--author", default="", metavar="WHO", help="Author to record in the cards' events.")


@click.group(short_help="Manage boards and their columns.")
def boards() -> None:
    """Manage boards and their columns.

    A board holds cards in ordered columns. Bind it to a projector, a function of yours, to mirror card moves to another
    system.
    """


@tenant_command(boards, "add")
@_board_id
@click.option("--column", "columns", multiple=True, required=True, metavar="NAME", help="Column name. Repeat in order.")
def add_board(*, tenant: str, board_id: str, columns: tuple[str, ...], as_json: bool) -> None:
    """Create a board. Does nothing if an identical board exists.

    \b
    JSON: {"board": {"id", "columns", "binding": {"kind", "target"} or null}}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        board = outbox.boards(tenant).create_board(board_id, columns)
    print_result(
        {"board": _board_document(board)},
        f"board {board.board_id} has the columns {', '.join(board.columns)}",
        as_json=as_json,
    )


boards.add_command(boards.commands["add"], "create")


@tenant_command(boards, "list")
def list_boards(*, tenant: str, as_json: bool) -> None:
    """List a tenant's boards, ordered by id.

    \b
    JSON: {"boards": [same as `add`, ...]}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        found = outbox.tenant(tenant).part(MongoBoards).all()
        if not found:
            say(f"tenant {tenant} has no boards yet")
    if as_json:
        print_json({"boards": [_board_document(board) for board in found]})
        return
    print_table(
        ("board", "columns", "bound to"),
        ((board.board_id, ", ".join(board.columns), _bound_to(board)) for board in found),
        folds=("columns", "bound to"),
    )


@tenant_command(boards, "show")
@_board_id
def show_board(*, tenant: str, board_id: str, as_json: bool) -> None:
    """Show a board.

    \b
    JSON: {"board": same as `add`}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        board = outbox.boards(tenant).board(board_id)
    if as_json:
        print_json({"board": _board_document(board)})
        return
    print_fields((("board", board.board_id), ("columns", ", ".join(board.columns)), ("bound to", _bound_to(board))))


@tenant_command(boards, "bind")
@_board_id
@click.option("--kind", required=True, metavar="KIND", help="Name under which the projector is registered.")
@click.option("--target", required=True, metavar="TARGET", help="External destination, passed to the projector.")
def bind(*, tenant: str, board_id: str, kind: str, target: str, as_json: bool) -> None:
    """Send future card moves to a projector.

    A projector is a function of yours that mirrors card moves to another system.

    \b
    JSON: {"board": same as `add`}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        load_bots(outbox.settings.bots)
        board = outbox.boards(tenant).bind(board_id, kind, target)
    if projectors.get(kind) is None:
        available = ", ".join(sorted(projector.kind for projector in projectors)) or "none"
        say(
            f"no projector of kind {kind!r} in OUTBOX_BOTS (available: {available}); moves wait until one is registered"
        )
    print_result(
        {"board": _board_document(board)}, f"board {board.board_id} is bound to {_bound_to(board)}", as_json=as_json
    )


@tenant_command(boards, "unbind")
@_board_id
def unbind(*, tenant: str, board_id: str, as_json: bool) -> None:
    """Stop sending card moves to a projector. Queued projections will fail.

    \b
    JSON: {"board": same as `add`}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        board = outbox.boards(tenant).unbind(board_id)
    print_result({"board": _board_document(board)}, f"board {board.board_id} is unbound", as_json=as_json)


@tenant_command(boards, "rename-column")
@_board_id
@click.argument("column")
@click.argument("name")
@_author
def rename_column(*, tenant: str, board_id: str, column: str, name: str, author: str, as_json: bool) -> None:
    """Rename COLUMN to NAME. Its cards are updated in the same transaction and trigger no bots.

    \b
    JSON: {"board": same as `add`, "cards": number of cards moved}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).rename_column(board_id, column, name, author=author)
    _print_column_change(changed, as_json=as_json)


@tenant_command(boards, "remove-column")
@_board_id
@click.argument("column")
@click.option("--into", default="", metavar="COLUMN", help="Destination column; required if there are cards.")
@_author
def remove_column(*, tenant: str, board_id: str, column: str, into: str, author: str, as_json: bool) -> None:
    """Remove a column. Its cards move to --into in the same transaction and trigger no bots.

    \b
    JSON: {"board": same as `add`, "cards": number of cards moved}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).remove_column(board_id, column, into=into, author=author)
    _print_column_change(changed, as_json=as_json)


def _board_document(board: Board) -> Mapping[str, Any]:
    bound = board.binding
    return {
        "id": board.board_id,
        "columns": list(board.columns),
        "binding": None if bound is None else {"kind": bound.kind, "target": bound.target},
    }


def _bound_to(board: Board) -> str:
    return "" if board.binding is None else f"{board.binding.kind}: {board.binding.target}"


def _print_column_change(changed: ColumnChanged, *, as_json: bool) -> None:
    board = changed.board
    text = f"board {board.board_id} has the columns {', '.join(board.columns)}; {counted(changed.cards, 'card')} moved"
    print_result({"board": _board_document(board), "cards": changed.cards}, text, as_json=as_json)


_CARD_FIELDS = (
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
_board_option = click.option("--board", "board_id", required=True, metavar="BOARD", help="Board id.")
_change_options = stacked(
    click.option("--author", "--by", default="", metavar="WHO", help="Author to record in the event."),
    click.option("--reason", "--why", default="", metavar="TEXT", help="Reason to record in the event."),
    click.option(
        "--run-id", default="", metavar="ID", help="Bot run making the change. If set, no bots are triggered."
    ),
    click.option("--event-id", default="", metavar="ID", help="Event id. Reusing it makes a retry idempotent."),
)


@click.group(short_help="Manage the cards on a board.")
def cards() -> None:
    """Manage cards, the work items on a board. Each change and its event are written in one transaction."""


@tenant_command(cards, "add")
@click.argument("card_id", metavar="[CARD]", required=False, default="")
@_board_option
@click.option("--title", required=True, metavar="TEXT", help="Card title.")
@click.option("--column", default="", metavar="COLUMN", help="Initial column.  [default: the first]")
@click.option("--body", default="", metavar="TEXT", help="Card description.")
@click.option("--label", "labels", multiple=True, metavar="LABEL", help="Label to add. Repeatable.")
@click.option("--assignee", default="", metavar="WHO", help="Person assigned to the card.")
@click.option("--link", default="", metavar="URL", help="URL of the item in an external system.")
@_change_options
def add_card(*, tenant: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Create a card. If CARD is omitted, an id is generated.

    \b
    JSON: {"card": {"card_id", "board", "state", "title", "body", "labels",
      "assignee", "author", "link", "repo", "bot", "bot_args",
      "archived_at", "deleted_at", "version"}, "seqs": [NUMBER, ...]}
    "state" is the column; "seqs" are the new events' sequence numbers.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).create_card(**given)
    _print_card_change(changed, f"is in column {changed.card.state}", as_json=as_json)


@tenant_command(cards, "list")
@_board_option
@page_options("CARD")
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
        print_json({"cards": [_card_document(card) for card in found], "next_after": next_after})
        return
    print_table(
        ("card", "column", "title", "labels", "assignee"),
        ((card.card_id, card.state, card.title, ", ".join(card.labels), card.assignee) for card in found),
        folds=("title", "labels"),
    )
    if next_after is not None:
        options = options_text(tenant=tenant, board=board_id, limit=limit, after=next_after)
        say(f"there may be more: outbox cards list {options}")


@tenant_command(cards, "show")
@_card_id
def show_card(*, tenant: str, card_id: str, as_json: bool) -> None:
    """Show a card, even if it is deleted.

    \b
    JSON: {"card": same as `add`}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        document = _card_document(outbox.boards(tenant).card(card_id))
    if as_json:
        print_json({"card": document})
        return
    print_fields((name, value_text(value)) for name, value in document.items() if value not in (None, "", [], {}))


@tenant_command(cards, "move")
@_card_id
@click.argument("column")
@click.option("--watchdog", is_flag=True, help="Mark the move as automated, so it triggers no bots.")
@_change_options
def move(*, tenant: str, card_id: str, column: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Move a card to another column of its board.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).move_card(card_id, column, **given)
    _print_card_change(changed, f"is in column {changed.card.state}", as_json=as_json)


@tenant_command(cards, "label")
@_card_id
@click.option("--add", multiple=True, metavar="LABEL", help="Label to add. Repeatable.")
@click.option("--remove", multiple=True, metavar="LABEL", help="Label to remove. Repeatable.")
@_change_options
def label(*, tenant: str, card_id: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Add or remove labels on a card. Other labels are kept.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).label_card(card_id, **given)
    _print_card_change(changed, f"has labels: {', '.join(changed.card.labels) or 'none'}", as_json=as_json)


@tenant_command(cards, "archive")
@_card_id
@_change_options
def archive(*, tenant: str, card_id: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Archive a card, hiding it from the board.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).archive_card(card_id, **given)
    _print_card_change(changed, "is archived", as_json=as_json)


@tenant_command(cards, "restore")
@_card_id
@_change_options
def restore(*, tenant: str, card_id: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Restore a deleted or archived card.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).restore_card(card_id, **given)
    _print_card_change(changed, f"is in column {changed.card.state}", as_json=as_json)


@tenant_command(cards, "delete")
@_card_id
@_change_options
def delete(*, tenant: str, card_id: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Mark a card as deleted. Deleting it again keeps the original deletion time.

    \b
    JSON: {"card": same as `add`, "seqs": [] if unchanged}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).delete_card(card_id, **given)
    _print_card_change(changed, f"was deleted at {instant_text(changed.card.deleted_at)}", as_json=as_json)


def _card_document(card: Card) -> Mapping[str, Any]:
    return {**fields_of(card, _CARD_FIELDS), "labels": list(card.labels), "bot_args": dict(card.bot_args)}


def _warn_if_no_board(outbox: Outbox, tenant: str, board_id: str) -> None:
    """Warn about a possible typo. Only for empty listings: GitHub cards can exist without a board document."""
    try:
        outbox.boards(tenant).board(board_id)
    except BoardNotFoundError as error:
        say(f"{error}, and no card refers to it")


def _print_card_change(changed: CardChanged, text: str, *, as_json: bool) -> None:
    document = {"card": _card_document(changed.card), "seqs": list(changed.seqs)}
    events = ", ".join(f"event {seq}" for seq in changed.seqs) or "nothing changed"
    print_result(document, f"card {changed.card.card_id} {text} ({events})", as_json=as_json)
