"""Workflows that add undos, and a record of the undos that have run."""

from tests.workflows.releases import Service


class DeclinedError(Exception):
    pass


class Trips(Service):
    """`undone` has the name and the step's result of each undo that has run."""

    def __init__(self, flows, **options):
        super().__init__(flows, **{"throws": (DeclinedError,), **options})
        self.undone = []
        self.undo = self.define("release", self._release)

    def define(self, name, function, **options):
        def run(task, *args):
            return function(task.step, *args) if options.get("has_steps") else function(*args)

        run.__name__ = name
        own = {key: value for key, value in options.items() if key != "has_steps"}
        return type(self.flows.app).task(self.flows.app, run, name=name, bind=True, shared=False, **own)

    def _release(self, result, name):
        self.undone.append((name, result))
        if name == "broken":
            raise OSError(name)

    def book(self, step, name, **options):
        step.add_undo(name, self.undo.s(name), **options)
        return step.run(name, lambda: f"{name}-17")

    def settle(self):
        """Run everything that waits for a time, such as an undo that checks for running tasks."""
        for _ in range(4):
            self.flows.work()
            effects = self.outbox.store.database["trigger_effects"]
            now = self.outbox.store.maintenance.now()
            effects.update_many(
                {"state": "pending", "bot_id": "outbox.undo", "waits_for": None}, {"$set": {"not_before": now}}
            )
        self.flows.work()

    def unfinished(self):
        effects = self.outbox.store.database["trigger_effects"]
        return [one["bot_id"] for one in effects.find({"state": {"$nin": ["done", "failed"]}})]


def raising(error):
    def function(*_):
        raise error

    return function


def waiting(step):
    step.wait_for("go")
