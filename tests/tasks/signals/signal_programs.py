"""Generate workflows that receive signals, and run them. They write all that they do and see to a ledger."""

import random

from outbox_core import StepTimeoutError

NAMES = ("a", "b", "c")
SENDERS = ("ada", "bob", "eve")

_ACTIONS = {"send": 12, "ask": 3, "work": 3, "wait": 2, "retry": 3, "crash": 2, "stop": 0.3}


def generate(seed):
    """Return the operations of a call and of each of its replacements, and what happens to them meanwhile."""
    dice = random.Random(seed)  # noqa: S311 - no secret

    def operation(kind):
        timeout = dice.choice([0, 0, 1, 3] if kind == "drain" else [None, None, 0, 1, 3])
        return {
            "kind": kind,
            "names": dice.sample(NAMES, 1 if kind == "wait_for" else dice.choice([1, 2, 3, 3])),
            "timeout": timeout,
            "close": timeout is not None and kind != "wait_for" and dice.random() < (0.7 if kind == "drain" else 0.1),
            "replies": dice.choice([[], ["value"], ["value"], ["error"], ["value", "error"]]),
        }

    def generation():
        kinds = ["receive", "wait_for", "fail", "sleep", "start", "reply_again"]
        chosen = dice.choices(kinds, [8, 2, 3, 1, 1, 1], k=dice.randint(1, 6))
        if dice.random() < 0.7:
            chosen += ["drain", *dice.choices(kinds, [1, 1, 3, 3, 1, 1], k=dice.randint(0, 4))]
        return list(map(operation, chosen))

    generations = [generation() for _ in range(dice.choice([1, 1, 2, 3]))]
    kinds = dice.choices(list(_ACTIONS), list(_ACTIONS.values()), k=dice.randint(12, 40))
    return {
        "seed": seed,
        "root": {"name": "entity"},
        "generations": generations,
        "actions": kinds,
        "races": dice.choice([0.01, 0.03, 0.07]),
    }


def register(app, current):
    """`current` has the `program` and the `ledger` of the test that is running."""

    @app.task(name="entity", bind=True, shared=False)
    def entity(self, generation):
        generations = current.program["generations"]
        Run(self.step, generation, current.ledger, child).perform(generations[generation])
        is_last = generation + 1 == len(generations)
        current.ledger.write("finished", is_last=is_last)
        if not is_last:
            raise self.replace(self.s(generation + 1))

    @app.task(name="child", bind=True, shared=False)
    def child(self, step):
        self.step.sleep("nap", 2)
        current.ledger.write("child", step=step, task_id=self.request.id)


class Run:
    """One run of the entity. A step is noted as its generation and its name, and a signal's value is its id."""

    def __init__(self, step, generation, ledger, child):
        self.step = step
        self.generation = generation
        self.ledger = ledger
        self.child = child

    def note(self, kind, name, **fields):
        self.ledger.write(kind, step=(self.generation, name), **fields)

    def perform(self, operations):
        self.ledger.write("run", generation=self.generation)
        for position, operation in enumerate(operations):
            getattr(self, operation["kind"])(f"step {position}", operation)

    def wait(self, name, operation, take):
        self.note("reached", name, operation=operation)
        try:
            signal_id = take()
        except BaseException:
            self.note("left", name)
            raise
        self.note("saw", name, value=signal_id, operation=operation)
        for kind in operation["replies"] if signal_id else ():
            self.reply(f"{name} {kind}", signal_id, kind)
        return signal_id

    def receive(self, name, operation):
        def take():
            signal = self.step.receive(name, operation["names"], operation["timeout"], close=operation["close"])
            assert signal is None or signal.value == signal.id
            return signal and signal.id

        return self.wait(name, operation, take)

    def wait_for(self, name, operation):
        """Its step has the name of the signal, so a generation's later ones are numbered."""

        def take():
            try:
                return self.step.wait_for(operation["names"][0], operation["timeout"])
            except StepTimeoutError:
                return None

        self.wait(name, operation, take)
        self.step.run(f"after {name}", int)  # This stores a timeout as caught.

    def drain(self, name, operation):
        for count in range(20):
            if not self.receive(f"{name}.{count}", operation):
                break

    def reply(self, name, signal_id, kind):
        """Every reply differs from the earlier ones, also from those of the same step before a restart."""
        text = f"{self.generation} {name} after {self.ledger.count('retried')} retries"
        self.note("replying", name, signal=signal_id, answer=[kind, text])
        self.step.reply(signal_id, **{kind: text})
        self.note("replied", name, signal=signal_id, answer=[kind, text])

    def reply_again(self, name, _operation):
        """Answer the last signal of the replaced task."""
        seen = [one for one in self.ledger.read() if one["kind"] == "saw" and one["step"][0] < self.generation]
        if signal_id := next((one["value"] for one in reversed(seen) if one["value"]), None):
            self.reply(name, signal_id, "value")

    def fail(self, name, _operation):
        def work():
            if not self.ledger.count("failed", step=(self.generation, name)):
                self.note("failed", name)
                raise OSError(name)

        self.step.run(name, work)

    def sleep(self, name, _operation):
        self.step.sleep(name, 1)

    def start(self, name, _operation):
        self.note("started", name, task_id=self.step.call(name, self.child.s([self.generation, name]), wait=False))
