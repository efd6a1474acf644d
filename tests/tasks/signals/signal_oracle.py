"""The rules for signals, checked against a ledger. Nothing here imports the product.

A position is an index in the ledger. A send or a wait takes effect somewhere between the positions of its two notes.
A signal is sent `to` a call's id, or to "", which is the entity's signature.
"""

from collections import defaultdict
from itertools import pairwise
from math import inf

_ACCEPTED = {"accepted", "unanswered"}
_OUTSIDE_TRANSACTIONS = {"direct", "ask"}
_CLOCK_S = 0.002
"""Stored times are cut to milliseconds."""


def violations(entries):
    """Return the rules that a run of a program has broken."""
    history = History([{**entry, "position": position} for position, entry in enumerate(entries)])
    rules = (history.waits, history.calls, history.fates, history.refusals, history.answers, history.children)
    return [violation for rule in rules for violation in rule()]


class History:
    def __init__(self, entries):
        self.entries = entries
        self.limits, self.end = entries[0], entries[-1]
        (self.kept,) = self.of("kept")
        """The signals that failed calls held before an operator has retried those of the entity."""
        self.accepted = {}
        """The first note of each signal whose sender was told that it is stored."""
        for entry in self.of(*_ACCEPTED):
            self.accepted.setdefault(entry["signal"], entry)
        dropped = {entry["began"] for entry in self.of("refused", "full")}
        self.first_sent = {}
        """The beginning of the first attempt that may have stored each signal."""
        for entry in self.of("sending"):
            if entry["position"] not in dropped and entry["how"] != "rollback":
                self.first_sent.setdefault(entry["signal"], entry)
        self.first_runs = {}
        for entry in self.of("run"):
            self.first_runs.setdefault(entry["call"], entry)
        self.stops = {entry["call"]: entry["position"] for entry in self.of("stopping")}
        self.seen = {}
        """The first result of each wait that no restart has forgotten, in the order of the waits."""
        self.given_back = {}
        """The call to which a restart has given each signal back. The signal then counts as sent to its id."""

    def of(self, *kinds, call=None):
        return [entry for entry in self.entries if entry["kind"] in kinds and call in {None, entry.get("call")}]

    def reopening(self, position):
        """Return the first position after this one at which a restart or a replacement may open the inbox."""
        later = self.entries[position:]
        found = (one for one in later if one["kind"] == "finished" or (one["kind"] == "retried" and _restarts(one)))
        return next(found, {"position": inf})["position"]

    def may_have_closed(self, call, before):
        return any(one["position"] < before and one["operation"]["close"] for one in self.of("reached", call=call))

    def keeps_until(self, call):
        """Return the position before which a signal must have been sent, if the call's end is to fail it."""
        if stopped := self.of("stopped", call=call):
            return stopped[0]["position"] if stopped[0]["is_stopped"] else self.deaf_until(call)
        return self.deaf_until(call)

    def deaf_until(self, call):
        """A call that has read nothing fails the signals that its last run could see, or all if it is undone."""
        runs = self.of("run", call=call)
        if not runs or any(one["value"] for step, one in self.seen.items() if step[0] == call):
            return 0
        if runs[0]["script"]["end"] == "undo":
            return next((one["position"] for one in self.of("run") if one["position"] > runs[-1]["position"]), inf)
        return runs[-1]["position"]

    def is_set_aside(self, signal, call, position):
        """Return whether a signal is no longer on its way to a call, because it has become a failed call or will."""
        sent = self.first_sent[signal]
        if sent["to"]:
            return signal in self.kept["signals"] and self.may_have_closed(call, position)
        others = {one: ended for one, ended in self.end["calls"].items() if one != call}
        if any(signal in ended["unread"] + ended["in_steps"] for one, ended in others.items() if one in self.stops):
            return True
        began = self.first_runs[call]["position"]
        earlier = [one for one in others if self.first_runs.get(one, {"position": 0})["position"] < began]
        return signal in self.kept["signals"] and any(sent["position"] < self.keeps_until(one) for one in earlier)

    def unread(self, wait, names):
        """Return the accepted signals of these names that are due to the call of a wait, and that none has taken."""
        taken, call = {entry["value"] for entry in self.seen.values()}, wait["call"]
        return [
            entry
            for signal, entry in self.accepted.items()
            if entry["name"] in names and self.given_back.get(signal, entry["to"]) in {"", call}
            if signal not in taken and not self.is_set_aside(signal, call, wait["position"])
        ]

    def waits(self):
        """Follow the runs, and judge each wait when it first returns."""
        generations, waiting, tries = {}, {}, defaultdict(list)
        for entry in self.entries:
            step, call = entry.get("step"), entry.get("call")
            match entry["kind"]:
                case "run":
                    generations[call] = entry["generation"]
                case "retried" if _restarts(entry):
                    for key in [key for key in tries if _forgets(entry, generations.get(call), key)]:
                        del tries[key]
                        self.given_back[self.seen.pop(key, {}).get("value")] = call
                case "reached" | "left":
                    waiting[call] = entry.get("operation", waiting.get(call))
                    tries[step].append(entry)
                case "saw" if step not in self.seen:
                    judge = self.timeout if entry["value"] is None else self.taking
                    yield from judge(entry, tries[step])
                    self.seen[step] = entry
                case "saw" if entry["value"] != self.seen[step]["value"]:
                    yield f"{step} saw {self.seen[step]['value']}, and later {entry['value']}"
                case "waiting":
                    for one in self.unread(entry, waiting[call]["names"]):
                        if one["position"] < entry["position"]:
                            yield f"{call} still waits at {entry['position']}, although it has {one['signal']}"

    def taking(self, saw, tries):
        signal, operation = saw["value"], saw["operation"]
        sent = self.first_sent.get(signal)
        if sent is None or sent["name"] not in operation["names"] or sent["to"] not in {"", saw["call"]}:
            yield f"{saw['step']} read {signal}, which was refused, rolled back, or has another name or recipient"
            return
        if any(entry["value"] == signal for entry in self.seen.values()):
            yield f"{signal} was read twice"
        # This covers the order of one sender's signals, and that of any two sends that do not overlap.
        for earlier in self.unread(saw, operation["names"]):
            if self.precedes(earlier, signal):
                yield f"{signal} has overtaken {earlier['signal']} at {saw['position']}"
        if operation["kind"] != "wait_for" and operation["timeout"] and not operation["close"]:
            # The entry before a `left` shows whether the run was killed, possibly before it had stored the wait.
            left = [one for one in tries if one["kind"] == "left" and not self.was_killed(one)]
            if left and sent["at"] > left[0]["at"] + operation["timeout"] + _CLOCK_S:
                yield f"{saw['step']} read {signal}, which was sent after its timeout"

    def precedes(self, accepted, signal):
        """Return whether an accepted signal must be read before another, whichever attempt has stored each."""
        # If another sender's transaction already holds its id, it is a repeat, and has the place of that one's commit.
        own = (one for one in self.of(*_ACCEPTED) if one["signal"] == accepted["signal"])
        earlier = [one for one in own if one["how"] == "commit" and one["began"] < accepted["began"]]
        accepted = max([accepted, *earlier], key=lambda one: one["position"])
        for sent in self.of("sending"):
            if sent["signal"] != signal or sent["position"] < self.first_sent[signal]["position"]:
                continue
            is_in_group = accepted["group"] == sent["group"] and accepted["began"] < sent["began"]
            if sent["position"] < accepted["position"] and not is_in_group:
                return False
        return True

    def was_killed(self, left):
        return self.entries[left["position"] - 1]["kind"] == "crash"

    def timeout(self, saw, tries):
        operation = saw["operation"]
        closed = [one for step, one in self.seen.items() if step[:2] == saw["step"][:2] and _closes(one)]
        deadline = tries[0]["at"] + (inf if operation["timeout"] is None else operation["timeout"])
        if not closed and saw["at"] < deadline - _CLOCK_S:
            yield f"{saw['step']} timed out early"
        if self.stops.get(saw["call"], inf) < saw["position"]:
            return
        until = self.reopening(saw["position"]) if operation["close"] else saw["position"]
        for entry in self.unread(saw, operation["names"]):
            was_in_time = entry["position"] < tries[0]["position"] or entry["at"] < deadline - _CLOCK_S
            is_missed = (operation["close"] and self.keeps_open(entry)) or (was_in_time and not closed)
            if entry["position"] < until and is_missed:
                yield f"{saw['step']} timed out at {saw['position']}, although {entry['signal']} was accepted"

    def keeps_open(self, accepted):
        """Return whether a signal's sender has been told that the inbox of its call was still open.

        It has not if the signal has waited for a commit or the relay, or if another attempt may have stored it. Nor has
        it if the call has closed its inbox during the attempt.
        """
        earlier = [one for one in self.of("sending") if one["position"] < accepted["position"]]
        attempts = [one for one in earlier if one["signal"] == accepted["signal"] and one["how"] != "rollback"]
        may_follow_rows = any(one["how"] == "sql" for one in earlier)
        is_direct = accepted["how"] in _OUTSIDE_TRANSACTIONS and not may_follow_rows
        during = self.entries[accepted["began"] : accepted["position"]]
        has_closed = any(one["kind"] == "saw" and one["call"] == accepted["to"] and _closes(one) for one in during)
        return bool(accepted["to"]) and is_direct and len(attempts) == 1 and not has_closed

    def calls(self):
        """Each call begins with the sender's arguments, after the end of the one before it, and everything ends."""
        ends = {"return": "succeeded", "throws": "raised", "undo": "failed"}
        for call, ended in self.end["calls"].items():
            first = self.first_runs.get(call)
            if call not in self.stops and (first is None or ended["state"] != ends[first["script"]["end"]]):
                yield f"{call} has ended as {ended['state']}"
            if first and first["generation"]:
                yield f"{call} began with the arguments of a replacement"
        runs = self.of("run")
        for run, following in pairwise(runs):
            if following["call"] != run["call"] and self.first_runs[following["call"]] is not following:
                yield f"{run['call']} and {following['call']} have overlapped"
        if self.end["unfinished"] or self.of("restless"):
            yield f"work goes on for ever, or is left: {self.end['unfinished']}"

    def fates(self):
        """An accepted signal is read once, or stays visible where the rules put it. Call this after `waits`."""
        calls = self.end["calls"]
        read = {entry["value"] for entry in self.seen.values()}
        unread = [(signal, call) for call, ended in calls.items() for signal in ended["unread"]]
        for signal, call in unread:
            sent = self.first_sent.get(signal)
            # A crash can leave a copy of a failed signal in an ended call, and the signal itself in a cancelled one.
            is_copy = sent and not sent["to"] and signal in self.kept["signals"]
            is_stranded = (is_copy or call in self.stops) and self.has_crashed_after(call)
            if sent is None or (not is_stranded and (signal in read or unread.count((signal, call)) > 1)):
                yield f"{signal} is shown as unread, although it was read, refused or shown already"
            elif self.given_back.get(signal, sent["to"]) != call and not is_stranded:
                yield f"{signal} has stayed in {call}"
        # A cancelled run stores a step without noting it.
        in_steps = {signal for call in self.stops for signal in calls[call]["in_steps"]}
        shown = {*(signal for signal, _call in unread), *self.end["kept"], *in_steps}
        if lost := [signal for signal in self.accepted if signal not in read | shown]:
            yield f"{lost} were neither read nor shown"
        for signal, error in self.kept["signals"].items():
            if sent := self.first_sent.get(signal):
                yield from self.keeping(sent, error)

    def has_crashed_after(self, call):
        ends = [one["position"] for one in self.of("finished", "stopping", call=call)]
        return any(crash["position"] > min(ends, default=inf) for crash in self.of("crash"))

    def keeping(self, sent, error):
        """Judge a signal that has become a failed call."""
        signal = sent["signal"]
        if not sent["to"]:
            if not any(sent["position"] < self.keeps_until(call) for call in self.end["calls"]):
                yield f"{signal} was not passed on: {error}"
            if signal in self.end["kept"]:
                yield f"{signal} has failed again, although the next call reads everything"
        elif (accepted := self.accepted.get(signal)) and self.keeps_open(accepted) and not self.may_be_full():
            yield f"{signal} was accepted outside a transaction, but has failed: {error}"

    def may_be_full(self):
        return self.limits["MAX_SIGNALS"] < len(self.first_sent) or self.limits["MAX_SIGNAL_BYTES"] < 100_000

    def refusals(self):
        """Only a call that may have ended or closed its inbox refuses a signal, and a recipient that may be full."""
        for entry in self.of("refused"):
            call, position = entry["to"], entry["position"]
            runs = [one for one in self.of("run", call=call) if one["position"] < entry["began"]]
            first = next((one["position"] for one in runs if one["generation"] == runs[-1]["generation"]), 0)
            earlier = [one for one in self.entries[first:position] if one.get("call") == call]
            may_close = any(one["kind"] == "reached" and one["operation"]["close"] for one in earlier)
            if not (may_close or self.stops.get(call, inf) < position or any(one.get("is_last") for one in earlier)):
                yield f"{entry['signal']} was refused by an open call"
        for entry in self.of("full"):
            sent = [one for one in self.of("sending") if one["position"] < entry["position"]]
            read = [one for one in self.seen.values() if one["value"] and one["position"] < entry["began"]]
            if entry["how"] in {"commit", "sql"} or len(sent) - len(read) <= self.limits["MAX_UNREAD"]:
                yield f"{entry['signal']} was refused although there was room"

    def answers(self):
        """The first reply to a signal is the answer to every ask that looks after it, whichever call has replied."""
        first = {}
        for entry in self.of("replied"):
            first.setdefault(entry["signal"], entry)
        for entry in self.of("accepted", "unanswered", "refused"):
            signal, reply = entry["signal"], first.get(entry["signal"])
            if entry["how"] != "ask":
                continue
            if "answer" in entry:
                # A cancelled run stores its reply without noting it.
                possible = [reply] if reply else [one for one in self.of("replying") if one["signal"] == signal]
                if entry["answer"] not in [one["answer"] for one in possible]:
                    yield f"{signal} was answered with {entry['answer']}, which is not its first reply"
                continue
            # Other asks may have interrupted this one, so the first of the looks is the one to rely on.
            looks = [one["position"] for one in self.of("looking") if entry["began"] < one["position"]]
            looked = min([*looks, entry["position"]]) if looks and looks[0] < entry["position"] else entry["began"]
            if reply and reply["position"] < looked:
                yield f"{signal} has a reply, but an ask was {entry['kind']} at {entry['position']}"
            elif reply and entry.get("has_ended") and not entry["to"] and signal not in self.kept["signals"]:
                yield f"an ask has given up on {signal}, which was answered later"

    def children(self):
        """A step starts one child until a restart forgets it. Every child finishes, whatever happens to its parent."""
        ids, generations = {}, {}
        for entry in self.of("run", "retried", "started"):
            generation = generations[entry["call"]] = entry.get("generation", generations.get(entry["call"]))
            if entry["kind"] == "retried" and _restarts(entry):
                ids = {step: one for step, one in ids.items() if not _forgets(entry, generation, step)}
            elif "step" in entry and ids.setdefault(entry["step"], entry["task_id"]) != entry["task_id"]:
                yield f"{entry['step']} has started a second child"
        started = {entry["task_id"] for entry in self.of("started")}
        stored = set(self.end["children"])
        if not started <= stored or len(stored - started) > len(self.stops):
            yield f"the steps returned {started}, but the children are {stored}"
        if stored != {entry["task_id"] for entry in self.of("child")}:
            yield "a child has not finished"
        for entry in self.of("stopped"):
            own = {one["task_id"] for one in self.of("started", call=entry["call"])}
            is_only_call = len(self.end["calls"]) == 1
            if entry["is_stopped"] and not (stored if is_only_call else own) <= set(entry["children"]):
                yield "a cancelled call has started a child"


def _restarts(retried):
    return retried["kept"] is not None


def _forgets(retried, generation, step):
    return step[:2] == (retried["call"], generation) and step[2] not in retried["kept"]


def _closes(saw):
    return saw["value"] is None and saw["operation"]["close"]
