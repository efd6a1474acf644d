"""The demo's board changes and their expected results."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from examples.demo_target import Target
    from outbox_core import Boards, Outbox

COLUMNS = ("todo", "doing", "done")
VALVES = 20
CARDS = 2 + VALVES
USER_MOVES = 1
PROJECTIONS = USER_MOVES + VALVES
MODEL = "demo_team.cards"
GO = "go"


def change_boards(boards: Boards, target: Target) -> None:
    """Bind two boards, change cards as a user, and rename a column, which moves its cards but launches no bot."""
    for name in ("pumps", "valves"):
        boards.create_board(name, COLUMNS)
    boards.bind("pumps", "post-move", target.url("/moves"))
    boards.bind("valves", "mirror", MODEL)
    for name in ("p1", "p2"):
        boards.create_card("pumps", f"Pump {name} runs dry", card_id=name, author="ada")
        boards.label_card(name, add=[GO, "urgent"], author="ada")
    for number in range(VALVES):
        boards.create_card("valves", f"Valve {number} leaks", card_id=f"v{number}", author="ada")
    boards.move_card("p1", "doing", author="ada", reason="it is urgent")
    boards.rename_column("valves", "todo", "next", author="ada")


def check_boards(outbox: Outbox, tenant: str, target: Target) -> bool:
    """Print the state of the boards and return whether it is as expected."""
    boards = outbox.boards(tenant)
    labels = {name: boards.card(name).labels for name in ("p1", "p2")}
    database, _, collection = MODEL.partition(".")
    mirrored = outbox.run_in_transaction(
        tenant,
        lambda transaction: transaction.database.client[database][collection].count_documents(
            {"column": "next"}, session=transaction.session
        ),
    )
    posted = len([path for path, _ in target.posts if path == "/moves"])
    print(f"\nboards: p1 and p2 have the labels {', '.join(labels['p1'])}; the one-shot {GO!r} is spent")
    print(f"        a column with {VALVES} cards was renamed: {mirrored} mirrored, none launched; {posted} move posted")
    return (
        all(set(found) == {"urgent", "hardware"} for found in labels.values())
        and mirrored == VALVES
        and posted == USER_MOVES
    )
