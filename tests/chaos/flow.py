"""The flow control part of a chaos run: ordered and limited bots, schedules, and the history of their effects."""

import threading
import time
from contextlib import suppress
from datetime import timedelta

from pymongo.errors import PyMongoError

from tests.chaos.journal import BURST, CONCURRENCY, RATE, ordering_key
from tests.chaos.load import FLOW, FLOW_BOTS
from tests.oracle.flow_checks import (
    hold_violations,
    occurrence_violations,
    order_violations,
    peak_leases,
    rate_violations,
)

_LAST = "end of the run"
_SHARED = "#limit:shared"


class FlowHistory:
    """Starts schedules, and follows a change stream of the effects across failovers."""

    def __init__(self, outbox, database):
        self._outbox, self._database = outbox, database
        self._limiters = []
        self._versions, self._first, self._next = [], {}, {}
        for name in "abcde":
            first = outbox.schedule(FLOW, name, "* * * * *", type="minute", catch_up=True).next_at - timedelta(
                minutes=3
            )
            database["schedules"].update_one({"schedule_id": name}, {"$set": {"next_at": first, "check_at": first}})
            self._first[name] = first
        for name in ("trigger_effects", "limiters"):
            database.command("collMod", name, changeStreamPreAndPostImages={"enabled": True})
        self._from = {"start_at_operation_time": database.command("ping")["operationTime"]}
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()

    def _follow(self):
        own = [{"$match": {"documentKey._id": {"$regex": f"^({FLOW}\\||{_SHARED}|{_LAST})"}}}]
        while True:
            with suppress(PyMongoError), self._database.watch(own, "whenAvailable", **self._from) as changes:
                while changes.alive:
                    change = changes.try_next()
                    self._from = {"resume_after": changes.resume_token} if changes.resume_token else self._from
                    if change and change["documentKey"]["_id"] == _LAST:
                        return
                    if change and change["ns"]["coll"] == "trigger_effects":
                        self._versions.append(change["fullDocument"])
                    elif change and change["documentKey"]["_id"] == _SHARED:
                        self._limiters.append(change["fullDocument"])
            time.sleep(0.2)

    def stop_schedules(self):
        for schedule in self._outbox.schedules(FLOW):
            self._next[schedule.schedule_id] = schedule.next_at
            self._outbox.unschedule(FLOW, schedule.schedule_id)

    def judge(self, found):
        self._database["chaos_markers"].insert_one({"_id": _LAST})
        self._thread.join(60)
        if self._thread.is_alive() or None in self._versions or None in self._limiters:
            found.violations.append("the history of the flow effects is incomplete")
            return
        ordered, narrow, paced = ([row for row in self._versions if row["sub_id"] == name] for name in FLOW_BOTS[:3])
        shared = [row for row in self._versions if row["sub_id"] in FLOW_BOTS[3:]]
        found.violations += order_violations(ordered, lambda row: ordering_key(row["seq"]))
        found.violations += rate_violations(paced, RATE)
        found.violations += rate_violations(shared, 2 * RATE, BURST)
        found.violations += hold_violations(self._limiters)
        peaks = (peak_leases(narrow), peak_leases(shared))
        for peak in peaks:
            if not 0 < peak <= CONCURRENCY:
                found.violations.append(f"{peak} leases were live under a limit of {CONCURRENCY}")
        found.figures["flow holds"] = len({one["held_until"] for one in self._limiters if "held_until" in one})
        for name, first in self._first.items():
            times = [
                one["occurred_at"] for one in self._database["board_events"].find({"tenant_id": FLOW, "subject": name})
            ]
            found.violations += (
                occurrence_violations(times, first, self._next[name]) if times else [f"{name} never fired"]
            )
            found.figures["flow occurrences"] += len(times)
        found.figures["flow effects of each bot"] = len({row["_id"] for row in ordered})
        found.figures[f"flow peak leases, limit {CONCURRENCY}"] = max(peaks)
