"""PostgreSQL's table of calls on the test kit's clock, in memory or on a server.

The kit itself relays each row as soon as anything looks for it. Here a row waits until the driver relays it.
"""

from contextlib import ExitStack, contextmanager
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

from outbox_core.errors import DefinitiveError
from outbox_core.tasks.sql.relay import set_aside, store_rows
from outbox_core.tasks.sql.rows import SqlRow
from outbox_core.wiring import Wiring


class Session(list):
    """The rows of an open transaction. The outbox recognizes a SQL session by its module."""

    __module__ = "psycopg"


class Table:
    """Stands in for `SqlCalls`. It calls `moment` before each statement, and before a commit."""

    def __init__(self, kit, moment):
        self.kit = kit
        self.moment = moment
        self.ids = count(1)
        self.rows = []
        self.refused = []
        """The payloads that the relay has set aside."""

    @contextmanager
    def installed(self):
        replaced = {"_has_sql_calls": True, "_sql_calls": self, "postgres": SimpleNamespace(calls=self)}
        with ExitStack() as stack:
            for name, value in replaced.items():
                stack.enter_context(patch.object(Wiring, name, value))
            yield

    @contextmanager
    def transaction(self):
        session = Session()
        yield session
        self.moment()
        self.commit(session)

    def commit(self, rows):
        self.rows = sorted([*self.rows, *rows])

    def insert(self, session, payloads):
        self.moment()
        session += [(next(self.ids), payload, self.kit.now) for payload in payloads]

    def insert_and_commit(self, payloads):
        with self.transaction() as session:
            self.insert(session, payloads)

    def contains(self, texts):
        self.moment()
        return any(text in payload for _id, payload, _at in self.rows for text in texts)

    def find(self, text):
        self.moment()
        found = (SqlRow(row_id, payload, self.kit.now - at) for row_id, payload, at in self.rows if text in payload)
        return next(found, None)

    def has_row_older_than(self, age):
        self.moment()
        return any(self.kit.now - at > age for _id, _payload, at in self.rows[:1])

    def aging(self, row_id, payload, at):
        """Return a row that grows older while its relay is interrupted, as a real one does through `read_at`."""
        kind = type("AgingRow", (SqlRow,), {"age": property(lambda _row: self.kit.now - at)})
        return kind(row_id, payload, None)

    def relay(self):
        """Store the committed rows one by one and then delete them, so that a crash repeats some."""
        taken, outbox = list(self.rows), self.kit.outbox
        for row_id, payload, at in taken:
            row = self.aging(row_id, payload, at)
            try:
                store_rows(outbox.store, outbox.runtime, [row])
            except DefinitiveError as error:
                set_aside(outbox.store, outbox.runtime, row, error)
                self.refused.append(payload)
        self.moment()
        self.delete(taken)

    def delete(self, taken):
        self.rows = [row for row in self.rows if row not in taken]


class ServerTable(Table):
    """Also keeps the rows on a server, whose index then decides which of them a sender or a wait finds."""

    def __init__(self, calls, kit, moment):
        super().__init__(kit, moment)
        self.calls = calls

    def commit(self, rows):
        super().commit(rows)
        if rows:
            self.calls.insert_and_commit([payload for _id, payload, _at in rows])

    def contains(self, texts):
        self.moment()
        return self.calls.contains(texts)

    def delete(self, taken):
        super().delete(taken)
        self.calls.remove(list({row[1] for row in taken} - {row[1] for row in self.rows}))
