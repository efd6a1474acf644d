"""Generate workflows that receive signals, and run them. They write all that they do and see to a ledger."""

import random

from outbox_core import StepTimeoutError

NAMES = ("a", "b", "c")
ANONYMOUS = "anon"

_ACTIONS = {"send": 12, "ask": 3, "work": 3, "wait": 2, "retry": 3, "crash": 2, "stop": 0.4}
_READING_ALL = {
    "generations": [[{"kind": "drain", "names": NAMES, "timeout": 1, "close": False, "replies": ["value"]}]],
    "end": "return",
}


def generate(seed):
    """Return the scripts of the first calls, the limits, and what happens meanwhile.

    A script has the operations of a call and of each of its replacements, and says how the last of them ends.
    """
    dice = random.Random(seed)  # noqa: S311 - no secret
    closing = dice.choice([0, 0.7])

    def operation(kind):
        timeout = dice.choice([0, 0, 1, 3] if kind == "drain" else [None, None, 0, 1, 3])
        may_close = timeout is not None and kind != "wait_for"
        return {
            "kind": kind,
            "names": dice.sample(NAMES, 1 if kind == "wait_for" else dice.choice([1, 2, 3, 3])),
            "timeout": timeout,
            "close": may_close and dice.random() < (closing if kind == "drain" else closing / 7),
            "replies": dice.choice([[], ["value"], ["value"], ["error"], ["value", "error"]]),
        }

    def generation():
        kinds = ["receive", "wait_for", "fail", "sleep", "start", "reply_again"]
        chosen = dice.choices(kinds, [8, 2, 3, 1, 1, 1], k=dice.randint(1, 3 if is_entity else 6))
        if dice.random() < (0.4 if is_entity else 0.7):
            chosen += ["drain", *dice.choices(kinds, [1, 1, 3, 3, 1, 1], k=dice.randint(0, 4))]
        return list(map(operation, chosen))

    def script():
        generations = [generation() for _ in range(dice.choice([1, 1, 2, 3]))]
        if is_entity and dice.random() < 0.12:
            generations = [[operation("sleep")] * dice.randint(0, 1)]
        return {"generations": generations, "end": dice.choice(["return", "return", "throws", "undo"])}

    is_entity = seed % 3 > 0
    return {
        "seed": seed,
        "root": {"name": "entity" if is_entity else "workflow"},
        "scripts": [script() for _ in range(dice.randint(1, 4) if is_entity else 1)],
        "actions": dice.choices(list(_ACTIONS), list(_ACTIONS.values()), k=dice.randint(12, 32)),
        "races": dice.choice([0.01, 0.03, 0.07]),
        "has_sql": dice.random() < 0.4,
        "limits": {
            "MAX_SIGNALS": dice.choice([1, 2, 3, 4, 1_000, 1_000]),
            "MAX_SIGNAL_BYTES": dice.choice([1_500 if is_entity else 25, *[2**21] * 5]),
            "MAX_UNREAD": dice.choice([8, *[100_000] * 5]),
            "_FIRST_PAGE": dice.choice([1, 2, 16]),
        },
    }


def register(app, current):
    """`current` has the `program` and the `ledger` of the test that is running."""

    def perform(self, generation):
        call, ledger = self.request.id, current.ledger
        first = next((one for one in ledger.read() if one["kind"] == "run" and one["call"] == call), None)
        if first:
            script = first["script"]
        else:
            number = len({one["call"] for one in ledger.read() if one["kind"] == "run"})
            scripts = [] if ledger.count("kept") else current.program["scripts"]
            script = scripts[number] if number < len(scripts) else _READING_ALL
        ledger.write("run", call=call, generation=generation, script=script)
        Run(self.step, call, generation, ledger, child).perform(script["generations"][generation])
        is_last = generation + 1 == len(script["generations"])
        ledger.write("finished", call=call, is_last=is_last)
        if not is_last:
            raise self.replace(self.s(generation + 1))
        if script["end"] == "undo":
            self.step.add_undo("last", undo.si())
            self.step.run("last", int)
            raise ArithmeticError
        if script["end"] == "throws":
            raise KeyError

    options = {"bind": True, "shared": False, "throws": (KeyError,)}
    app.task(name="workflow", **options)(perform)
    app.task(name="entity", unique_key=lambda _generation: "one", unique_until="finished", **options)(perform)

    @app.task(name="undo", shared=False)
    def undo():
        pass

    @app.task(name="child", bind=True, shared=False)
    def child(self):
        self.step.sleep("nap", 2)
        current.ledger.write("child", task_id=self.request.id)


class Run:
    """One run of a call. A step is noted as its call, its generation and its name.

    A signal is known by its value. That is also its id, unless it begins with ANONYMOUS.
    """

    def __init__(self, step, call, generation, ledger, child):
        self.step = step
        self.call = call
        self.generation = generation
        self.ledger = ledger
        self.child = child

    def note(self, kind, name, **fields):
        self.ledger.write(kind, call=self.call, step=(self.call, self.generation, name), **fields)

    def perform(self, operations):
        for position, operation in enumerate(operations):
            getattr(self, operation["kind"])(f"step {position}", operation)

    def wait(self, name, operation, take):
        self.note("reached", name, operation=operation)
        try:
            value, signal_id = take()
        except BaseException:
            self.note("left", name)
            raise
        self.note("saw", name, value=value, signal_id=signal_id, operation=operation)
        for kind in operation["replies"] if signal_id else ():
            self.reply(f"{name} {kind}", value, signal_id, kind)
        return value

    def receive(self, name, operation):
        def take():
            signal = self.step.receive(name, operation["names"], operation["timeout"], close=operation["close"])
            assert signal is None or signal.value == signal.id or signal.value.startswith(ANONYMOUS)
            return (signal.value, signal.id) if signal else (None, None)

        return self.wait(name, operation, take)

    def wait_for(self, name, operation):
        """Its step has the name of the signal, so a generation's later ones are numbered."""

        def take():
            try:
                value = self.step.wait_for(operation["names"][0], operation["timeout"])
            except StepTimeoutError:
                return None, None
            return value, None if value.startswith(ANONYMOUS) else value

        self.wait(name, operation, take)
        self.step.run(f"after {name}", int)  # This stores a timeout as caught.

    def drain(self, name, operation):
        for count in range(20):
            if not self.receive(f"{name}.{count}", operation):
                break

    def reply(self, name, value, signal_id, kind):
        """Every reply differs from the earlier ones, also from those of the same step before a restart."""
        text = f"{self.call} {self.generation} {name} after {self.ledger.count('retried', call=self.call)} retries"
        self.note("replying", name, signal=value, answer=[kind, text])
        self.step.reply(signal_id, **{kind: text})
        self.note("replied", name, signal=value, answer=[kind, text])

    def reply_again(self, name, _operation):
        """Answer the last signal of the replaced task."""
        seen = [one for one in self.ledger.read() if one["kind"] == "saw" and one["call"] == self.call]
        if earlier := [one for one in seen if one["signal_id"] and one["step"][1] < self.generation]:
            self.reply(name, earlier[-1]["value"], earlier[-1]["signal_id"], "value")

    def fail(self, name, _operation):
        def work():
            if not self.ledger.count("failed", step=(self.call, self.generation, name)):
                self.note("failed", name)
                raise OSError(name)

        self.step.run(name, work)

    def sleep(self, name, _operation):
        self.step.sleep(name, 1)

    def start(self, name, _operation):
        self.note("started", name, task_id=self.step.call(name, self.child.s(), wait=False))
