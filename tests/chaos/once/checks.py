"""Compare each task's result with its rows, its calls and the results of all its runs."""

from collections import Counter, defaultdict
from itertools import groupby

from tests.chaos.once.history import Phase

REPEATED = "tasks that ran more than once"
OVERLAPPED = "tasks whose runs overlapped"


def judge(results, rows, entries):
    """Return the figures and the violations. `results` has each payment's stored result, or None if it has none."""
    written = defaultdict(list)
    for payment, token in rows:
        written[payment].append(token)
    recorded = defaultdict(list)
    for entry in entries:
        recorded[entry.payment].append(entry)

    figures = Counter({"tasks": len(results), "rows": len(rows)})
    violations = []
    for payment in sorted({*results, *written, *recorded}):
        result = results.get(payment)
        calls = {one.run_id: one.token for one in recorded[payment] if one.phase == Phase.CALLED}
        progress = [one for one in recorded[payment] if one.phase != Phase.CALLED]
        returned = [one.token for one in progress if one.phase == Phase.COMMITTED]
        found = {"rows": written[payment], "calls": list(calls.values()), "results": list(set(returned))}
        for kind, tokens in found.items():
            if tokens != [result]:
                violations.append(f"{kind}: {payment} ended with {result!r}, but its {kind} have {tokens}")

        turns = [run_id for run_id, _ in groupby(one.run_id for one in progress)]
        runs = len(set(turns))
        figures["calls"] += len(calls)
        figures["runs"] += runs
        figures[REPEATED] += runs > 1
        figures[OVERLAPPED] += len(turns) > runs  # A run continued after another had started.
        figures["tasks that got a result in several runs"] += len(returned) > 1
    if not figures[REPEATED]:
        violations.append("faults: no task ran more than once, so nothing was tested")
    return figures, violations
