"""Check order and limits against every committed version of the effects, and schedules against the log."""

from collections import Counter
from datetime import timedelta
from itertools import accumulate, pairwise

_BURST_S, _CLAIM_ARRIVAL_S = 0.25, 3


def order_violations(versions, key_of):
    """An effect may be claimed only when all earlier ones of its key are done, even those that are stored later."""
    unfinished = {}
    for row in versions:
        unfinished.setdefault(key_of(row), set()).add(row["seq"])
    for row in versions:
        waiting = unfinished[key_of(row)]
        if row["state"] == "done":
            waiting.discard(row["seq"])
        elif row["state"] == "claimed" and row["seq"] != min(waiting, default=None):
            yield f"{row['_id']} was claimed out of order"


def peak_leases(versions):
    leases, peak = {}, 0
    for row in versions:
        leases.pop(row["_id"], None)
        if row["state"] == "claimed":
            leases[row["_id"]] = row["not_before"]
            peak = max(peak, sum(until > row["updated_at"] for until in leases.values()))
    return peak


def rate_violations(versions, rate, burst=1):
    claims = {(row["_id"], row["claims"]): row["claimed_at"] for row in versions if row["state"] == "claimed"}
    ahead = [count - rate * at.timestamp() for count, at in enumerate(sorted(claims.values()))]
    excess = max((one - least for one, least in zip(ahead, accumulate(ahead, min), strict=True)), default=0)
    if excess > max(burst - 1, rate * _BURST_S) + rate * _CLAIM_ARRIVAL_S:
        yield f"claims were {excess:.1f} ahead of the rate of {rate}/s"


def hold_violations(versions):
    """No version of a limiter that was written during a hold has a new permit, and no hold is shortened."""
    for earlier, later in pairwise(versions):
        until = earlier.get("held_until")
        added = [permit for permit in later.get("permits", ()) if permit not in earlier.get("permits", ())]
        if until and added and later["granted_at"] < until:
            yield f"{added[0]['effect_id']} was permitted during a hold"
        if until and later["held_until"] < until:
            yield f"the hold until {until} was shortened"


def occurrence_violations(times, first, next_at):
    """A schedule for every minute has one event for each, from its first occurrence to its next."""
    expected = Counter(first + timedelta(minutes=n) for n in range((next_at - first) // timedelta(minutes=1)))
    found = Counter(times)
    for at in sorted(expected | found):
        if found[at] != expected[at] and (at < next_at or found[at] > 1):
            yield f"the occurrence at {at} has {found[at]} events"
