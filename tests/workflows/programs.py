"""Generate small programs from a seed. A program is plain data, and the tasks in `interpreter` run it.

A node is one task: a list of operations, and perhaps a replacement. A canvas is a node, or a chain, group or chord of
canvases. Every node and every operation has a name that is unique in its program.

A `get` and a `revoke` name the `start` of their `call`, and a `receive` those of its `calls`.
"""

import random
from itertools import count

MAX_RETRIES = 2
HANDLING = ("none", "none", "catch", "wrap", "undo")
"""What a task does with an operation's exception: nothing, go on, raise another, or run a step and raise it again."""

_STEP_OPTIONS = (
    {"retry_backoff": True, "retry_jitter": False},
    {"default_retry_delay": 0.1, "result_type": True},
    {"soft_time_limit": 60},
)

LIMIT_RATE, LIMIT_BURST = 4, 3
SUBSCRIBERS = ("on_ordered", "on_debounced")


def generate(seed, *, starts_calls=False):
    generator = _Generator(seed)
    program = generator.program()
    if starts_calls:
        generator.add_started_calls(program)
    if seed % 4 == 1:
        return _with_events(program)
    return _with_limit(program) if seed % 4 == 3 else program


def with_retry_steps(program):
    """Give each node `retry_steps`, and make it read `step.now()`. More nodes retry, and handlers fail too."""
    dice = random.Random(f"retry_steps {program['seed']}")  # noqa: S311 - no secret
    for node in (*nodes_of(program["root"]), *nodes_of(program["after"])):
        node["retry_steps"] = True
        node["retries"] |= dice.random() < 0.6
        for operation in node["operations"]:
            operation["handler_fails"] = dice.choice((0, 1, MAX_RETRIES)) * node["retries"]
            if operation["kind"] == "step" and dice.random() < 0.25:
                operation["fails"] = MAX_RETRIES + dice.randint(1, 2)
    return program


def with_step_options(program, nodes=None):
    """Make these nodes, or all, use `step.using`, `set_progress` and `propagate=False`, and fail at a timeout.

    A node that `postpones` ends that run of its own after it has set its first progress, as an early end of a replay.
    """
    dice = random.Random(f"step options {program['seed']}")  # noqa: S311 - no secret
    for node in nodes or (*nodes_of(program["root"]), *nodes_of(program["after"])):
        node["has_progress"] = True
        node["postpones"] = dice.choice((0, 2, 3))
        for operation in node["operations"]:
            if operation["kind"] == "call":
                operation["propagate"] = dice.random() < 0.6
            for step in steps_of(operation):
                if dice.random() < 0.6:
                    step["using"] = {"max_retries": dice.randint(0, 3), **dice.choice(_STEP_OPTIONS)}
                    step["fails"] = dice.choice((0, 1, 2, 4, 9))
        if dice.random() < 0.15:
            wait = {"kind": "wait", "name": f"{node['name']}-wait", "timeout": 1, "handling": "catch"}
            node["operations"].append({**wait, "gives_up": True})
    return program


def steps_of(operation):
    return [operation] if operation["kind"] == "step" else operation.get("steps", [])


def _with_events(program):
    """Publish events for an ordered and a debounced subscriber. Some roll back, and an operator may pause either."""
    dice = random.Random(f"events {program['seed']}")  # noqa: S311 - no secret
    for number in range(dice.randint(3, 6)):
        event = {"name": f"p{program['seed']}-e{number}", "fails": dice.choice((0, 0, 1)), "after": dice.randint(0, 2)}
        event |= {"kind": "event", "sql": dice.random() < 0.4, "commits": dice.random() < 0.8}
        event["toggles"] = dice.choice((None, None, None, *SUBSCRIBERS))
        program["actions"].insert(dice.randint(0, len(program["actions"])), event)
    return program


