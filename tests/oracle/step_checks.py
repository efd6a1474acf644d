"""Check a workflow's steps and signals against what its runs recorded."""


def step_violations(name, ran, seen):
    """`ran` lists the claims under which a step's function ran. It returns that number, and `seen` lists the results.

    An earlier claim may run it late, because a stalled worker does not know that it has lost its claim.
    """
    if len(set(seen)) != 1 or seen[0] not in ran:
        yield f"step {name} ran under the claims {ran}, and its results were {seen}"
    elif max(ran) > seen[0] or len(set(ran)) < len(ran):
        yield f"step {name} was stored under claim {seen[0]}, and ran under {ran}"


def signal_violations(acknowledged, row, seen):
    """Each acknowledged signal is stored once, and every run's waits take them in the order in which they were sent."""
    if (stored := len(row.get("signals", ()))) != len(acknowledged):
        yield f"{stored} signals are stored, and {len(acknowledged)} were acknowledged"
    if not seen or any(taken != acknowledged for taken in seen):
        yield f"the waits took {seen} instead of {acknowledged}"
