"""Judge the calls of an application, and the runs of its tasks, while faults happen beside healthy work.

A label names one piece of work. A call passes it to its task, which records it when it starts and ends.
"""

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import pairwise

ALLOWED_DELAY_S = 5.0
NO_FAULT = "no fault"

COMMITTED = "committed"
UNCOMMITTED = "uncommitted"
UNKNOWN = "unknown"


@dataclass(frozen=True, kw_only=True)
class Call:
    """A request for one run. It belongs to `fault`, or is a bystander if that is empty.

    A call in a transaction may be recorded twice: as uncommitted, and again after the commit.
    """

    label: str
    fault: str = ""
    state: str = COMMITTED
    sent_at: float = 0.0
    returned_at: float = math.inf
    """When the call, or the commit of its transaction, returned."""
    error: str = ""
    after: str = ""
    """The label of the task whose end makes this call."""
    waits_s: float = 0.0
    """The delay that the call asks for."""
    ordering_key: str = ""
    event_tenant: str = ""
    """For an event, its tenant. The events of one tenant are launched in order, whatever their ordering keys."""
    is_merged: bool = False
    """Whether several calls have this label. Any run that starts after such a call satisfies it."""


@dataclass(frozen=True)
class Start:
    label: str
    task_id: str
    at: float


@dataclass(frozen=True)
class End:
    label: str
    task_id: str
    at: float


@dataclass(frozen=True)
class Period:
    """The time during which a fault lasted."""

    fault: str
    since: float
    until: float


class History:
    """All recorded entries. Those of one label are in the order in which they were recorded."""

    def __init__(self):
        self.calls = []
        self.periods = []
        self.starts = defaultdict(list)
        self.ends = defaultdict(list)

    def add(self, entry):
        match entry:
            case Call():
                self.calls.append(entry)
            case Start():
                self.starts[entry.label].append(entry)
            case End():
                self.ends[entry.label].append(entry)
            case Period():
                self.periods.append(entry)

    def start_of(self, call):
        """Return when the call's first run started, or None."""
        times = [start.at for start in self.starts.get(call.label, ())]
        index = bisect_left(times, call.sent_at) if call.is_merged else 0
        return times[index] if index < len(times) else None

    def end_of(self, label):
        """Return when the label's first run ended, or None."""
        ends = self.ends.get(label)
        return ends[0].at if ends else None

    def due_at(self, call):
        """Return when the call could have started, or None if the task before it has not ended."""
        called_at = self.end_of(call.after) if call.after else call.sent_at
        return None if called_at is None else called_at + call.waits_s

    def has_finished(self, call):
        started_at = self.start_of(call)
        ends = self.ends.get(call.label)
        return started_at is not None and bool(ends) and ends[-1].at >= started_at

    def unfinished(self, fault=None):
        """Return the committed calls that have not finished, of one fault or of all work."""
        committed = [call for call in self.calls if call.state == COMMITTED and fault in {None, call.fault}]
        return [call for call in committed if not self.has_finished(call)]

    def faults_during(self, since, until):
        faults = {period.fault for period in self.periods if period.since <= until and since <= period.until}
        return sorted(faults) or [NO_FAULT]


@dataclass
class Figures:
    """What happened during one fault. A bystander counts for every fault that lasted while it waited."""

    bystanders: int = 0
    worst_delay_s: float = 0.0
    late: int = 0
    failed_calls: int = 0
    repeats: int = 0
    own_calls: int = 0
    own_repeats: int = 0


@dataclass
class Findings:
    figures: dict = field(default_factory=lambda: defaultdict(Figures))
    violations: list = field(default_factory=list)


def judge_bystanders(history):
    """Return the figures of each fault, and every broken rule. No worker may have died."""
    findings = Findings()
    for call in history.calls:
        if call.fault:
            findings.figures[call.fault].own_calls += call.state == COMMITTED
        else:
            _check_delay(history, call, findings)
    _check_repeats(history, findings)
    findings.violations += [f"unfinished: {call.label}" for call in history.unfinished()]
    findings.violations += _runs_without_commit(history)
    findings.violations += _runs_out_of_order(history)
    return findings


def _check_delay(history, call, findings):
    """The delay begins when the sender makes the call, and lasts at least until that returns."""
    due_at = history.due_at(call)
    if due_at is None:
        return
    started_at = history.start_of(call)
    delay_s = 0.0 if started_at is None else max(0.0, started_at - due_at)
    if not call.after and math.isfinite(call.returned_at):
        delay_s = max(delay_s, call.returned_at - call.sent_at)
    faults = history.faults_during(due_at, due_at + delay_s)
    is_late = delay_s > ALLOWED_DELAY_S
    for fault in faults:
        figures = findings.figures[fault]
        figures.bystanders += 1
        figures.worst_delay_s = max(figures.worst_delay_s, delay_s)
        figures.late += is_late
        figures.failed_calls += bool(call.error)
    during = ", ".join(faults)
    if is_late:
        findings.violations.append(f"late: {call.label} waited {delay_s:.1f} s, during {during}")
    if call.error:
        findings.violations.append(f"failed call: {call.label} raised {call.error}, during {during}")


def _check_repeats(history, findings):
    for label, call in {call.label: call for call in history.calls}.items():
        starts = history.starts.get(label, [])
        runs = Counter(start.task_id if call.is_merged else label for start in starts)
        repeats = runs.total() - len(runs)
        if not repeats:
            continue
        if call.fault:
            findings.figures[call.fault].own_repeats += repeats
        else:
            for fault in history.faults_during(starts[0].at, starts[-1].at):
                findings.figures[fault].repeats += repeats
        findings.violations.append(f"repeated: {label} started {runs.total()} times instead of {len(runs)}")


def _runs_without_commit(history):
    possible = {call.label for call in history.calls if call.state != UNCOMMITTED}
    for label in sorted({call.label for call in history.calls} - possible):
        if history.starts.get(label):
            yield f"not committed: {label} ran"


def _runs_out_of_order(history):
    """Runs of one key do not overlap, and a call that has returned precedes every call that is sent later."""
    keys = defaultdict(dict)
    for call in history.calls:
        if call.ordering_key and history.start_of(call) is not None:
            keys[call.ordering_key][call.label] = call
    for calls in keys.values():
        in_turn = sorted(calls.values(), key=history.start_of)
        for first, second in pairwise(in_turn):
            ended_at = history.end_of(first.label)
            if ended_at is None or ended_at > history.start_of(second):
                yield f"out of order: {second.label} started before {first.label} had ended"
        yield from _overtaken(history, in_turn)


def _overtaken(history, in_turn):
    newest = None
    newest_sent_at = -math.inf
    for call in in_turn:
        is_stored_on_return = call.state == COMMITTED and not call.after
        if is_stored_on_return and call.returned_at < newest_sent_at:
            yield f"out of order: {newest.label} ran before {call.label}, which was committed before it was sent"
        sent_at = history.due_at(call)
        if sent_at is not None and sent_at > newest_sent_at:
            newest = call
            newest_sent_at = sent_at
