"""Judge each call by the limits of the fault that lasted while it waited, with the times that its task recorded."""

import math
from collections import Counter
from dataclasses import dataclass, field

from tests.oracle.bystander_checks import (
    ALLOWED_DELAY_S,
    COMMITTED,
    NO_FAULT,
    _runs_out_of_order,
    _runs_without_commit,
)

FROM_POSTGRES = "postgres"
"""The first word in the label of a call that is made in a PostgreSQL transaction."""

LATE_S = 10.0
LEASE_LATE_S = 35.0
"""The default OUTBOX_EFFECT_LEASE, and 5 s."""
CALL_WAITS_S = 20.0
"""Twice the default OUTBOX_OP_TIMEOUT."""
ORDINARY_WITHIN_S = 60.0


@dataclass(frozen=True, kw_only=True)
class Limits:
    """What a fault may cause. Calls that an affected worker had claimed have their own limit, and may run again."""

    delay_s: float = LATE_S
    stops_postgres: bool = False
    """Calls from PostgreSQL are then due when the fault ends, and others when the sender's call returns."""
    stops_primary: bool = False
    """A sender's call may then fail, and a task may run again."""


UNDISTURBED = Limits(delay_s=ALLOWED_DELAY_S)


@dataclass(kw_only=True)
class Outage:
    """One fault, and what was observed of the workers. Its effects may last until `recovered_at`."""

    fault: str
    limits: Limits = field(default_factory=Limits)
    since: float = math.inf
    until: float = math.inf
    recovered_at: float = math.inf
    claimed: frozenset = frozenset()
    """The ids of the tasks that a worker held when it was killed or lost MongoDB."""
    claimed_launches: frozenset = frozenset()
    """The tenants for which that worker held the launch of an event. Their later events wait for that one."""
    ordinary_after_s: dict = field(default_factory=dict)
    """How long after the fault each worker ran an ordinary task. It is infinite if the worker ran none."""
    troubles: list = field(default_factory=list)
    """Workers that exited or did not stop, and errors of the fault itself."""


@dataclass
class Figures:
    calls: int = 0
    longest_delay_s: float = 0.0
    longest_claimed_delay_s: float = 0.0
    longest_call_s: float = 0.0
    ordinary_after_s: float = 0.0
    late: int = 0
    repeats: int = 0
    failed_calls: int = 0
    violations: list = field(default_factory=list)


def judge(history, outages):
    """Return the figures and violations of each fault, by name. `outages` are in order, and do not overlap."""
    return _Judge(history, outages).run()


class _Judge:
    def __init__(self, history, outages):
        self._history = history
        self._outages = outages
        self._no_outage = Outage(fault=NO_FAULT)
        self._figures = {outage.fault: Figures() for outage in (*outages, self._no_outage)}
        self._calls = {call.label: call for call in history.calls}
        self._claimed = {outage.fault: self._claimed_work(outage) for outage in (*outages, self._no_outage)}

    def run(self):
        for call in self._history.calls:
            self._check_sending(call)
            self._check_start(call)
        for call in self._calls.values():
            self._check_repeats(call)
        for outage in self._outages:
            self._check_workers(outage)
        others = self._figures[NO_FAULT].violations
        others += [*_runs_without_commit(self._history), *_runs_out_of_order(self._history)]
        return self._figures

    def _claimed_work(self, outage):
        """Return the labels of the claimed tasks, and the ordering keys that they hold."""
        starts = self._history.starts
        labels = {label for label in starts if any(start.task_id in outage.claimed for start in starts[label])}
        keys = {call.ordering_key for call in self._history.calls if call.label in labels and call.ordering_key}
        return labels | keys

    def _outage_during(self, since, until):
        """Return the fault during which a call waited.

        A call that is sent just before a fault begins also waits during the recovery from the previous one. It counts
        for the new fault, unless it was already late when that began.
        """
        during = [outage for outage in self._outages if outage.since <= until and since <= outage.recovered_at]
        first, *later = during or [self._no_outage]
        return next((outage for outage in later if outage.since - since <= first.limits.delay_s), first)

    def _waits_for_claim(self, call, outage):
        is_behind_task = not self._claimed[outage.fault].isdisjoint({call.label, call.ordering_key, call.after})
        return is_behind_task or call.event_tenant in outage.claimed_launches

    def _report(self, outage, kind, text):
        self._figures[outage.fault].violations.append(f"{kind} ({outage.fault}): {text}")

    def _check_sending(self, call):
        if call.after or not math.isfinite(call.returned_at):
            return
        outage = self._outage_during(call.sent_at, call.returned_at)
        figures = self._figures[outage.fault]
        waited_s = call.returned_at - call.sent_at
        figures.longest_call_s = max(figures.longest_call_s, waited_s)
        if waited_s > CALL_WAITS_S:
            self._report(outage, "slow call", f"{call.label} returned after {waited_s:.1f} s")
        if call.error:
            figures.failed_calls += 1
            if not outage.limits.stops_primary:
                self._report(outage, "failed call", f"{call.label} raised {call.error}")

    def _check_start(self, call):
        due_at = self._history.due_at(call)
        if due_at is None or call.state != COMMITTED:
            return
        started_at = self._history.start_of(call)
        outage = self._outage_during(due_at - call.waits_s, due_at if started_at is None else started_at)
        figures = self._figures[outage.fault]
        figures.calls += 1
        if not self._history.has_finished(call):
            self._report(outage, "unfinished", call.label)
        if started_at is None:
            return
        if outage.limits.stops_postgres:
            is_relayed = call.label.startswith(FROM_POSTGRES)
            due_at = max(due_at, outage.until if is_relayed else call.returned_at + call.waits_s)
        waits_for_claim = self._waits_for_claim(call, outage)
        self._check_delay(outage, call.label, started_at - due_at, waits_for_claim=waits_for_claim)

    def _check_delay(self, outage, label, delay_s, *, waits_for_claim):
        figures = self._figures[outage.fault]
        if waits_for_claim:
            figures.longest_claimed_delay_s = max(figures.longest_claimed_delay_s, delay_s)
        else:
            figures.longest_delay_s = max(figures.longest_delay_s, delay_s)
        limit_s = LEASE_LATE_S if waits_for_claim else outage.limits.delay_s
        if delay_s > limit_s:
            figures.late += 1
            self._report(outage, "late", f"{label} started after {delay_s:.1f} s; the limit is {limit_s:g} s")

    def _check_repeats(self, call):
        """Merged calls share a label, so there only a second start of the same task is a repeat."""
        runs = Counter()
        for start in self._history.starts.get(call.label, ()):
            run = start.task_id if call.is_merged else call.label
            runs[run] += 1
            if runs[run] == 1:
                continue
            outage = self._outage_during(start.at, start.at)
            self._figures[outage.fault].repeats += 1
            if start.task_id in outage.claimed:
                self._check_delay(outage, call.label, start.at - outage.since, waits_for_claim=True)
            elif not outage.limits.stops_primary:
                self._report(outage, "repeated", f"{call.label} started {runs[run]} times")

    def _check_workers(self, outage):
        self._figures[outage.fault].ordinary_after_s = max(outage.ordinary_after_s.values(), default=0.0)
        for worker, after_s in outage.ordinary_after_s.items():
            if after_s > ORDINARY_WITHIN_S:
                self._report(outage, "no ordinary task", f"{worker} ran none within {ORDINARY_WITHIN_S:g} s")
        for trouble in outage.troubles:
            self._report(outage, "process", trouble)
