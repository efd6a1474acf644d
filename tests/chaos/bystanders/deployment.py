"""The real processes of a chaos run with bystanders: workers, senders and `outbox schema`."""

import json
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import pymongo
from pymongo.errors import PyMongoError

from tests.chaos.bystanders.tasks import SECOND_QUEUE
from tests.chaos.plan import worker_lanes
from tests.chaos.world import Deployment, Seat
from tests.waiting import wait_until

POOL = 16
"""Three workers then have a process for each large result and each long task, and some that stay free."""

_LAST_OLD_STEP = 20
_NEWER_INDEXES = ("keep_ttl", "review", "bots", "bots_by_name", "bots_by_error")
"""The indexes that steps 21 and 22 add to `trigger_effects`."""

_DROP_WAITS_S = 0.2
_SCHEMA_WITHIN_S = 150


class BystanderDeployment(Deployment):
    def __init__(self, stack, environment, workers):
        seats = [Seat(name, partial(self._worker, name), " ready.") for name in worker_lanes(workers)]
        super().__init__(stack, seats)
        self._environment = environment
        self._database = environment.database

    def _worker(self, name, _shift_s):
        options = ["--concurrency", str(POOL), "--queues", f"celery,{SECOND_QUEUE}", "-n", f"{name}@chaos"]
        options += ["--without-gossip", "--without-mingle", "--loglevel=INFO"]
        return self.stack.celery("worker", *options, name="worker")

    def start_sender(self, sender):
        process = self.stack.python("tests.chaos.bystanders.sender", json.dumps(vars(sender)), name=sender.name)
        return SenderProcess(process, self._database.client)

    def forget_newest_schema_steps(self):
        self._database["schema_versions"].delete_many({"_id": {"$gt": _LAST_OLD_STEP}})
        for index in _NEWER_INDEXES:
            wait_until(partial(self._try_to_drop, index), _SCHEMA_WITHIN_S, f"the index {index} is dropped")

    def _try_to_drop(self, index):
        """Wait only briefly for the collection's lock, because all writes wait behind the request."""
        effects = self._database["trigger_effects"]
        try:
            with pymongo.timeout(_DROP_WAITS_S):
                if index in effects.index_information():
                    effects.drop_index(index)
        except PyMongoError as error:
            if not error.timeout:
                raise
            time.sleep(1)
            return False
        return True

    def apply_schema(self):
        command = [Path(sys.executable).with_name("outbox"), "schema"]
        with (self.stack.folder / "schema.log").open("a") as log:
            subprocess.run(command, stdout=log, stderr=log, timeout=_SCHEMA_WITHIN_S, check=True)
        if pending := self._environment.outbox.pending_schema():
            raise AssertionError(f"`outbox schema` has left these steps pending: {pending}")


class SenderProcess:
    def __init__(self, process, client):
        self._process = process
        self._client = client
        self._is_killed = False

    def kill(self):
        if not self._has_transactions():
            raise AssertionError(f"{self._process.name} has no open transaction")
        self._is_killed = True
        self._process.kill()

    def freeze(self, seconds):
        self._process.signal(signal.SIGSTOP)
        time.sleep(seconds)
        self._process.signal(signal.SIGCONT)

    def has_ended(self):
        code = self._process.poll()
        if code and not self._is_killed:
            raise AssertionError(f"{self._process.name} ended with {code}: {self._process.log_tail()}")
        return code is not None and not self._has_transactions()

    def _has_transactions(self):
        own = {"appName": self._process.name, "transaction": {"$exists": True}}
        return bool(list(self._client.admin.aggregate([{"$currentOp": {"idleSessions": True}}, {"$match": own}])))
