"""Run generated programs on two real workers."""

import os
import signal
import threading
import time
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta

import psycopg

from tests.waiting import wait_until
from tests.workflows.driver import Driver
from tests.workflows.interpreter import FileLedger


class Workers:
    """Two workers, which all programs share. A crash can therefore interrupt any of them."""

    def __init__(self, shop):
        self.shop = shop
        self.all = [shop.worker(f"-nworker{number}") for number in range(2)]
        self.ledgers = []
        self.lock = threading.Lock()
        self.shutdowns = 0

    def kill(self, pid):
        for ledger in list(self.ledgers):
            ledger.write("crash")
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        time.sleep(0.05)
        for ledger in list(self.ledgers):
            ledger.write("crash")

    def replace_one(self):
        with self.lock:
            self.shutdowns += 1
            if self.shutdowns % 4 == 1:
                os.kill(self.all[-2].pid, signal.SIGTERM)
                self.all.append(self.shop.worker(f"-nworker{len(self.all)}"))

    def warnings(self):
        return [line for worker in self.all for line in worker.log.read_text().splitlines() if "signals:" in line]


class WorkerDriver(Driver):
    def __init__(self, workers, program, postgres_url):
        ledger = FileLedger(workers.shop.folder / f"p{program['seed']}.ledger")
        super().__init__(workers.shop.app, program, ledger)
        self.workers = workers
        self.postgres_url = postgres_url
        self.shutdown = workers.replace_one
        workers.ledgers.append(ledger)

    @contextmanager
    def in_sql(self, *, wanted):
        if not wanted:
            yield None
            return
        with psycopg.connect(self.postgres_url) as connection:
            yield connection

    def pause(self):
        time.sleep(self.dice.random() / 10)

    def settle(self):
        wait_until(self.is_settled, 120)

    def is_settled(self):
        time.sleep(0.3)
        due = {"state": {"$in": ["pending", "claimed"]}, "not_before": {"$lt": self.in_an_hour()}}
        waiting = {"state": {"$in": ["blocked", "paused"]}}  # A sweep resumes a call that raced with its pause's end.
        live = {"tenant_id": self.tenant, "$or": [due, waiting]}
        effects = self.workers.shop.database["trigger_effects"]
        if self.outbox.postgres.calls.backlog().rows:
            return False
        undrained = self.workers.shop.database["event_sequences"].find_one({"_id": self.tenant, "undrained": True})
        return not undrained and not effects.find_one(live) and not effects.find_one(live)

    def in_an_hour(self):
        return datetime.now(UTC) + timedelta(hours=1)

    def crash(self):
        if pids := [entry["pid"] for entry in self.ledger.read() if entry["kind"] == "run"]:
            self.workers.kill(pids[-1])

    def warnings(self):
        time.sleep(0.5)
        return self.workers.warnings()
