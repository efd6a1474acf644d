"""Generate the releases of a workflow, and the order in which they are deployed, from a seed.

A release is a block: a list of operations, which are plain data. The names of steps repeat only in loops. An operation
keeps its `id` when it is renamed or moved.
"""

import random
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import count, product

OLD, NEW, CLEANED = range(3)
"""The releases. The third is the second without its patches."""

WAITS = ("sleep", "wait_for", "call")
_BLOCKS = ("handler", "then", "else", "body", "waiting", "working")
_AROUND_A_WAIT = list(product((None, "run", "sleep"), ("early", "late"), WAITS))


@dataclass(frozen=True)
class Plan:
    """`style` is "unchanged", "unpatched", "patched" or "shortened".

    A call replaces itself until it has run `rounds` times.
    With `allows_return`, the app allows `step-not-reached`. Without `retry_steps`, the task opts out of that default.
    With `resumes`, all workers are replaced at once, and the calls resume "early" or "late", after their waits.
    `calls_by` says how each release makes a call: by "call", by a start and its "get", or with a "receive" between.
    """

    seed: int
    style: str
    releases: tuple
    deploys: tuple
    is_async: bool
    rounds: int
    allows_return: bool = False
    retry_steps: bool = False
    resumes: str = ""
    calls_by: tuple = ("call",) * 3


def generate(seed, *, allows_return=False):
    plan = replace(_Generator(seed).plan(), allows_return=allows_return, retry_steps=seed % 3 == 0)
    if seed % 12 in {4, 6}:
        return _around_a_failure(plan)
    return _around_a_wait(plan) if seed % 2 else plan


def with_started_calls(plan):
    """Make the releases start their calls. Changing a call into a start and its `get`, or back, changes no path."""
    dice = random.Random(f"started {plan.seed}")  # noqa: S311 - no secret
    choices = [("receive",) * 3, ("receive",) * 3, ("get",) * 3, ("call", "get", "get"), ("get", "call", "call")]
    return replace(plan, calls_by=dice.choice(choices))


def has_calls(plan):
    return any(one["kind"] == "call" for block, _ in _blocks_of(plan.releases[OLD]) for one in block)


def _around_a_failure(plan):
    """Return a plan whose new release ends before a step that fails, and perhaps before a finished step too."""
    generator = _Generator(plan.seed)
    dice = generator.dice
    old = [generator.step("run", 2) | {"failure": failure} for failure in (None, None, dice.choice(("retry", "fail")))]
    new = old[: dice.choice((1, 1, 2))]
    plan = replace(plan, style="shortened", releases=(old, new, new), deploys=dice.choice(((NEW,), (NEW, OLD))))
    return replace(plan, resumes="late")


