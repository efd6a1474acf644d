"""Send a program with undos, stop and retry its tasks, and finally cancel whatever is left."""

import contextvars
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from outbox_core.engine.model.stored import StoredEffect
from outbox_core.tasks.states import task_state
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.workflows.driver import OPERATOR, KitDriver
from tests.workflows.interpreter import signature_of
from tests.workflows.undo.programs import ORDERING_KEY, STOPS

_ROUNDS = 20
_LONGEST_WAIT = timedelta(minutes=5)
_TICK = timedelta(seconds=0.25)
_ENDED = {"succeeded", "raised", "cancelled"}


class UndoDriver(KitDriver):
    """Each change is written to the ledger if it was accepted, with the states of all calls before it."""

    is_overlapping = False

    def run(self):
        self.send()
        self.follow("next")
        while self.actions:
            self.moment()
            self.pause()
        self.settle()
        for repair, *actions in self.program["repairs"]:
            self.act(repair)
            self.actions.extend(actions)
            self.pause()
            self.moment()
            self.settle()
        self.actions.clear()
        for _ in range(_ROUNDS):
            if left := [call for call, state in self.calls().items() if state not in _ENDED]:
                self.change("cancel", self.dice.choice(left))
                self.settle()
        self.follow("last")
        self.send_twin("last")
        self.settle()
        tasks = self.outbox.find_tasks(tenant=self.tenant)
        waiting = [effect.bot_id for effect in self.kit.effects() if effect.waits]
        self.ledger.write("end", waiting=waiting, failed=[task.name for task in tasks if task.state == "failed"])
        return self.ledger.read()

    def send(self):
        """A call with an id of its own would not be merged."""
        root = self.program["root"]
        own_id = {} if root["is_unique"] else {"task_id": self.root}
        self.root = signature_of(self.app, root).apply_async(tenant=self.tenant, **own_id).id
        self.ledger.write("sent", call=self.root)

    def send_twin(self, name):
        """Make another call with the unique key of the root."""
        if self.program["root"]["is_unique"]:
            self.ledger.write("twin sent", name=name)
            signature_of(self.app, {**self.program["root"], "twin": name}).apply_async(tenant=self.tenant)

    def follow(self, name):
        self.app.tasks["follower"].apply_async((name,), tenant=self.tenant, ordering_key=ORDERING_KEY)

    def calls(self):
        """Return the states of the program's own tasks, oldest first. `find_tasks` would double the time of a test."""
        tasks = map(StoredEffect, self.kit.outbox.twin.storage.documents("trigger_effects").values())
        return {task.task_id: str(task_state(task, self.kit.now)) for task in tasks if task.name.endswith("node")}

    def settle(self):
        """Run until only signals and distant deadlines are awaited. A task that polls for ever ends this too."""
        end = self.kit.now + _LONGEST_WAIT
        while True:
            self.work()
            due = self.outbox.tenant(self.tenant).part(MongoAdministeredEffects).next_due()
            if due is None or due > end:
                break
            self.kit.advance(max(due - self.kit.now, _TICK))
        self.ledger.write("quiet", states=self.calls())

    def on_step(self):
        latest = self.ledger.read()[-1]
        if latest["kind"] == "undo ended" and latest["call"] == self.root:
            contextvars.Context().run(self.send_twin, "during the undo")
        if not self.is_overlapping:
            super().on_step()

    def act(self, action):
        kind = action["kind"]
        if kind in {*STOPS, "discard"}:
            self.stop_one(action)
        elif kind in {"retry", "restart"}:
            self.change_one("retry", action, {"failed"}, from_start=kind == "restart")
        elif kind == "erase":
            self.change_one("erase", action, {"failed", *_ENDED})
        elif kind == "delay":
            self.kit.advance(timedelta(seconds=1))
        else:
            super().act(action)
        if self.in_step and action["is_overlapped"]:
            self.overlap()

    def stop_one(self, action):
        kind = action["kind"]
        options = {"without_undo": True} if action["without_undo"] and kind != "revoke" else {}
        if kind == "discard":
            self.change_one("cancel", action, {"failed"}, **options)
        else:
            self.change_one(kind, action, {"waiting", "running", "retrying", "suspended"}, **options)

    def change_one(self, how, action, states, **options):
        calls = [call for call, state in self.calls().items() if state in states]
        called = [call for call in calls if call != self.root]
        if self.root in calls and (action["is_of_root"] or not called):
            self.change(how, self.root, **options)
        elif called:
            self.change(how, called[int(action["draw"] * len(called))], **options)

    def change(self, how, call, **options):
        states = self.calls()
        if how == "revoke":
            is_accepted = self.outbox.revoke(call, tenant=self.tenant)
        else:
            is_accepted = self.outbox.find_tasks(call, tenant=self.tenant).change(how, **OPERATOR, **options).settled
        kind = how if is_accepted else f"refused {how}"
        self.ledger.write(kind, call=call, states=states, in_step=self.in_step, **options)

    def overlap(self):
        """Let another worker run for a second, while the current step is in progress."""
        self.ledger.write("overlap")
        self.is_overlapping = True
        try:
            with ThreadPoolExecutor(1) as worker:
                for _ in range(4):
                    worker.submit(self.work_beside).result()
                    self.kit.advance(_TICK)
        finally:
            self.is_overlapping = False

    def work_beside(self):
        """`settle_all` would wait for the current step."""
        while (report := self.kit.outbox.run_slice(self.tenant)) and report.claimed:
            pass
