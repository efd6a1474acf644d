"""`outbox boards`: manage boards, their columns and their projector bindings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.output import echo, json_option, print_json, print_table, tenant_option
from outbox_core.common.terminal import say
from outbox_core.handlers import load_bots, projectors

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.boards.model import Board
    from outbox_core.boards.structure import ColumnChanged

_board_id = click.argument("board_id", metavar="BOARD")
_author = click.option("--author", default="", metavar="WHO", help="Author to record in the cards' events.")


@click.group(short_help="Manage boards and their columns.")
def boards() -> None:
    """Manage boards and their columns.

    A board holds cards in ordered columns. Bind it to a projector, a function of yours, to mirror card moves to another
    system.
    """


@boards.command("add")
@tenant_option
@_board_id
@click.option("--column", "columns", multiple=True, required=True, metavar="NAME", help="Column name. Repeat in order.")
@json_option
def add(*, tenant: str, board_id: str, columns: tuple[str, ...], as_json: bool) -> None:
    """Create a board. Does nothing if an identical board exists.

    \b
    JSON: {"board": {"id", "columns", "binding": {"kind", "target"} or null}}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        board = outbox.boards(tenant).create_board(board_id, columns)
    _print_board(board, f"board {board.board_id} has the columns {', '.join(board.columns)}", as_json=as_json)


@boards.command("list")
@tenant_option
@json_option
def list_boards(*, tenant: str, as_json: bool) -> None:
    """List a tenant's boards, ordered by id.

    \b
    JSON: {"boards": [same as `add`, ...]}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        found = outbox.tenant(tenant).boards.all()
        if not found:
            say(f"tenant {tenant} has no boards yet")
    if as_json:
        print_json({"boards": [board_document(board) for board in found]})
        return
    print_table(
        ("board", "columns", "bound to"),
        ((board.board_id, ", ".join(board.columns), _bound_to(board)) for board in found),
        folds=("columns", "bound to"),
    )


@boards.command("show")
@tenant_option
@_board_id
@json_option
def show(*, tenant: str, board_id: str, as_json: bool) -> None:
    """Show a board.

    \b
    JSON: {"board": same as `add`}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        board = outbox.boards(tenant).board(board_id)
    if as_json:
        print_json({"board": board_document(board)})
        return
    print_table(
        ("field", "value"),
        (("board", board.board_id), ("columns", ", ".join(board.columns)), ("bound to", _bound_to(board))),
        folds=("value",),
    )


@boards.command("bind")
@tenant_option
@_board_id
@click.option("--kind", required=True, metavar="KIND", help="Name under which the projector is registered.")
@click.option("--target", required=True, metavar="TARGET", help="External destination, passed to the projector.")
@json_option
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
    _print_board(board, f"board {board.board_id} is bound to {_bound_to(board)}", as_json=as_json)


@boards.command("unbind")
@tenant_option
@_board_id
@json_option
def unbind(*, tenant: str, board_id: str, as_json: bool) -> None:
    """Stop sending card moves to a projector. Queued projections will fail.

    \b
    JSON: {"board": same as `add`}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        board = outbox.boards(tenant).unbind(board_id)
    _print_board(board, f"board {board.board_id} is unbound", as_json=as_json)


@boards.command("rename-column")
@tenant_option
@_board_id
@click.argument("column")
@click.argument("name")
@_author
@json_option
def rename_column(*, tenant: str, board_id: str, column: str, name: str, author: str, as_json: bool) -> None:
    """Rename COLUMN to NAME. Its cards are updated in the same transaction and trigger no bots.

    \b
    JSON: {"board": same as `add`, "cards": number of cards moved}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).rename_column(board_id, column, name, author=author)
    _print_changed(changed, as_json=as_json)


@boards.command("remove-column")
@tenant_option
@_board_id
@click.argument("column")
@click.option("--into", default="", metavar="COLUMN", help="Destination column; required if there are cards.")
@_author
@json_option
def remove_column(*, tenant: str, board_id: str, column: str, into: str, author: str, as_json: bool) -> None:
    """Remove a column. Its cards move to --into in the same transaction and trigger no bots.

    \b
    JSON: {"board": same as `add`, "cards": number of cards moved}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.boards(tenant).remove_column(board_id, column, into=into, author=author)
    _print_changed(changed, as_json=as_json)


def board_document(board: Board) -> Mapping[str, Any]:
    """Return a board as `--json` prints it."""
    bound = board.binding
    return {
        "id": board.board_id,
        "columns": list(board.columns),
        "binding": None if bound is None else {"kind": bound.kind, "target": bound.target},
    }


def _bound_to(board: Board) -> str:
    return "" if board.binding is None else f"{board.binding.kind}: {board.binding.target}"


def _print_board(board: Board, text: str, *, as_json: bool) -> None:
    if as_json:
        print_json({"board": board_document(board)})
    else:
        echo(text)


def _print_changed(changed: ColumnChanged, *, as_json: bool) -> None:
    if as_json:
        print_json({"board": board_document(changed.board), "cards": changed.cards})
    else:
        columns = ", ".join(changed.board.columns)
        cards = "1 card" if changed.cards == 1 else f"{changed.cards} cards"
        echo(f"board {changed.board.board_id} has the columns {columns}; {cards} moved")
