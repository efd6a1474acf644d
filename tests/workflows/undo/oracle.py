"""Judge the ledger of a program by the rules for undos. It imports nothing from the product.

A call is a task id, which a replacement keeps. The driver's `quiet` entries have the states of all calls at a time when
nothing more could run, and its last entry, `end`, lists the tasks that are left.
"""

from collections import Counter
from functools import cache
from itertools import pairwise

from tests.workflows.programs import nodes_of, open_calls
from tests.workflows.undo.programs import STOPS

_WORK = ("run", "began", "left")
_UNDOING = ("undo began", "undo ended")
_ENDED = {"failed", "raised", "cancelled", "succeeded"}
_LATENESS_S = 0.5


def violations(program, entries):
    judge = _Judge(program, entries)
    checks = [getattr(judge, name) for name in dir(judge) if name.startswith("rule_")]
    return [f"{check.__name__.removeprefix('rule_')}: {text}" for check in checks for text in check()]


def coverage(program, entries):
    """Count what a program has exercised."""
    judge = _Judge(program, entries)
    counts = Counter()
    for entry in judge.of(*STOPS, "retry", "erase", "refused retry", "refused erase"):
        is_discard = entry["kind"] == "cancel" and entry["states"][entry["call"]] == "failed"
        kind = "discard" if is_discard else entry["kind"]
        counts.update([kind, *(f"{kind} {key}" for key in ("in_step", "from_start", "without_undo") if entry.get(key))])
        counts[f"{kind} of a called task"] += entry["call"] != judge.root
    counts.update(entry["kind"] for entry in judge.of("crash", "overlap", "twin sent"))
    counts["dropped"] = len({(entry["call"], entry["operation"]) for entry in judge.of("drop")})
    for call in filter(judge.undos, judge.with_own_undo):
        counts["own undos" if call in judge.calls else "own undos before the first run"] += 1
    for call in judge.calls:
        undos = judge.undos(call)
        counts["calls"] += 1
        counts["undos"] += len(undos)
        counts["undos with a result"] += sum(undo["result"] is not None for undo in undos)
        counts["undone calls"] += bool(undos)
        counts["undone after replace"] += bool(undos) and len({run["node"] for run in judge.of("run", call=call)}) > 1
        counts["undone below an undone call"] += bool(undos) and any(map(judge.undos, judge.callers(call)))
        counts["deadlines passed"] += judge.has_met_deadline(call)
    for quiet in judge.of("quiet")[:1]:
        counts.update(f"undone and {state}" for call, state in quiet["states"].items() if judge.undos(call))
    return counts


def _value_of(canvas):
    if "name" in canvas:
        return _value_of(canvas["replacement"]) if "replacement" in canvas else canvas["name"]
    if "group" in canvas:
        return [_value_of(member) for member in canvas["group"]]
    return _value_of(canvas["body"] if "chord" in canvas else canvas["chain"][-1])


def _without_errors(outcome):
    if isinstance(outcome, list):
        return list(map(_without_errors, outcome))
    return None if isinstance(outcome, dict) else outcome


def _with_failures_of_open_calls(entries):
    """A node's own code does not see the error that its end raises, so only `on_failure` has noted it."""
    last = {}
    for entry in entries:
        earlier = last.get(entry.get("node"), {})
        if entry["kind"] == "failed" and earlier.get("kind") == "finished":
            yield {**earlier, **entry, "kind": "failure", "is_own": entry["error"] == "InvalidInputError"}
        last[entry.get("node")] = entry
        yield entry


