"""Run an entity on the test kit. Senders, operators and crashes come between any two commands of another process."""

import contextvars
import sys
import threading
from collections import deque
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from unittest.mock import patch

from outbox_core.errors import RunCancelledError
from outbox_core.local.memory.collection import Collection
from outbox_core.running import moving_signals
from tests.tasks.signals.signal_senders import Senders, has_signal
from tests.workflows.driver import OPERATOR, KitDriver
from tests.workflows.small_pages import pages_for

_ROUNDS = 60
_SETTLING_ROUNDS = 100
_ASKED_AGAIN = 3
_MAX_SENT = 30
_MAX_CRASHES = 2
"""More in a row would fail the call."""

_SOON = timedelta(minutes=1)
_DELIVERIES = ("outbox.signal", "outbox.signal_entity")


@contextmanager
def small_limits(limits):
    """Patch the limits wherever signals are stored or moved.

    A line that waits for room does not look again by itself, because that would hide a missing wake-up.
    """
    packages = ("outbox_core.engine.workflows", "outbox_core.workflows", "outbox_core.tasks.signals")
    modules = [moving_signals, *(module for name, module in sys.modules.items() if name.startswith(packages))]
    never = moving_signals._Pause(timedelta(days=1), timedelta(days=1))
    with ExitStack() as stack:
        for module in modules:
            for name, value in {**limits, "_FOR_ROOM": never}.items():
                if hasattr(module, name):
                    stack.enter_context(patch.object(module, name, value))
        yield