def _with_limit(program):
    """Put most nodes under one shared limit, which some of them hold in their first run, and so may an operator."""
    dice = random.Random(f"limit {program['seed']}")  # noqa: S311 - no secret
    for node in (*nodes_of(program["root"]), *nodes_of(program["after"])):
        node["limited"] = dice.random() < 0.8
        node["holds"] = dice.choice((0, 0, 1, 3)) * node["limited"]
    hold = {"kind": "hold", "after": dice.randint(0, 3), "draw": dice.random()}
    program["actions"].insert(dice.randint(0, len(program["actions"])), hold)
    return {**program, "limited": True}


class _Generator:
    def __init__(self, seed):
        self.dice = random.Random(seed)  # noqa: S311 - no secret
        self.seed = seed
        self.numbers = count(1)
        self.budget = self.dice.randint(2, 7)

    def name(self, kind):
        return f"p{self.seed}-{kind}{next(self.numbers)}"

    def chance(self, probability):
        return self.dice.random() < probability

    def program(self):
        root = self.node(0, is_root=True)
        after = self.node(2) if self.chance(0.3) else None
        calls = [self.keyed_call() for _ in range(self.dice.choice((0, 0, 3, 6)))]
        actions = [*calls, *(self.action() for _ in range(self.dice.randint(0, 5)))]
        self.dice.shuffle(actions)
        return {"seed": self.seed, "root": root, "after": after, "actions": actions}

    def node(self, depth, *, is_root=False):
        """Only a root, and what replaces it, waits for signals."""
        self.budget -= 1
        node = {
            "name": self.name("n"),
            "async": self.chance(0.25),
            "retries": self.chance(0.5),
            "own_id": not is_root and self.chance(0.3),
            "ignores": depth > 0 and not is_root and self.chance(0.05),
            "operations": [self.operation(depth, is_root) for _ in range(self.dice.randint(1, 4 if is_root else 2))],
        }
        if self.budget > 0 and self.chance(0.3):
            last = {**self.node(depth, is_root=is_root), "own_id": False}
            node["replacement"] = {"chain": [self.node(2), last]} if self.chance(0.4) else last
        return node

    def operation(self, depth, is_root):
        kinds = ["step"] * 5 + ["overlap", "sleep"] + ["wait"] * 2 * is_root
        kinds += ["call"] * 4 if depth < 2 and self.budget > 0 else []
        kind = self.dice.choice(kinds)
        operation = {"kind": kind, "name": self.name(kind), "handling": self.dice.choice(HANDLING)}
        if kind == "step":
            operation |= {"fails": self.dice.choice((0, 0, 0, 1, 2, 4)), "unstorable": self.chance(0.06)}
        elif kind == "overlap":
            steps = [{"name": self.name("part"), "fails": self.dice.choice((0, 0, 1))} for _ in range(2)]
            operation |= {"steps": steps, "handling": "none"}
        elif kind == "sleep":
            operation["seconds"] = self.dice.choice((-5, 0.2, 1))
        elif kind == "wait":
            operation |= {"timeout": self.dice.choice((None, 1)), "handling": "catch"}
        else:
            operation["canvas"] = self.canvas(depth + 1)
        return operation

    def canvas(self, depth, kinds=("chain", "group", "chord")):
        if self.budget < 2 or not kinds or self.chance(0.4):
            return self.node(depth)
        kind = self.dice.choice(kinds)
        if kind == "chain":
            return {"chain": [self.node(depth), self.node(depth)]}
        inner = ("chain", "chord") if len(kinds) == 3 else ()
        members = [self.canvas(depth, inner), self.canvas(depth, inner)]
        return {"group": members} if kind == "group" else {"chord": members, "body": self.node(depth)}

    def add_started_calls(self, program):
        """Start most calls instead, add some that race with them, and send more signals."""
        continuing = [program["root"]]
        while replacement := continuing[-1].get("replacement"):
            continuing.append(replacement.get("chain", [replacement])[-1])
        for node in list(nodes_of(program["root"])):
            operations, is_root = node["operations"], node in continuing
            for operation in operations:
                if operation["kind"] == "call" and self.chance(0.8):
                    operation |= {"kind": "start", "handling": "none"}
            for _ in range(self.dice.randint(1, 2) if node is program["root"] else self.chance(0.25)):
                canvas = {"group": [self.racer(), self.racer()]} if self.chance(0.25) else self.racer()
                operations.insert(self.dice.randint(0, len(operations)), self.use("start", canvas=canvas))
            self.use_started_calls(operations, takes_signals=is_root)
            node["ignores_last"] = not is_root and self.chance(0.1)
        for _ in range(self.dice.randint(0, 2)):
            program["actions"].insert(0, self.action() | {"kind": "signal"})

    def racer(self):
        self.budget = 0
        node = self.node(2)
        node["operations"].insert(0, self.use("sleep", seconds=self.dice.choice((-5, 0.2, 0.6, 1.5))))
        return node

    def use(self, kind, **fields):
        return {"kind": kind, "name": self.name(kind), "handling": "none", **fields}

    def use_started_calls(self, operations, *, takes_signals):
        """A call with two `get`s never ends its task, because no retry may change what the first has returned."""
        for start in [one for one in operations if one["kind"] == "start"]:
            place, call = operations.index(start), start["name"]
            earlier = [one["name"] for one in operations[:place] if one["kind"] == "start"]
            uses = []
            for _ in range(self.dice.choice((0, 1, 1, 2))):
                calls = [call, *(one for one in earlier if self.chance(0.7))]
                self.dice.shuffle(calls)
                timeout, signals = self.dice.choice((None, None, 0, 0.4, 1)), takes_signals and self.chance(0.5)
                uses.append(self.use("receive", calls=calls, signals=signals, timeout=timeout))
            if is_revoked := self.chance(0.25):
                uses.append(self.use("revoke", call=call, terminate=self.chance(0.3)))
            gets = self.dice.choice((0, 0, 1, 1, 1, 2))
            for _ in range(gets):
                handling = self.dice.choice(HANDLING) if gets == 1 else "catch"
                uses.append(self.use("get", call=call, propagate=self.chance(0.6), handling=handling))
                if is_revoked and handling != "catch":  # No retry runs the call again, so only new code helps.
                    uses[-1] |= {"handling": "catch", "gives_up": True}
            for use in uses:
                place = self.dice.randint(place + 1, len(operations))
                operations.insert(place, use)

    def keyed_call(self):
        return {
            "kind": self.dice.choice(("ordered", "unique", "debounced")),
            "name": self.name("c"),
            "sql": self.chance(0.4),
            "countdown": self.dice.choice((0, 0, 0, 8)),
            "fails": self.dice.choice((0, 0, 1)),
            "after": self.dice.randint(0, 3),
        }

    def action(self):
        """`after` counts the steps that begin, or the pauses of the driver, since the previous action."""
        kinds = ("signal", "signal", "retry", "retry", "crash", "shutdown", "revoke", "cancel", "terminate")
        return {"kind": self.dice.choice(kinds), "after": self.dice.randint(0, 4), "draw": self.dice.random()}


def open_calls(node):
    """Return the `start`s that a node neither awaits nor revokes."""
    collected = {operation.get("call") for operation in node["operations"]}
    return [one for one in node["operations"] if one["kind"] == "start" and one["name"] not in collected]


def nodes_of(canvas, *, with_called=True):
    """Yield the nodes of a canvas, with those that they call or are replaced by."""
    if canvas is None:
        return
    if "name" not in canvas:
        for member in [*canvas.get("chain", canvas.get("group", canvas.get("chord"))), canvas.get("body")]:
            yield from nodes_of(member, with_called=with_called)
        return
    yield canvas
    for operation in canvas["operations"] if with_called else ():
        yield from nodes_of(operation.get("canvas"))
    yield from nodes_of(canvas.get("replacement"), with_called=with_called)
