"""Add undos, deadlines and more ways of stopping to the generated programs of `tests.workflows.programs`.

An operation's `undo` is added before it, and its `drops` names an earlier operation whose undo is dropped before that.
"""

import random

from tests.workflows.programs import generate, nodes_of, steps_of

STOPS = ("revoke", "cancel", "terminate")
ORDERING_KEY = "order"
_REPAIRS = ("retry", "retry", "restart", "restart", "signal", "discard", "erase")
"""What is done when nothing more can run. The action that is paired with it meets the work that follows."""
_ACTIONS = (*STOPS, *STOPS, *_REPAIRS[1:], "crash", "crash", "delay")


def with_undos(seed, *, starts_calls=False):
    dice = random.Random(f"undos {seed}")  # noqa: S311 - no secret
    seeds = range(8 * seed, 8 * seed + 8, 2)  # These have neither events nor limits.
    roots = [generate(one, starts_calls=starts_calls)["root"] for one in seeds]
    root = next((one for one in roots if one["operations"][0]["kind"] == "call"), roots[0])
    nodes = list(nodes_of(root))
    is_retryable = dice.random() < 0.45
    for node in nodes:
        for operation in node["operations"]:
            _add_undo(dice, operation, on_failure=not is_retryable or dice.random() < 0.4)
    continuing = {_last_of(node["replacement"])["name"] for node in nodes if "replacement" in node}
    for node in nodes:
        if node["name"] not in continuing:
            _add_drops(dice, node, [])
            node["options"] = {"deadline": dice.choice((1, 2, 5, 3600))} if dice.random() < 0.2 else {}
    root["options"]["ordering_key"] = ORDERING_KEY
    has_deadline = any("deadline" in node.get("options", {}) for node in nodes)
    root["is_unique"] = seed % 2 == 1 and not has_deadline and "replacement" not in root
    actions = [_action(dice, _ACTIONS) for _ in range(dice.randint(0, 5))]
    repairs = [[_action(dice, _REPAIRS), _action(dice, _ACTIONS)] for _ in range(dice.randint(1, 4))]
    return {"seed": seed, "root": root, "after": None, "actions": actions, "repairs": repairs}


def with_own_undos(program):
    """Pass `undo=` to most calls that may have one, and delay some, so that they are stopped before their first run.

    The oracle knows such an undo by the name of its node, which is also the id of the call.
    """
    dice = random.Random(f"own undos {program['seed']}")  # noqa: S311 - no secret
    operations = [operation for node in nodes_of(program["root"]) for operation in node["operations"]]
    called = [operation["canvas"] for operation in operations if "name" in operation.get("canvas", ())]
    for node in (program["root"], *called):
        if dice.random() < 0.8:
            plan = {"on_failure": True, "raises": False, "sleeps": dice.choice((0, 0.3))}
            undo = {"task": "undo", "args": [None, node["name"], node["name"], plan], "kwargs": {}, "options": {}}
            node |= {"undo": plan, "own_id": True, "is_unique": False}
            node["options"] |= {"undo": undo, "countdown": dice.choice((0, 0.5, 1.5))}
    for operation in operations:
        if operation["kind"] == "call" and "undo" not in operation:
            operation["propagate"] = dice.random() < 0.5
        for step in steps_of(operation):
            if dice.random() < 0.3:
                step["using"] = {"max_retries": dice.randint(0, 2)}
    return program


def step_name(operation):
    """All plain steps share a name, so that an undo must pair with the next use of it."""
    return {"step": "work", "wait": "go"}.get(operation["kind"], operation["name"])


def _last_of(replacement):
    return replacement["chain"][-1] if "chain" in replacement else replacement


def _add_undo(dice, operation, *, on_failure):
    if operation["kind"] == "step":
        operation["throws"] = dice.random() < 0.25
        operation["fails"] *= dice.random() < 0.6
    if operation["kind"] not in {"overlap", "receive", "get", "revoke"} and dice.random() < 0.7:
        operation["undo"] = {
            "on_failure": on_failure,
            "raises": dice.random() < 0.15,
            "sleeps": dice.choice((0, 0, 0.3, 1)),
            "is_awaited": dice.random() < 0.5,
        }


def _add_drops(dice, node, held):
    """`held` lists the operations whose undos the node inherits. Few chains replace a task that holds any."""
    for operation in node["operations"]:
        if held and dice.random() < 0.2:
            name = step_name(dice.choice(held))
            dropped = [one for one in held if step_name(one) == name][-1]
            held.remove(dropped)
            operation["drops"] = {"operation": dropped["name"], "name": name}
        if "undo" in operation:
            held.append(operation)
    if "replacement" in node:
        last = _last_of(node["replacement"])
        if held and dice.random() < 0.9:
            node["replacement"] = last
        _add_drops(dice, last, held)


def _action(dice, kinds):
    """`draw` selects the task. With `is_overlapped`, another worker runs before the current step ends."""
    return {
        "kind": dice.choice(kinds),
        "after": dice.randint(0, 3),
        "draw": dice.random(),
        "is_of_root": dice.random() < 0.4,
        "without_undo": dice.random() < 0.12,
        "is_overlapped": dice.random() < 0.6,
    }
