"""1,000 calls in SQL transactions, while the application, the relaying worker and MongoDB get kill -9.

Run it with `-s` to see the counts.
"""

import sys
from collections import Counter

import psutil
import pytest

from outbox_core.dev import EmbeddedMongo
from tests.tasks.deployment import deployment
from tests.tasks.sql import ordering
from tests.waiting import wait_until

pytestmark = pytest.mark.long

CALLS, PER_PROCESS = 1_000, 200
GATE = 1

# A relay's DELETE waits while the test holds the advisory lock GATE.
TABLES = f"""CREATE TABLE orders (number int PRIMARY KEY, task_id text NOT NULL);
CREATE FUNCTION outbox.gate() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN PERFORM pg_advisory_xact_lock_shared({GATE}); RETURN NULL; END';
CREATE TRIGGER gate BEFORE DELETE ON outbox.calls EXECUTE FUNCTION outbox.gate()"""
AT_THE_GATE = "SELECT client_port FROM pg_stat_activity WHERE wait_event = 'advisory'"
WAITING_FOR_MONGO = """SELECT client_port FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE locktype = 'advisory' AND state = 'idle in transaction' AND state_change < now() - interval '200 ms'"""


class Scene:
    def __init__(self, shop, admin):
        self.shop, self.admin = shop, admin
        self.effects = shop.database["trigger_effects"]
        self.workers = []
        self.placed = 0
        self.application = None

    def column(self, statement):
        return [value for (value,) in self.admin.execute(statement)]

    def orders(self):
        return self.column("SELECT number FROM orders ORDER BY number")

    def stored(self):
        return [row["event_id"] for row in self.effects.find({}, ["event_id"])]

    def start_worker(self):
        self.workers.append(self.shop.worker("-n", f"worker-{len(list(self.shop.folder.glob('*.log')))}"))

    def start_application(self):
        first = self.placed + 1
        self.placed += PER_PROCESS
        argv = [sys.executable, "-m", ordering.__name__, str(first), str(self.placed)]
        self.application = self.shop.start(argv, ordering.CONNECTED)
        wait_until(lambda: max(self.orders(), default=0) > first + 20)

    def kill_application(self):
        wait_until(lambda: ordering.WAITING in self.application.log.read_text(), what="the last order")
        self.application.kill()

    def kill_relay(self, query):
        """Kill the worker that owns the connection whose port a query finds."""

        def killed():
            ports = self.column(query)
            for worker in self.workers:
                if any(one.laddr.port in ports for one in psutil.Process(worker.pid).net_connections("tcp")):
                    worker.kill()
                    self.workers.remove(worker)
                    return True
            return False

        wait_until(killed, what=query)

    def kill_relay_before_its_delete(self):
        """Start the application as well. Return the number of calls that the kill left in both databases."""
        wait_until(lambda: not self.column("SELECT id FROM outbox.calls"), 60, "an empty table")
        self.admin.execute(f"SELECT pg_advisory_lock({GATE})")
        self.start_application()
        self.kill_relay(AT_THE_GATE)
        waiting = " ".join(self.column("SELECT payload FROM outbox.calls"))
        in_both = sum(task_id in waiting for task_id in self.stored())
        self.admin.execute(f"SELECT pg_advisory_unlock({GATE})")
        assert in_both
        return in_both


@pytest.fixture
def mongo(tmp_path):
    with EmbeddedMongo(tmp_path / "mongo") as started:
        yield started


@pytest.fixture
def scene(tmp_path, mongo, server, admin):
    with deployment(tmp_path, mongo, postgres_url=server.url) as shop:
        with (tmp_path / "tasks.py").open("a") as module:
            module.write("from tests.tasks.sql import ordering\nordering.register(app)\n")
        shop.app.outbox.ensure_schema()
        admin.execute(TABLES)
        yield Scene(shop, admin)
        mongo.start()  # The deployment drops its database.
    admin.execute("DROP TABLE orders")


def test_every_committed_call_runs_and_no_other(scene, mongo):
    # The only worker dies between MongoDB's commit and PostgreSQL's delete.
    scene.start_worker()
    in_both = scene.kill_relay_before_its_delete()
    scene.start_worker()
    scene.kill_application()

    # One of two workers dies there, and the other takes over.
    scene.start_worker()
    in_both += scene.kill_relay_before_its_delete()
    scene.kill_application()
    wait_until(lambda: len(scene.stored()) == len(scene.orders()), what="the other worker's relay")

    # MongoDB dies under two workers, and then the worker that holds rows for it.
    scene.start_worker()
    scene.start_application()
    mongo.kill()
    scene.kill_relay(WAITING_FOR_MONGO)
    scene.kill_application()

    # The application starts and commits without MongoDB.
    scene.start_application()
    scene.kill_application()
    backlog = len(scene.column("SELECT id FROM outbox.calls"))
    mongo.start()

    # MongoDB dies again while the backlog runs.
    scene.start_worker()
    scene.start_application()
    mongo.kill()
    mongo.start()
    scene.kill_application()

    wait_until(lambda: not scene.column("SELECT id FROM outbox.calls"), 60, "an empty table")
    wait_until(lambda: not scene.effects.count_documents({"state": {"$ne": "done"}}), 90, "every task's end")
    undone = {ordering.ROLLED_BACK, ordering.SAVEPOINT_ROLLED_BACK}
    committed = [number for number in range(1, CALLS + 1) if number % 10 not in undone and number % PER_PROCESS]
    runs = Counter(note for note in scene.shop.notes() if isinstance(note, int))
    assert scene.placed == CALLS
    assert scene.orders() == committed
    assert sorted(runs) == committed
    assert sorted(scene.stored()) == sorted(scene.column("SELECT task_id FROM orders"))
    print(  # noqa: T201 - the demonstration's result
        f"\n{CALLS} calls: {len(committed)} committed, {len(runs)} ran, {runs.total() - len(runs)} repeats; "
        f"{in_both} were left in both databases, and {backlog} waited for MongoDB"
    )