class _Judge:
    def __init__(self, program, entries):
        self.entries = [{**entry, "index": at} for at, entry in enumerate(_with_failures_of_open_calls(entries))]
        self.end = self.entries[-1]
        self.root = entries[0]["call"]
        self.nodes = {node["name"]: node for node in nodes_of(program["root"])}
        self.operations = {one["name"]: one for node in self.nodes.values() for one in node["operations"]}
        self.with_own_undo = {name: node for name, node in self.nodes.items() if "undo" in node}
        self.operations |= self.with_own_undo
        self.of = cache(self.of)
        self.calls = {run["call"]: run for run in reversed(self.of("run"))}
        """The first run of each call."""

    def of(self, *kinds, **fields):
        return [entry for entry in self.entries if entry["kind"] in kinds and fields.items() <= entry.items()]

    def before(self, moment, *kinds, **fields):
        return [entry for entry in self.of(*kinds, **fields) if entry["index"] < moment["index"]]

    def after(self, moment, *kinds, **fields):
        return [entry for entry in self.of(*kinds, **fields) if entry["index"] > moment["index"]]

    def undos(self, call):
        """Return the first entry of each task that was called as an undo. A crash may repeat its step."""
        first = {entry["task_id"]: entry for entry in reversed(self.of("undo began", call=call))}
        return sorted(first.values(), key=lambda entry: entry["index"])

    def callers(self, call):
        """Return the calls above this one, nearest first."""
        caller = call in self.calls and self.calls[call]["caller"]
        return [caller[0], *self.callers(caller[0])] if caller and caller[0] != call else []

    def has_succeeded(self, call, moment):
        ends = self.before(moment, "finished", "ignored", call=call)
        states = [quiet["states"].get(call) for quiet in self.after(ends[-1], "quiet")] if ends else []
        return bool(ends) and states[0] in {"succeeded", None}

    def dependents(self, call, moment):
        """Return the calls below this one. What a successful call has left behind is not the concern of its caller."""
        paths = {one: self.callers(one) for one in self.calls}
        between = {one: path[: path.index(call)] for one, path in paths.items() if call in path}
        return [one for one, path in between.items() if not any(self.has_succeeded(above, moment) for above in path)]

    def held(self, call, moment):
        """Return the operations whose undos were added and not dropped, in the order of their first adding."""
        is_held = {call: True} if call in self.with_own_undo else {}
        seen = set()
        for entry in filter(self.has_applied, self.before(moment, "add", "drop", "retry", call=call)):
            name = entry.get("operation")
            if entry.get("from_start"):
                seen = set()  # The work is repeated, so adding its undo again counts.
            elif entry["kind"] == "add" and name not in seen:
                seen.add(name)
                is_held[name] = True
            elif entry["kind"] == "drop":
                is_held[name] = False
        return [name for name in is_held if is_held[name]]

    def has_applied(self, change):
        """An `add_undo` or `drop_undo` that finds the call stopped ends the run, and may or may not be stored."""
        if not change.get("was_interrupted"):
            return True
        was_called = bool(self.of("undo began", call=change["call"], operation=change["operation"]))
        return was_called == (change["kind"] == "add")

    def is_for_failures(self, name):
        return self.operations[name]["undo"]["on_failure"]

    def is_retryable(self, call, failure):
        """If the outbox refuses an automatic retry, its own error ends the call, as `on_failure` shows."""
        is_refused = self.entries[failure["index"] + 1].get("error") == "InvalidInputError"
        held = self.held(call, failure)
        return failure["is_own"] or is_refused or not held or not all(map(self.is_for_failures, held))

    def stops(self, call, moment):
        """Return the changes that may have stopped a call. A restart stops the calls that it forgets."""
        above = self.callers(call)
        stops = [one for one in self.before(moment, *STOPS, "erase") if one["call"] in {call, *above}]
        stops += [one for one in self.before(moment, "retry", from_start=True) if one["call"] in above]
        return stops + [entry for one in (call, *above) for entry in self.revocations(one, moment)]

    def revocations(self, call, moment):
        """Return the entries with which a started call was revoked: a `revoke`, `Ignore` or one of `throws`."""
        caller, start = (call in self.calls and self.calls[call]["caller"]) or (None, None)
        if start is None or self.operations[start]["kind"] != "start":
            return []
        found = self.before(moment, "revoking", call=caller, start=start) + self.before(moment, "ignored", call=caller)
        declined = [one for one in self.before(moment, "failure") if one["error"].startswith("Declined")]
        if any(caller in {one["call"], *self.callers(one["call"])} for one in declined):
            found += self.before(moment, "failure", "ending", call=caller)
        return [{**one, "kind": "terminate" if one.get("terminate") else "revoke"} for one in found]

    def deadline(self, call):
        """Return the earliest and the latest time at which the call's own deadline may pass."""
        run = self.calls[call]
        seconds = self.nodes[run["node"]].get("options", {}).get("deadline", float("inf"))
        made = self.before(run, "run", call=run["caller"][0])[0] if run["caller"] else self.entries[0]
        renewed = [run, *self.of("retry", call=call)][-1]
        return made["at"] + seconds, renewed["at"] + seconds

    def is_overdue(self, call, moment):
        return any(self.deadline(one)[0] <= moment["at"] for one in (call, *self.callers(call)))

    def has_met_deadline(self, call):
        quiet = self.of("quiet")[0]
        is_cancelled = quiet["states"].get(call) == "cancelled" and not self.stops(call, quiet)
        return is_cancelled and self.deadline(call)[0] <= quiet["at"]

    def is_below_undone(self, call, moment):
        undone = [one for one in self.callers(call) if self.before(moment, "undo began", call=one)]
        return any(call in self.dependents(one, moment) for one in undone)

    def allowed_undos(self, call, quiet):
        """Return the lists of undos of which one must have been called. There are several if a stop met an end."""
        every = self.held(call, quiet)[::-1]
        state = quiet["states"].get(call)
        stops = self.stops(call, quiet)
        may_be_stopped = stops or self.is_overdue(call, quiet)
        last = self.before(quiet, "run", "failure", call=call)[-1]
        is_final = last["kind"] == "failure" and not self.is_retryable(call, last)
        if self.has_succeeded(call, quiet) or state not in {*_ENDED, None}:
            return [[]]
        if state == "raised":
            return [list(filter(self.is_for_failures, every)), *[every] * bool(may_be_stopped)]
        if any(stop.get("without_undo") for stop in stops):
            return [[]] if self.is_spared(call, stops[0]) else [[], every]
        if state == "failed" and not (is_final or self.is_below_undone(call, quiet)):
            return [[], *[every] * bool(may_be_stopped)]
        return [every]

    def is_spared(self, call, stop):
        """Return whether an operator's stop without undos was the first thing to end this call."""
        is_unfinished = stop["call"] == call and stop["states"][call] not in _ENDED
        return is_unfinished and stop.get("without_undo") and not self.is_overdue(call, stop)

    def rule_the_undos_that_are_due_are_called_once_and_last_first(self):
        for quiet in self.of("quiet"):
            for call in (call for call, run in self.calls.items() if run["index"] < quiet["index"]):
                called = [undo["operation"] for undo in self.undos(call) if undo["index"] < quiet["index"]]
                if called not in (allowed := self.allowed_undos(call, quiet)):
                    yield f"{call} is {quiet['states'].get(call)} at {quiet['index']} with {called}, not {allowed}"

    def rule_a_call_that_never_ran_is_undone_once_if_it_was_stopped(self):
        for quiet in self.of("quiet"):
            for call in (self.with_own_undo.keys() & quiet["states"].keys()) - self.calls.keys():
                called = [undo["operation"] for undo in self.undos(call) if undo["index"] < quiet["index"]]
                due = [call] if quiet["states"][call] == "cancelled" else []
                spared = self.before(quiet, *STOPS, without_undo=True)
                if called != due and (called or not spared):
                    yield f"{call} is {quiet['states'][call]} at {quiet['index']} with {called}"

    def rule_started_calls_are_stopped_with_their_caller(self):
        for quiet in self.of("quiet"):
            for call, state in quiet["states"].items():
                caller = next(iter(self.callers(call)), None)
                is_started = caller and self.operations.get(self.calls[call]["caller"][1], {}).get("kind") == "start"
                if is_started and state not in _ENDED and quiet["states"].get(caller) in _ENDED - {"failed"}:
                    yield f"{call} is {state} at {quiet['index']}, although {caller} is {quiet['states'][caller]}"

    def rule_undos_run_one_at_a_time(self):
        for call in self.calls:
            for first, second in pairwise(self.undos(call)):
                if self.after(second, *_UNDOING, task_id=first["task_id"]):
                    yield f"the undo of {second['operation']} began before that of {first['operation']} had ended"

    def rule_an_undone_call_never_runs_again(self):
        for call in self.calls:
            for undo in self.undos(call)[:1]:
                if late := self.after(undo, *_WORK, "retry", call=call):
                    yield f"{call} has {late[0]['kind']} at {late[0]['index']}, after its undo"

    def rule_undos_follow_the_work_and_the_undos_of_called_tasks(self):
        for call in self.calls:
            for undo in self.undos(call)[:1]:
                for below in self.dependents(call, undo):
                    if late := self.after(undo, *_WORK, *_UNDOING, call=below):
                        yield f"{below} has {late[0]['kind']} at {late[0]['index']}, after the undo of {call}"

    def rule_an_undo_gets_the_result_of_its_step(self):
        for undo in self.of("undo began"):
            if undo["result"] not in (allowed := self.allowed_results(undo)):
                yield f"the undo of {undo['operation']} got {undo['result']!r}, not one of {allowed}"

    def allowed_results(self, undo):
        """A step that is terminated may lose its result, and a restart forgets the results so far."""
        call, operation = undo["call"], self.operations[undo["operation"]]
        name = operation["name"]
        if name in self.with_own_undo:
            return [None]
        start = (self.entries[0], *self.before(undo, "retry", call=call, from_start=True))[-1]
        seen = self.before(undo, "saw", call=call, operation=name, caught=False)
        if operation["kind"] == "start":
            seen = []
            if failures := self.failures_of_start(call, name, undo):
                return [*failures, _value_of(operation["canvas"])]
        if seen and seen[-1]["index"] > start["index"]:
            return [seen[-1]["value"]]
        if operation["kind"] == "wait":
            return [None, *(signal["value"] for signal in self.before(undo, "signal"))]
        if "canvas" in operation:
            value = _value_of(operation["canvas"])
            ends = self.ends_of_call(call, name, value, undo)
        else:
            value = name
            ends = self.before(undo, "returned", call=call, step=name)[-1:]
        forgotten = [one["value"] for one in seen]
        if not ends:
            return [None, *forgotten]
        is_certain = all(end["index"] > start["index"] and not self.may_be_terminated(end) for end in ends)
        return [value] if is_certain else [value, None]

    def failures_of_start(self, call, start, moment):
        """Return what an undo may get for a call whose `get` has seen an error. Each error in a result becomes None."""
        results = [
            one for one in self.before(moment, "error", "saw", call=call) if self.awaits(one["operation"], start)
        ]
        outcomes = [one["value"] for one in results if one["kind"] == "saw" and not one["caught"]]
        failed = [_without_errors(value) for value in outcomes if _without_errors(value) != value]
        return [None, *failed] if failed or len(outcomes) < len(results) else []

    def ends_of_call(self, call, operation, value, moment):
        """Return the ends of the nodes that make up the value of a `step.call`, or nothing unless all have ended."""
        finished = [one for one in self.before(moment, "finished") if self.is_made_by(one["call"], call, operation)]
        ends = {one["node"]: one for one in finished if not self.is_waiting_for_open_calls(one["node"], moment)}
        names = value if isinstance(value, list) else [value]
        return [ends[name] for name in names] if set(names) <= set(ends) else []

    def is_waiting_for_open_calls(self, node, moment):
        return bool(open_calls(self.nodes[node])) and not self.before(moment, "succeeded", node=node)

    def is_made_by(self, call, caller, operation):
        return self.calls[call]["caller"] == [caller, operation]

    def may_be_terminated(self, entry):
        stops = self.stops(entry["call"], entry)
        return any(stop["kind"] == "terminate" for stop in stops) or self.is_overdue(entry["call"], entry)

    def last_undo_of_direct_end(self, call):
        """Return the last entry of a call's undos, unless the call had failed before without being undone."""
        was_left_failed = any(self.is_retryable(call, failure) for failure in self.of("failure", call=call))
        return None if was_left_failed else next(reversed(self.of(*_UNDOING, call=call)), None)

    def awaits(self, name, call):
        """Return whether an operation gives the result of a `call` or a `start`."""
        operation = self.operations[name]
        return operation["call"] == call if operation["kind"] == "get" else (name, operation["kind"]) == (call, "call")

    def rule_a_caller_continues_after_the_undo(self):
        for call, run in self.calls.items():
            if (last := self.last_undo_of_direct_end(call)) and run["caller"]:
                caller, operation = run["caller"]
                results = self.after(run, "error", "saw", call=caller)
                for entry in [one for one in results if self.awaits(one["operation"], operation)][:1]:
                    if entry["index"] < last["index"]:
                        yield f"{caller} continued at {entry['index']}, before the undo of {call} had ended"

    def rule_the_next_call_of_the_key_follows_the_undo(self):
        """A replacement does not inherit the ordering key."""
        last = self.last_undo_of_direct_end(self.root)
        has_key = len({run["node"] for run in self.of("run", call=self.root)}) == 1
        if last and has_key and self.before(last, "followed"):
            yield "it ran before the undo had ended"

    def rule_no_key_is_held_for_ever(self):
        if (names := [entry["name"] for entry in self.of("followed")]) != ["next", "last"]:
            yield f"of the key's later calls, {names} have run"

    def rule_the_unique_key_is_held_until_the_undo_has_ended(self):
        """A failure that was left retryable has freed the key."""
        ran = [entry["name"] for entry in self.of("twin")]
        if self.last_undo_of_direct_end(self.root) and "during the undo" in ran:
            yield "a call that was made during the undo was not merged"
        if self.of("twin sent") and "last" not in ran:
            yield "the last call with the key has not run"

    def rule_nothing_is_left_unfinished(self):
        raising = [undo for call in self.calls for undo in self.undos(call)]
        raising = ["undo" for undo in raising if self.operations[undo["operation"]]["undo"]["raises"]]
        if self.end["waiting"] or self.end["failed"] != raising:
            yield f"{self.end['waiting']} are waiting, and {self.end['failed']} have failed instead of {raising}"

    def rule_a_call_is_cancelled_only_for_a_reason(self):
        for quiet in self.of("quiet"):
            for call in (call for call in self.calls if quiet["states"].get(call) == "cancelled"):
                is_replaced = any(self.stops(below, quiet) for below in self.dependents(call, quiet))
                has_reason = self.stops(call, quiet) or self.is_overdue(call, quiet) or is_replaced
                if not (has_reason or self.is_below_undone(call, quiet)):
                    yield f"{call} is cancelled at {quiet['index']}"

    def is_after(self, began, latest):
        """While another worker overlaps a run, the test kit passes time without looking for deadlines."""
        run = self.of("run", run=began["run"])[0]
        is_overlapped = any(one["index"] > run["index"] for one in self.before(began, "overlap"))
        return (run if is_overlapped else began)["at"] > latest

    def rule_a_deadline_ends_its_call(self):
        for call in self.calls:
            latest = self.deadline(call)[1] + _LATENESS_S
            if late := [entry for entry in self.of("began", call=call) if self.is_after(entry, latest)]:
                yield f"{call} began a step at {late[0]['index']}"
            for quiet in self.of("quiet"):
                if quiet["at"] > latest and quiet["states"].get(call, "cancelled") not in _ENDED:
                    yield f"{call} is {quiet['states'][call]} at {quiet['index']}"
