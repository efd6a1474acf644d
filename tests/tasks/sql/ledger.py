"""An application's table, which tasks write to with `run_once`."""

from outbox_core.operations.retention.ending import review_receipts

BOOK = "INSERT INTO bookings DEFAULT VALUES RETURNING id"


class Ledger:
    def __init__(self, outbox, admin, connection):
        self.outbox = outbox
        self.admin = admin
        self.connection = connection
        admin.execute("DROP TABLE IF EXISTS bookings; CREATE TABLE bookings (id serial)")

    def book(self, *_):
        return self.connection.execute(BOOK).fetchone()[0]

    def book_once(self, *args):
        with self.connection.transaction():
            return self.outbox.run_once("book", self.book, *args, session=self.connection)

    def count(self):
        return self.admin.execute("SELECT FROM bookings").rowcount

    def results(self):
        """Leave out the blanks that encode the hashes of arguments."""
        rows = self.admin.execute("SELECT result FROM outbox.receipts ORDER BY created_at")
        return [result and result.rstrip() for (result,) in rows]

    def review_after(self, days):
        earlier = "UPDATE outbox.receipts SET review_at = now(), missing_since = missing_since - %s * interval '1 day'"
        self.admin.execute(earlier, [days])
        review_receipts(self.outbox)