class SignalDriver(KitDriver):
    """`processes` has the one that runs now, after those that it has interrupted."""

    def __init__(self, *args, table):
        super().__init__(*args)
        self.storage = self.kit.outbox.twin.storage
        self.thread = threading.current_thread()
        self.processes = []
        self.is_killed = False
        self.settle_all = self.kit.outbox.settle_all
        self.table = table(self.kit, self.moment)
        self.senders = Senders(self)
        self.send, self.ask = self.senders.send, self.senders.ask

    def run(self):
        operation = Collection._operation

        def after_a_moment(*args):
            self.moment()
            return operation(*args)

        with (
            pages_for(self.program["seed"]),
            small_limits(self.program["limits"]),
            self.table.installed() if self.program["has_sql"] else nullcontext(),
            patch.object(Collection, "_operation", after_a_moment),
            patch.object(self.kit.outbox, "settle_all", self.work_for_ask),
            patch("outbox_core.tasks.result_polling._ROUND_S", 0),
        ):
            self.ledger.write("limits", **self.program["limits"])
            if self.root == "workflow":
                self.app.tasks[self.root].apply_async((0,), task_id=self.root, tenant=self.tenant)
            elif self.dice.random() < 0.4:
                self.app.tasks[self.root].apply_async((0,), tenant=self.tenant)
            while self.actions:
                if self.dice.random() < 0.6:
                    self.work()
                    self.note_wait()
                    if self.dice.random() < 0.4:
                        self.wait()
                if self.actions:
                    self.act(self.actions.popleft())
                if self.root == "workflow" and self.has_finished(self.root):
                    self.actions = deque(list(self.actions)[:2])
            self.finish()
        return self.ledger.read()

    def finish(self):
        """End all calls, ask again, have the failed calls send their signals again, and note what an operator sees."""
        self.end_calls()
        for signal in self.senders.repeatable()[:_ASKED_AGAIN]:
            self.ask(signal)
        self.end_calls()
        self.ledger.write("kept", signals=self.kept())
        self.outbox.find_tasks(name="outbox.signal_entity", state="failed", tenant=self.tenant).change(
            "retry", **OPERATOR
        )
        self.end_calls()
        states = self.states()
        calls = {}
        for call in self.calls():
            explanation = self.explanation(call)
            calls[call] = {
                "state": states[call],
                "unread": [signal.value.strip('"') for signal in explanation.signals],
                "in_steps": [step.value.strip('"') for step in explanation.steps],
            }
        unfinished = [row["bot_id"] for row in self.rows() if row["state"] not in {"done", "failed"}]
        self.ledger.write("end", calls=calls, kept=self.kept(), unfinished=unfinished, children=self.children())

    def end_calls(self):
        """Retry and signal the calls until all have ended."""
        for _ in range(_ROUNDS):
            self.settle()
            self.note_wait()
            if self.ledger.count("restless"):
                break
            if self.failed_call():
                self.retry()
            elif row := self.waiting_call():
                names = self.explanation(row["event_id"]).wait.signal_names
                self.send(name=self.dice.choice(names), to=row["event_id"])
            else:
                break

    def settle(self):
        """Let time pass until only a sender or an operator can change anything."""
        for _ in range(_SETTLING_ROUNDS):
            self.relay()
            self.work()
            due = min((row["not_before"] for row in self.rows() if row["state"] == "pending"), default=None)
            if due is None or due > self.kit.now + _SOON or self.failed_call():
                return
            self.kit.advance(max(due - self.kit.now, timedelta(milliseconds=300)))
        busy = [(row["bot_id"], row.get("waits_for")) for row in self.rows() if row["state"] == "pending"]
        self.ledger.write("restless", busy=busy)

    def note_wait(self):
        """Note that a call waits for a signal, although the worker is idle and no signal is about to move."""
        pending = [row for row in self.rows() if row["bot_id"] in _DELIVERIES and row["state"] == "pending"]
        is_moving = self.table.rows or any(row["not_before"] < self.kit.now + _SOON for row in pending)
        # A sender can commit during the worker's last command. The flag leads its next poll to the signal.
        is_new = any(row["bot_id"] in _DELIVERIES and row.get("key_changed") for row in self.rows())
        if (row := self.waiting_call()) and not (is_moving or is_new):
            self.ledger.write("waiting", call=row["event_id"])

    def explanation(self, call):
        return self.outbox.task(call, tenant=self.tenant).explanation

    def rows(self):
        return self.storage.documents("trigger_effects").values()

    def call_rows(self):
        return sorted((row for row in self.rows() if row["bot_id"] == self.root), key=lambda row: row["created_at"])

    def calls(self):
        return [row["event_id"] for row in self.call_rows()]

    def waiting_call(self):
        pending = (row for row in self.call_rows() if row["state"] == "pending" and row["not_before"] > self.kit.now)
        return next((row for row in pending if row.get("waits_for", "").startswith(("receive:", "wait_for:"))), None)

    def failed_call(self):
        failed = (row["event_id"] for row in self.call_rows() if row["state"] == "failed" and not row.get("revoked"))
        return next((call for call in failed if not self.has_finished(call)), None)

    def has_finished(self, call):
        return self.ledger.count("finished", call=call, is_last=True)

    def kept(self):
        """Return the signals that failed calls hold, with their errors."""
        failed = [row for row in self.rows() if row["bot_id"] in _DELIVERIES and row["state"] == "failed"]
        texts = [(row["message"], row["last_error"]) for row in failed] + [
            (one, "set aside") for one in self.table.refused
        ]
        sent = self.senders.sent
        return {one: error for one in sent for text, error in texts if has_signal(text, one)}

    def children(self):
        return sorted(row["event_id"] for row in self.rows() if row["bot_id"] == "child")

    def is_delivering(self):
        """Return whether a signal is on its way. The worker then needs the key that a sender's transaction locks."""
        return any(row["bot_id"] in _DELIVERIES and row["state"] not in {"done", "failed"} for row in self.rows())

    # Processes

    def moment(self):
        """Kill the current process or interrupt it, sometimes. One that holds a lock would only make the other wait."""
        if threading.current_thread() is not self.thread or not self.processes:
            return
        may_interrupt = len(self.processes) < 3 and not self.storage.holders
        draw = self.dice.random() / self.program["races"]
        if self.is_killed or not self.actions:
            pass
        elif draw < 1 and self.actions[0] == "crash":
            self.actions.popleft()
            self.kill()
        elif draw < 1 and may_interrupt:
            contextvars.Context().run(self.act, self.actions.popleft())
        elif draw < 4 and may_interrupt and self.is_critical():
            rivals = {self.work_beside: 8, self.wait_and_work: 2, self.kill: 1, partial(self.act, "stop"): 0.3}
            rivals[self.send] = 5 * (len(self.senders.sent) < _MAX_SENT)
            contextvars.Context().run(*self.dice.choices(list(rivals), list(rivals.values())))
        if self.is_killed:
            raise RunCancelledError

    def is_critical(self):
        """Return whether a wait begins, a call ends, or a signal is being sent or moved. Most races are in these."""
        is_moving = any(row["state"] == "claimed" and row["bot_id"] in _DELIVERIES for row in self.rows())
        return is_moving or self.ledger.read()[-1]["kind"] in {"reached", "sending", "finished", "stopping"}

    def kill(self):
        self.is_killed = self.processes[-1] != "operator" and self.ledger.count("crash") < _MAX_CRASHES
        if self.is_killed:
            self.ledger.write("crash", process=self.processes[-1])

    @contextmanager
    def process(self, name):
        self.processes.append(name)
        try:
            with suppress(RunCancelledError):
                yield
        finally:
            self.processes.pop()
            self.is_killed = False

    def act(self, action):
        if action in {"retry", "stop"}:
            if "operator" not in self.processes:
                with self.process("operator"):
                    getattr(self, action)()
        elif action != "crash":
            getattr(self, action)()

    def work(self):
        """Run the first worker. It also takes over the claims of those that are killed."""
        if self.dice.random() < 0.5:
            self.relay()
        while "worker" not in self.processes:
            with self.process("worker"):
                self.settle_all()
                if not any(row["state"] == "claimed" for row in self.rows()):
                    return
            self.kit.advance(self.outbox.settings.limits.effect_lease)
            with self.process("operator"):
                self.outbox.tenant(self.tenant).effects.reclaim()

    def work_beside(self):
        """Run a second worker if the first is busy, so that signals move while their recipient runs."""
        if "worker" not in self.processes:
            self.work()
            return
        with self.process("worker"):
            self.kit.outbox.run_slice(self.tenant)

    def work_for_ask(self):
        """An `ask` calls this once it has sent its signal, and then looks for the reply once."""
        self.work()
        self.ledger.write("looking")

    def relay(self):
        if self.table.rows and "relay" not in self.processes and not self.storage.holders:
            with self.process("relay"):
                self.table.relay()

    def wait(self):
        self.kit.advance(timedelta(seconds=self.dice.choice([0.3, 1.1, 3.1])))

    def wait_and_work(self):
        self.wait()
        self.work()

    # Operators

    def retry(self):
        """Retry the failed call as it is, from the start, or from one of its steps."""
        if not (call := self.failed_call()):
            return
        labels = [step.label for step in self.explanation(call).steps]
        # A `wait_for` is noted under the name of the step after it.
        names = [label.removeprefix("after ") for label in labels]
        choices = [at for at, label in enumerate(labels) if label.startswith("step ")]
        options, kept = {}, None
        if (draw := self.dice.random()) < 0.35:
            options, kept = {"from_start": True}, []
        elif draw < 0.7 and choices:
            first = self.dice.choice(choices)
            options, kept = {"from_step": labels[first]}, names[:first]
        self.ledger.write("retried", call=call, kept=kept)
        retry = partial(self.outbox.find_tasks(call, tenant=self.tenant).change, "retry", **OPERATOR, **options)
        report = retry()
        if report.needs_despite:  # Its run has interrupted the `except` block of another process.
            report = retry(despite=report.needs_despite)
        assert report.settled == 1, report

    def stop(self):
        unfinished = [row["event_id"] for row in self.call_rows() if row["state"] != "done"]
        if not unfinished or self.ledger.count("stopping", call=unfinished[-1]):
            return
        call = unfinished[-1]
        self.ledger.write("stopping", call=call)
        if self.dice.random() < 0.5:
            is_stopped = self.outbox.revoke(call, tenant=self.tenant)
        else:
            is_stopped = self.outbox.find_tasks(call, tenant=self.tenant).change("cancel", **OPERATOR).settled
        self.ledger.write("stopped", call=call, is_stopped=bool(is_stopped), children=self.children())
