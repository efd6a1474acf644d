"""Check that a run is interrupted, overlaps its repeat, or loses its lease or an attempt only where a fault allows it.

A fault of MongoDB or of the broker allows none of these, except as `with_departures` and `is_transactional` describe.
"""

from collections import defaultdict
from dataclasses import replace
from itertools import combinations
from math import inf

from outbox_core.common.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME

_ISOLATING = {"pause-worker", "pause-child", "partition-worker"}
"""The faults during which a run can continue without its lease."""

_STOPPING_RENEWAL = {"kill-worker", "kill-main", "shift-worker", "pause-worker", "partition-worker", "shutdown"}
_USING_AN_ATTEMPT = {"retry", "fail"}
_UNCLEAR_CLAIM_S = (CLAIM_ARRIVAL + CLAIM_WRITE_TIME).total_seconds()


def is_transactional(effect_id):
    """A fault of MongoDB can abort such a run, undo it after its end, or leave its commit unanswered (C07)."""
    return effect_id.endswith("|counted") or "|#task|commit-" in effect_id


def with_departures(struck, departures):
    """Add the warm shutdowns during which MongoDB was failing. Outcomes that they cannot store are lost (T09)."""
    outages = [one for one in struck if one.pids is None]
    disturbed = [
        replace(departure, kind="shutdown")
        for departure in departures
        if any(outage.overlaps(departure.since - _UNCLEAR_CLAIM_S, departure.until) for outage in outages)
    ]
    return [*struck, *disturbed]


def claim_violations(rows, calls, struck, departures):
    """`rows` are the effects with their histories. `struck` is the result of `with_departures`."""
    by_effect = defaultdict(list)
    for call in calls:
        by_effect[call.what].append(call)
    for mine in by_effect.values():
        yield from _overlaps(mine, struck)
    yield from _interruptions(calls, struck)
    for row in rows:
        for entry in row.get("history", ()):
            if entry["edge"] == "reclaim":
                yield from _lost_lease(row["_id"], entry, by_effect[row["_id"]], struck, departures)
            elif entry["edge"] in _USING_AN_ATTEMPT:
                yield from _used_attempt(row["_id"], entry, by_effect[row["_id"]], struck)


def _overlaps(calls, struck):
    for one, again in combinations(calls, 2):
        if one.end is None or one.end <= again.start:
            continue
        if not _was_struck(struck, one.pid, one.start, again.start, _ISOLATING):
            yield f"{one.what} was still running in {one.pid} when its repeat began in {again.pid}"


def _interruptions(calls, struck):
    for call in calls:
        if call.end is not None or is_transactional(call.what):
            continue
        if not _was_struck(struck, call.pid, call.start, call.over_by or inf):
            yield f"a healthy run of {call.what} in {call.pid} was interrupted"


def _lost_lease(effect_id, entry, calls, struck, departures):
    worker = int(entry["claimed_by"].split(":")[1])
    since, until = _span(entry)
    if _was_struck(struck, worker, since, until, _STOPPING_RENEWAL):
        return
    if is_transactional(effect_id) and any(one.affects(worker) and one.overlaps(since, until) for one in struck):
        return
    if any(since <= call.start <= until for call in calls):
        yield f"a healthy run of {effect_id} in worker {worker} lost its lease at {entry['at']:%H:%M:%S}"
    elif _was_struck(departures, worker, since, until):
        yield f"the warm shutdown of worker {worker} left {effect_id} to wait for its lease"


def _used_attempt(effect_id, entry, calls, struck):
    since, until = _span(entry)
    for call in calls:
        if call.failed or is_transactional(effect_id) or not since <= call.start <= until:
            continue
        if not _was_struck(struck, call.pid, since, until):
            yield f"a healthy run of {effect_id} in {call.pid} used an attempt: {entry.get('error')}"


def _span(entry):
    return entry["claimed_at"].timestamp(), entry["at"].timestamp()


def _was_struck(struck, pid, since, until, kinds=None):
    """Return whether a fault was aimed at this process during that time."""
    aimed = (one for one in struck if one.pids is not None and pid in one.pids)
    return any(one.overlaps(since, until) and (kinds is None or one.kind in kinds) for one in aimed)
