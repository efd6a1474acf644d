"""One of the two workers under comparison, with the calls that it is sent and what became of them."""

import json
from collections import Counter
from dataclasses import dataclass

from kombu.exceptions import OperationalError

from tests.parity.workload import GATE, RETRY, RUN, WAITING, notes
from tests.tasks.deployment import Deployment
from tests.waiting import wait_until
from tests.worker.silent_broker import append

ORDINARY_CALLS_IN_A_ROUND = 5
POOL_PROCESSES = ORDINARY_CALLS_IN_A_ROUND + 2
"""One process runs the round's durable task, and one stays free while the others wait for the gate."""

DURABLE = "durable"
LATE_ACK = "acks_late"
REVOKED = "revoked"
_RESULT_PREFIX = "celery-task-meta-"


@dataclass(frozen=True)
class Outcome:
    runs: int
    result: str
    """The stored state, "-" if there is none, or "wrong" for a success with another value than the task returned."""

    def __str__(self):
        return f"{self.runs} {self.result}"


class Side:
    def __init__(self, folder, stack, mongo_url, broker, fault, *, installed):
        self.name = "installed" if installed else "plain"
        self.calls = []
        """The ids of the calls that should be delivered, including those that tasks make."""
        self.exit_codes = []
        self._is_installed = installed
        self._broker = broker
        self._number = 2 if installed else 1
        self._final_results = {}
        self.folder = folder / self.name
        self.folder.mkdir()
        sender = broker.sender_settings(self._number)
        self._shop = Deployment(self.folder, stack, mongo_url, durable=installed, backend=None, **sender)
        stack.callback(self._close_sender)
        self._shop.use_default_limits()
        settings = {"broker_transport_options": {}, **broker.worker_settings(self._number, fault)}
        append(self._shop, f"app.conf.update({settings!r})\n")
        append(self._shop, f"from tests.parity.workload import add_tasks\nadd_tasks(app, durable={installed})\n")
        self._worker = None

    def _close_sender(self):
        self._shop.app.amqp.producer_pool.force_close_all()
        self._shop.app.pool.force_close_all()

    def start_worker(self):
        self._worker = self._shop.worker(f"-c{POOL_PROCESSES}")

    def replace_exited_worker(self):
        """Do what a process manager would, so that a worker's exit does not hide what Celery delivers afterwards."""
        if (code := self._worker.poll()) is not None:
            self.exit_codes.append(code)
            self.start_worker()

    def has_logged_an_error(self):
        return "Traceback" in self._worker.log.read_text()

    def send(self, task, task_id, *args, then=(), **options):
        """Send a call. `then` names the calls that follow from it."""
        self.calls += [task_id, *(f"{task_id}.{name}" for name in then)]
        self._shop.app.send_task(f"parity.{task}", args, task_id=task_id, **options)

    def send_durable(self, task, name, *args, then=()):
        if self._is_installed:
            self.send(f"durable_{task}", f"{DURABLE}.{name}", *args, then=then, durable=True)

    def send_round(self, phase, size=0):
        """Send one call of each kind. They stop at the gate unless it is open."""
        second = self._shop.app.signature("parity.echo", task_id=f"{phase}.chain.second")
        self.send("call", f"{phase}.call", size, then=("first", "second"))
        self.send("call_group", f"{phase}.group", then=("first", "second"))
        self.send("wait", f"{phase}.chain", then=("second",), chain=[second])
        self.send("retry", f"{phase}.retry", then=(RETRY,))
        self.send("wait_with_late_ack", f"{phase}.{LATE_ACK}", size)
        self.send_durable("call", f"{phase}.call", then=("first", "second"))

    def wait_at_gate(self):
        """Wait until every task is at the gate, and all that was sent has been acknowledged or is running."""
        waiting = ORDINARY_CALLS_IN_A_ROUND + self._is_installed
        early = {call for call in self.calls if call.endswith("call.first")}
        wait_until(lambda: self._shop.notes().count(WAITING) == waiting, 60, f"the {self.name} tasks start")
        wait_until(lambda: early <= self.runs().keys(), 60, f"the first calls of the {self.name} tasks")
        wait_until(lambda: self._shop.app.control.ping(timeout=5, limit=1), 60, f"the {self.name} worker's ping")

    def open_gate(self):
        (self.folder / GATE).touch()

    def revoke_and_ping(self, phase, timeout):
        """Return whether the worker answers both commands. If so, send it the revoked call."""
        task_id = f"{phase}.{REVOKED}"
        app = self._shop.app
        connection = app.connection_for_write()
        try:
            waiting = {"timeout": timeout, "limit": 1}
            has_answered = bool(app.control.ping(**waiting) and app.control.revoke(task_id, reply=True, **waiting))
        except (OperationalError, *connection.connection_errors):  # A restart has closed the test's own connection.
            return False
        if has_answered:
            self.send("echo", task_id)
        return has_answered

    def unfinished_rows(self):
        """Return the ids of the stored calls that are not done, including the calls and results kept for later."""
        rows = self._shop.database["trigger_effects"].find({"state": {"$ne": "done"}})
        return [row["event_id"] for row in rows]

    def runs(self):
        return Counter(
            task_id if what == RUN else f"{task_id}.{RETRY}"
            for task_id, what in notes(self.folder)
            if what in (RUN, RETRY)
        )

    def outcomes(self):
        runs = self.runs()
        with self._broker.results(self._number) as client:
            return {call: Outcome(runs[call], self._result(client, call)) for call in self.calls}

    def _result(self, client, call):
        """A success is read only once, because it can be large."""
        task_id = call.removesuffix(f".{RETRY}") if call.endswith(f".{RETRY}.{RETRY}") else call
        if task_id in self._final_results:
            return self._final_results[task_id]
        stored = client.get(_RESULT_PREFIX + task_id)
        if stored is None:
            return "-"
        meta = json.loads(stored)
        if meta["status"] != "SUCCESS":
            return meta["status"]
        self._final_results[task_id] = "SUCCESS" if meta["result"].strip() == task_id else "wrong"
        return self._final_results[task_id]

    def undelivered(self, calls):
        """Return those of the calls that were sent, but have not run or lack their result."""
        return [call for call, outcome in self.outcomes().items() if call in calls and not _is_delivered(call, outcome)]


def _is_delivered(call, outcome):
    if call.endswith(REVOKED):
        return outcome == Outcome(0, "REVOKED")
    return outcome.runs > 0 and outcome.result == "SUCCESS"
