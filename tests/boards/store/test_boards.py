"""The contract of `MongoBoards`, on both stores."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from outbox_core.boards.model import Binding, Board
from outbox_core.boards.store.boards import MongoBoards
from outbox_core.errors import BoardNotFoundError, ContentionError

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Tenant
    from tests.harness.base import Harness

MIRROR = Binding(kind="mirror", target="там")


def _board(board_id: str = "b", **more: object) -> Board:
    return replace(Board(tenant_id="acme", board_id=board_id, columns=("todo", "Готово")), **more)


def _put(store: Tenant, board: Board) -> Board:
    with store.transactions.begin() as transaction:
        stored = store.part(MongoBoards).put(board, transaction)
        transaction.commit()
    return stored


@pytest.mark.parametrize("binding", [None, MIRROR])
def test_a_board_is_read_back_as_it_was_stored_with_its_next_version(harness: Harness, binding: Binding | None) -> None:
    stored = _put(harness.acme, _board(binding=binding))
    assert stored == _board(binding=binding, version=1)
    assert harness.acme.part(MongoBoards).get("b") == stored
    again = _put(harness.acme, replace(stored, columns=("one",), binding=None))
    assert again == harness.acme.part(MongoBoards).get("b")
    assert (again.version, again.columns, again.binding) == (2, ("one",), None)


def test_a_board_that_does_not_exist_is_not_found(harness: Harness) -> None:
    _put(harness.acme, _board())
    with pytest.raises(BoardNotFoundError, match="nowhere"):
        harness.acme.part(MongoBoards).get("nowhere")
    with harness.acme.transactions.begin() as transaction, pytest.raises(BoardNotFoundError):
        harness.acme.part(MongoBoards).get("nowhere", transaction)


def test_a_write_over_a_stale_version_conflicts_and_is_rolled_back(harness: Harness) -> None:
    first = _put(harness.acme, _board())
    _put(harness.acme, replace(first, columns=("theirs",)))
    for stale in (first, _board()):
        with harness.acme.transactions.begin() as transaction, pytest.raises(ContentionError):
            harness.acme.part(MongoBoards).put(replace(stale, columns=("mine",)), transaction)
    assert harness.acme.part(MongoBoards).get("b").columns == ("theirs",)


def test_two_transactions_on_one_board_do_not_both_commit_though_neither_changes_it(harness: Harness) -> None:
    """On this a card that enters a column, and a rename of that column, meet."""
    stored = _put(harness.acme, _board())
    with harness.acme.transactions.begin() as first:
        harness.acme.part(MongoBoards).put(stored, first)
        with harness.acme.transactions.begin() as second, pytest.raises(ContentionError):
            harness.acme.part(MongoBoards).put(stored, second)
        first.commit()
    assert harness.acme.part(MongoBoards).get("b").version == 2


def test_a_transaction_that_read_a_board_before_another_write_of_it_cannot_write_it(harness: Harness) -> None:
    stored = _put(harness.acme, _board())
    with harness.acme.transactions.begin() as transaction:
        assert harness.acme.part(MongoBoards).get("b", transaction) == stored
        _put(harness.acme, replace(stored, columns=("theirs",)))
        assert harness.acme.part(MongoBoards).get("b", transaction) == stored
        with pytest.raises(ContentionError):
            harness.acme.part(MongoBoards).put(stored, transaction)


def test_an_uncommitted_board_is_visible_only_inside_its_transaction(harness: Harness) -> None:
    stored = _put(harness.acme, _board())
    with harness.acme.transactions.begin() as transaction:
        harness.acme.part(MongoBoards).put(replace(stored, binding=MIRROR), transaction)
        assert harness.acme.part(MongoBoards).get("b", transaction).binding == MIRROR
        assert harness.acme.part(MongoBoards).bindings(["b"]) == {}
    assert harness.acme.part(MongoBoards).get("b") == stored


def test_boards_are_listed_by_id_and_each_tenant_has_its_own(harness: Harness) -> None:
    for name in ("b", "a", "c"):
        _put(harness.acme, _board(name))
    assert [board.board_id for board in harness.acme.part(MongoBoards).all()] == ["a", "b", "c"]
    assert harness.other.part(MongoBoards).all() == []


def test_bindings_are_those_of_the_bound_boards_that_were_asked_for(harness: Harness) -> None:
    _put(harness.acme, _board("bound", binding=MIRROR))
    _put(harness.acme, _board("other", binding=MIRROR))
    _put(harness.acme, _board("unbound"))
    assert harness.acme.part(MongoBoards).bindings(["bound", "unbound", "never"]) == {"bound": MIRROR}
    assert harness.acme.part(MongoBoards).bindings([]) == {}


@pytest.mark.promise("O08")
def test_a_boards_field_of_a_later_version_survives_a_write(harness: Harness) -> None:
    stored = _put(harness.acme, _board())
    harness.change("boards", "acme|b", of_a_later_version="x")
    _put(harness.acme, replace(stored, columns=("new",)))
    (document,) = harness.raw("boards")
    assert (document["columns"], document["of_a_later_version"]) == (["new"], "x")