def _around_a_wait(plan):
    """Return a plan whose new release lacks a wait, and may differ next to it. Few other plans decide about a hold."""
    generator = _Generator(plan.seed)
    dice = generator.dice
    before = generator.step("run", 2) | {"failure": None}
    following, resumes, kind = _AROUND_A_WAIT[plan.seed // 2 % len(_AROUND_A_WAIT)]
    wait = generator.step(kind, 2) | {"seconds": 90, "failure": "catch" if kind == "wait_for" else None, "handler": []}
    after = [generator.step(following, 2)] if following else []
    old = [before, wait, *after]
    new = [generator.changed(before) if dice.random() < 0.3 else before, *after]
    plan = replace(plan, style="unpatched", releases=(old, new, new), deploys=dice.choice(((NEW,), (NEW, OLD))))
    return replace(plan, resumes=resumes, rounds=dice.choice((1, 1, 1, 2)))


def _blocks_of(block, *, may_wait=True):
    """Yield a block and those inside it, each with whether it may have a wait."""
    yield block, may_wait
    for operation in block:
        for key in _BLOCKS:
            if key in operation:
                yield from _blocks_of(operation[key], may_wait=may_wait and key != "working")


def _resolved(block, side):
    """Return a block in which each patch is replaced by its "old" or its "new" side."""
    result = []
    for operation in block:
        if operation["kind"] == "patch":
            result += _resolved(operation[side], side)
        else:
            result.append(operation | {key: _resolved(operation[key], side) for key in _BLOCKS if key in operation})
    return result


def patches_in(operation):
    """Yield the names of the patches in an operation."""
    if operation["kind"] == "patch":
        yield operation["name"]
    for key in (*_BLOCKS, "old", "new"):
        for inner in operation.get(key, ()):
            yield from patches_in(inner)


def _patch(name, old, new):
    return {"kind": "patch", "name": name, "old": old, "new": new}


class _Generator:
    def __init__(self, seed):
        self.dice = random.Random(seed)  # noqa: S311 - no secret
        self.seed = seed
        self.numbers = count(1)
        self.is_async = self.dice.random() < 0.3

    def plan(self):
        style = self.dice.choice(("unchanged", "unpatched", "unpatched", "patched", "patched", "patched"))
        patched = self.block(0, self.dice.randint(1, 3))
        patched.insert(self.dice.randint(0, len(patched)), self.step(self.dice.choice(WAITS), 1))
        for number in range(0 if style == "unchanged" else self.dice.randint(1, 3)):
            self.edit(patched, f"patch{self.dice.randint(0, number)}")
        old, new = _resolved(patched, "old"), _resolved(patched, "new")
        deploys = [(NEW,), (NEW,), (NEW, OLD), (NEW, OLD, NEW)]
        if style == "patched":
            deploys.append((NEW, CLEANED))
        releases = (old, patched if style == "patched" else new, new)
        return Plan(self.seed, style, releases, self.dice.choice(deploys), self.is_async, self.dice.choice((1, 1, 2)))

    # The first release

    def block(self, depth, size, *, may_wait=True, in_branch=False):
        return [self.operation(depth, may_wait=may_wait, in_branch=in_branch) for _ in range(size)]

    def operation(self, depth, *, may_wait, in_branch):
        kinds = ["run"] * 4 + list(WAITS) * may_wait
        if depth < 2:
            kinds += ["if", "loop", "loop"] + ["gather"] * 4 * (self.is_async and not in_branch)
        kind = self.dice.choice(kinds)

        def inner(**changes):
            options = {"may_wait": may_wait, "in_branch": in_branch} | changes
            return self.block(depth + 1, self.dice.randint(1, 2), **options)

        if kind == "if":
            return {"kind": kind, "threshold": self.dice.randint(1, 4), "then": inner(), "else": inner()[1:]}
        if kind == "loop":
            body = inner() + ([self.step(self.dice.choice(WAITS), 2)] if may_wait and self.dice.random() < 0.6 else [])
            return {"kind": kind, "times": 2, "body": body}
        if kind == "gather":  # A task waits for one thing at a time, so only one branch has waits.
            branches = {"waiting": inner(in_branch=True), "working": inner(in_branch=True, may_wait=False)}
            if self.dice.random() < 0.6:
                branches["waiting"].append(self.step(self.dice.choice(WAITS), 2))
            return {"kind": kind, "order": self.dice.sample(sorted(branches), 2), **branches}
        return self.step(kind, depth, may_wait=may_wait, in_branch=in_branch)

    def step(self, kind, depth, *, may_wait=False, in_branch=True):
        """`failure` says what the task does if the step fails, which it does at most once."""
        name = f"{kind}{next(self.numbers)}"
        step = {"kind": kind, "id": name, "name": name, "failure": None}
        if kind == "run":
            failures = [None] * 5 + ["retry", "retry", "catch", "fail"] + ["back off"] * may_wait
            step["failure"] = self.dice.choice(failures)
        elif kind == "wait_for":
            step["seconds"] = self.dice.choice((None, 90))
            step["failure"] = "catch" if step["seconds"] else None
        else:
            step["seconds"] = self.dice.choice((30, 90))
            step["failure"] = self.dice.choice((None, None, "catch")) if kind == "call" else None
        if step["failure"] == "catch":
            size = self.dice.randint(0, 1) * (depth < 2)
            step["handler"] = self.block(2, size, may_wait=may_wait, in_branch=in_branch)
        return step

    # The second release

    def edit(self, release, name):
        """Put a patch in one of the release's blocks. A move puts it in two places."""
        block, may_wait = self.dice.choice([(release, True), *_blocks_of(release)])
        places = [at for at, operation in enumerate(block) if operation["kind"] != "patch"]
        how = self.dice.choice(("add", "remove", "change", "move")) if places else "add"
        if how == "add":
            added = self.step(self.dice.choice(("run",) * 3 + WAITS * may_wait), 2)
            block.insert(self.dice.randint(0, len(block)), _patch(name, [], [added]))
            return
        at = self.dice.choice(places)
        old = block[at]
        block[at] = _patch(name, [old], [self.changed(deepcopy(old))] if how == "change" else [])
        if how == "move":
            block.insert(self.dice.randint(0, len(block)), _patch(name, [], [deepcopy(old)]))

    def changed(self, operation):
        """Rename a step, or change a condition, a loop's length or the order of branches."""
        kind = operation["kind"]
        if kind == "if":
            return operation | {"threshold": (operation["threshold"] + self.dice.randint(1, 5)) % 6}
        if kind == "loop":
            return operation | {"times": operation["times"] + self.dice.choice((-1, 1))}
        if kind == "gather":
            return operation | {"order": operation["order"][::-1]}
        return operation | {"name": f"{operation['name']}-renamed"}
