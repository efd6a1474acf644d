"""Carry out a plan, with one thread for each of its lanes."""

import threading
import time
from collections import Counter


def throw_plan(plan, duration, throw):
    """Call `throw` with each fault at its time, and return how often each kind was thrown.

    A lane that is late keeps the planned rests. After the end, it throws only the kinds that have not been thrown yet.
    """
    begun = time.monotonic()
    ends = begun + duration.total_seconds()
    thrown = []

    def throw_lane(lane):
        late_s = 0.0
        for fault in (fault for fault in plan if fault.lane == lane):
            time.sleep(max(0.0, begun + fault.at.total_seconds() + late_s - time.monotonic()))
            if time.monotonic() > ends and fault.kind in thrown:
                continue
            throw(fault)
            thrown.append(fault.kind)
            late_s = time.monotonic() - begun - (fault.at + fault.lasts).total_seconds()

    lanes = sorted({fault.lane for fault in plan})
    threads = [threading.Thread(target=throw_lane, args=(lane,), daemon=True) for lane in lanes]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    time.sleep(max(0.0, ends - time.monotonic()))
    return Counter(thrown)
