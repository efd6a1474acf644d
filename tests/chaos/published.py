"""Publish events in MongoDB and PostgreSQL transactions throughout a chaos run, and count their subscribers' writes."""

import threading
from collections import Counter
from itertools import count

import psycopg
from pymongo.errors import PyMongoError

from outbox_core.errors import TransientError

WRITTEN = "chaos_subscribed"
SUBSCRIBERS = ("bill", "book")
_ORDERS = "chaos_published"
_TENANTS = [f"customer-{number}" for number in range(3)]
_PACE_S = 1.0


class PublishedEvents:
    """Each event shares a transaction with an order, so the stored orders show which ones have committed."""

    def __init__(self, app, database, postgres_url):
        self._outbox, self._database, self._url = app.outbox, database, postgres_url
        self._tried, self._errors = [], []
        self._stop = threading.Event()
        ways = {"mongo": self._in_mongo, "sql": self._in_sql}
        self._threads = [threading.Thread(target=self._send, args=way, daemon=True) for way in ways.items()]
        for name in (WRITTEN, _ORDERS):
            database.create_collection(name)
        with psycopg.connect(postgres_url) as connection:
            connection.execute("CREATE TABLE orders (id text)")

    def start(self):
        self._outbox.declare_subscriptions()
        for thread in self._threads:
            thread.start()

    def stop(self):
        self._stop.set()
        for thread in self._threads:
            thread.join(60)

    def _send(self, name, transact):
        for number in count():
            if self._stop.wait(_PACE_S):
                return
            order = f"{name}-{number}"
            self._tried.append(order)
            fields = {"event_id": order, "tenant": _TENANTS[number % 3], "subject": number % 7}
            try:
                transact(order, fields, commits=number % 4 > 0)
            except (TransientError, PyMongoError):
                pass
            except Exception as error:  # noqa: BLE001 - it is reported as a finding
                self._errors.append(f"publishing {order} raised {error!r}")

    def _in_mongo(self, order, fields, *, commits):
        with self._database.client.start_session() as session:
            session.start_transaction(write_concern=self._database.write_concern)
            self._database[_ORDERS].insert_one({"_id": order}, session=session)
            self._outbox.publish("chaos.placed", session=session, **fields)
            if commits:
                session.commit_transaction()

    def _in_sql(self, order, fields, *, commits):
        with psycopg.connect(self._url) as connection, connection.transaction(force_rollback=not commits):
            connection.execute("INSERT INTO orders VALUES (%s)", [order])
            self._outbox.publish("chaos.placed", session=connection, **fields)

    def is_at_rest(self):
        undrained = {"_id": {"$in": _TENANTS}, "undrained": True}
        return not self._outbox.relay_backlog().rows and not self._database["event_sequences"].find_one(undrained)

    def judge(self, found, _lines):
        with psycopg.connect(self._url) as connection:
            in_sql = {order for (order,) in connection.execute("SELECT id FROM orders")}
        in_mongo = {one["_id"] for one in self._database[_ORDERS].find()}
        writes = list(self._database[WRITTEN].find())
        found.violations += [*self._errors, *wrong_writes(self._tried, in_sql | in_mongo, writes)]
        found.violations += [f"the audit of {one} fails" for one in _TENANTS if not self._outbox.audit(one).proven]
        found.figures["events committed in MongoDB"] = len(in_mongo)
        found.figures["events committed in PostgreSQL"] = len(in_sql)
        found.figures["events rolled back"] = len(self._tried) - len(in_mongo) - len(in_sql)
        found.figures["writes of subscribers"] = len(writes)


def wrong_writes(tried, committed, writes):
    counts = Counter((one["task"], one["order"]) for one in writes)
    for order in tried:
        for task in SUBSCRIBERS:
            if counts[task, order] != (order in committed):
                fate = "committed" if order in committed else "rolled-back"
                yield f"{task} wrote {counts[task, order]} times for the {fate} event {order}"
    for one in writes:
        if one["task"] == "book" and one["overtaken"]:
            yield f"book ran for {one['order']} after a later event of its key"
