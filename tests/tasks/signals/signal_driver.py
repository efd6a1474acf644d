"""Run an entity on the test kit. Senders, operators and crashes come between any two commands of another process."""

import contextvars
import threading
from collections import deque
from contextlib import contextmanager, suppress
from datetime import timedelta
from unittest.mock import patch

from outbox_core import AskRefusedError, CallEndedError, NoReplyYetError
from outbox_core.errors import ContentionError, RunCancelledError
from outbox_core.local.memory.collection import Collection
from tests.tasks.signals.signal_programs import NAMES, SENDERS
from tests.workflows.driver import OPERATOR, KitDriver
from tests.workflows.small_pages import pages_for

_ROUNDS = 60
_ASKED_AGAIN = 4
_MAX_CRASHES = 2
"""More in a row would fail the call."""


class SignalDriver(KitDriver):
    """`processes` has the one that runs now, after those that it has interrupted."""

    def __init__(self, *args):
        super().__init__(*args)
        self.storage = self.kit.outbox.twin.storage
        self.thread = threading.current_thread()
        self.processes = []
        self.is_killed = False
        self.sent = {}
        self.settle_all = self.kit.outbox.settle_all

    def run(self):
        operation = Collection._operation

        def after_a_moment(*args):
            if threading.current_thread() is self.thread and self.processes:
                self.moment()
            return operation(*args)

        with (
            pages_for(self.program["seed"]),
            patch.object(Collection, "_operation", after_a_moment),
            patch.object(self.kit.outbox, "settle_all", self.work),  # An `ask` calls it.
            patch("outbox_core.tasks.result_polling._ROUND_S", 0),
        ):
            self.app.tasks["entity"].apply_async((0,), task_id=self.root, tenant=self.tenant)
            while self.actions:
                if self.dice.random() < 0.6:
                    self.work()
                    self.note_wait()
                    if self.dice.random() < 0.4:
                        self.wait()
                if self.actions:
                    self.act(self.actions.popleft())
                if self.row(self.root).get("done_at") and self.row(self.root)["state"] == "done":
                    self.actions = deque(list(self.actions)[:2])
            self.finish()
        return self.ledger.read()

    def finish(self):
        """Retry and signal the call until it has ended, ask again, and note what an operator sees."""
        for _ in range(_ROUNDS):
            self.settle()
            state = self.states()[self.root]
            self.note_wait()
            if state == "failed":
                self.retry()
            elif state == "suspended":
                self.send(name=self.dice.choice(self.explanation().wait.signal_names))
            else:
                break
        for signal_id in list(self.sent)[:_ASKED_AGAIN]:
            self.ask(signal_id)
        self.settle()
        explanation = self.explanation()
        failed = self.outbox.find_tasks(name="outbox.signal", state="failed", tenant=self.tenant)
        messages = [self.row(task.task_id)["message"] for task in failed]
        self.ledger.write(
            "end",
            state=state,
            unread=[signal.signal_id for signal in explanation.signals],
            in_steps=[step.value.strip('"') for step in explanation.steps],
            undelivered=[one for one in self.sent if any(f'"{one}"' in message for message in messages)],
            children=self.children(),
        )

    def note_wait(self):
        """Note that the call waits for a signal, although the worker is idle."""
        row = self.row(self.root)
        is_waiting = row["state"] == "pending" and row.get("waits_for", "").startswith(("receive:", "wait_for:"))
        if is_waiting and row["not_before"] > self.kit.now and not self.is_delivering():
            self.ledger.write("waiting")

    def explanation(self):
        return self.outbox.task(self.root, tenant=self.tenant).explanation

    def rows(self):
        return self.storage.documents("trigger_effects").values()

    def row(self, task_id):
        return next(row for row in self.rows() if row["event_id"] == task_id)

    def children(self):
        return sorted(row["event_id"] for row in self.rows() if row["bot_id"] == "child")

    # Processes

    def moment(self):
        """Kill the current process or interrupt it, sometimes. One that holds a lock would only make the other wait."""
        may_interrupt = len(self.processes) < 3 and not self.storage.holders
        last = self.ledger.read()[-1] if self.ledger.read() else {"kind": ""}
        draw = self.dice.random() / self.program["races"]
        if self.is_killed or not self.actions:
            pass
        elif draw < 1 and self.actions[0] == "crash":
            self.actions.popleft()
            self.is_killed = self.processes[-1] != "operator" and self.ledger.count("crash") < _MAX_CRASHES
            if self.is_killed:
                self.ledger.write("crash", process=self.processes[-1])
        elif draw < 1 and may_interrupt:
            contextvars.Context().run(self.act, self.actions.popleft())
        elif draw < 4 and may_interrupt and last["kind"] in {"reached", "sending"}:  # Most races are in these.
            is_worker_next = "worker" not in self.processes and draw < 3
            for rival in [self.wait_and_work] if is_worker_next else [self.send] * self.dice.randint(1, 2):
                contextvars.Context().run(rival)
        if self.is_killed:
            raise RunCancelledError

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
        """There is one worker, which is replaced when it is killed."""
        while "worker" not in self.processes:
            with self.process("worker"):
                self.settle_all()
                if not any(row["state"] == "claimed" for row in self.rows()):
                    return
            self.kit.advance(self.outbox.settings.limits.effect_lease)
            with self.process("operator"):
                self.outbox.tenant(self.tenant).effects.reclaim()

    def wait(self):
        self.kit.advance(timedelta(seconds=self.dice.choice([0.3, 1.1, 3.1])))

    # Senders

    @contextmanager
    def sending(self, signal_id, name, how):
        """Yield a new signal's id, or an earlier one's. A killed sender notes no end."""
        if signal_id is None and name is None and self.sent and self.dice.random() < 0.2:
            signal_id = self.dice.choice(list(self.sent))
        signal_id = signal_id or f"{self.dice.choice(SENDERS)}-{len(self.sent)}"
        name = self.sent.setdefault(signal_id, name or self.dice.choice(NAMES))
        attempt = {"signal": signal_id, "name": name, "how": how, "began": len(self.ledger.read())}
        self.ledger.write("sending", **attempt)
        with self.process("sender"):
            try:
                yield signal_id, attempt
            except CallEndedError as error:
                self.ledger.write("unanswered" if error.was_delivered else "refused", **attempt)
            except NoReplyYetError:
                self.ledger.write("unanswered", **attempt)
            except ContentionError:  # It has stalled for longer than it retries.
                self.ledger.write("gave up", **attempt)
            except LookupError:
                self.ledger.write("rolled back", **attempt)
            else:
                self.ledger.write("accepted", **attempt)

    def send(self, name=None):
        how = self.dice.choices(["direct", "commit", "rollback"], [6, 3, 1])[0]
        with self.sending(None, name, how) as (signal_id, attempt):

            def body(session=None):
                options = {"signal_id": signal_id, "tenant": self.tenant, "session": session}
                assert self.outbox.signal(self.root, attempt["name"], signal_id, **options) is not False
                if how == "rollback":
                    raise LookupError
                if how == "commit" and self.dice.random() < 0.3 and not self.is_delivering():
                    contextvars.Context().run(self.wait_and_work)

            body() if how == "direct" else self.outbox.run_in_transaction(self.tenant, body)

    def is_delivering(self):
        """Return whether a signal is on its way. The worker then needs the key that a sender's transaction locks."""
        return any(row["bot_id"] == "outbox.signal" and row["state"] not in {"done", "failed"} for row in self.rows())

    def wait_and_work(self):
        self.wait()
        self.work()

    def ask(self, repeated=None):
        with self.sending(repeated, None, "ask") as (signal_id, attempt):
            options = {"signal_id": signal_id, "tenant": self.tenant}
            try:
                attempt["answer"] = ["value", self.outbox.ask(self.root, attempt["name"], signal_id, **options)]
            except AskRefusedError as error:
                attempt["answer"] = ["error", str(error)]

    # Operators

    def retry(self):
        """Retry the failed call as it is, from the start, or from one of its steps."""
        if self.row(self.root)["state"] != "failed":
            return
        labels = [step.label for step in self.explanation().steps]
        # A `wait_for` is noted under the name of the step after it.
        names = [label.removeprefix("after ") for label in labels]
        choices = [at for at, label in enumerate(labels) if label.startswith("step ")]
        options, kept = {}, None
        if (draw := self.dice.random()) < 0.35:
            options, kept = {"from_start": True}, []
        elif draw < 0.7 and choices:
            first = self.dice.choice(choices)
            options, kept = {"from_step": labels[first]}, names[:first]
        self.ledger.write("retried", kept=kept)
        report = self.outbox.find_tasks(self.root, tenant=self.tenant).change("retry", **OPERATOR, **options)
        assert report.settled == 1, report

    def stop(self):
        if self.ledger.count("stopping"):
            return
        self.ledger.write("stopping")
        if self.dice.random() < 0.5:
            is_stopped = self.outbox.revoke(self.root, tenant=self.tenant)
        else:
            is_stopped = self.outbox.find_tasks(self.root, tenant=self.tenant).change("cancel", **OPERATOR).settled
        if is_stopped:
            self.ledger.write("stopped", children=self.children())
