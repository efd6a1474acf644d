"""The SQLite cache and its lifecycle observer."""

from __future__ import annotations

import sqlite3
import threading
from contextlib import closing
from typing import TYPE_CHECKING, Any

from outbox_core import CardNotFoundError, Observation, Observer, Reconciliation, Start

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from outbox_core import Card, Outbox

CONSUMER = "board-cache"
"""The consumer id, which must be stable across restarts."""

Row = dict[str, Any]


class BoardCache:
    """A tenant's live cards in a SQLite file. All updates are idempotent."""

    def __init__(self, file: Path, outbox: Outbox, tenant: str) -> None:
        """Open or create the file. `changed` is called with each change."""
        self._outbox = outbox
        self._tenant = tenant
        self._lock = threading.Lock()
        self._database = sqlite3.connect(file, check_same_thread=False, isolation_level=None)
        self._database.execute("CREATE TABLE IF NOT EXISTS cards (card_id TEXT PRIMARY KEY, board, title, state)")
        self.changed: Callable[[Row], None] = lambda _: None

    def observer(self) -> Observer:
        """Return the observer. It is idempotent, so events can be acknowledged in batches."""
        return Observer(
            consumer_id=CONSUMER,
            function=self.observe,
            start=Start.LATEST,
            reconcile=self.reconcile,
            idempotent=True,
        )

    def observe(self, observation: Observation) -> None:
        """Remove a deleted card, or load the current state of a restored one."""
        card_id = observation.event.task_id
        if observation.event.event_type == "task:deleted":
            self._execute("DELETE FROM cards WHERE card_id = ?", card_id)
            self.changed({"kind": "deleted", "card_id": card_id, "own": observation.own})
            return
        try:
            card = self._outbox.boards(self._tenant).card(card_id)
        except CardNotFoundError:
            return
        if not card.gone:
            self._put(card)
            self.changed({"kind": "restored", **_row(card)})

    def reconcile(self, reconciliation: Reconciliation) -> None:
        """Replace the cache's contents with the live cards."""
        live = [tuple(_row(card).values()) for card in reconciliation.cards]
        with self._lock, closing(self._database.cursor()) as cursor:
            cursor.execute("BEGIN")
            cursor.execute("DELETE FROM cards")
            cursor.executemany("INSERT INTO cards VALUES (?, ?, ?, ?)", live)
            cursor.execute("COMMIT")
        self.changed({"kind": "reconciled", "why": reconciliation.why, "cards": self.rows()})

    def rows(self) -> list[Row]:
        """Return the cards, sorted by id."""
        names = ("card_id", "board", "title", "state")
        with self._lock:
            found = self._database.execute("SELECT card_id, board, title, state FROM cards ORDER BY card_id").fetchall()
        return [dict(zip(names, values, strict=True)) for values in found]

    def _put(self, card: Card) -> None:
        self._execute("INSERT OR REPLACE INTO cards VALUES (?, ?, ?, ?)", *_row(card).values())

    def _execute(self, statement: str, *values: object) -> None:
        with self._lock:
            self._database.execute(statement, values)


def _row(card: Card) -> Row:
    return {"card_id": card.card_id, "board": card.board, "title": card.title, "state": card.state}
