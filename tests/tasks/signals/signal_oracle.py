"""The rules for signals, checked against a ledger. Nothing here imports the product.

A position is an index in the ledger. A send or a wait takes effect somewhere between the positions of its two notes.
"""

from collections import defaultdict
from math import inf

_ACCEPTED = {"accepted", "unanswered"}
_CLOCK_S = 0.002
"""Stored times are cut to milliseconds."""


def violations(entries):
    """Return the rules that a run of a program has broken."""
    history = History([{**entry, "position": position} for position, entry in enumerate(entries)])
    return [*history.waits(), *history.fates(), *history.refusals(), *history.answers(), *history.children()]


class History:
    def __init__(self, entries):
        self.entries = entries
        self.end = entries[-1]
        self.accepted = {}
        """The first note of each signal whose sender was told that it is stored."""
        for entry in self.of(*_ACCEPTED):
            self.accepted.setdefault(entry["signal"], entry)
        dropped = {entry["began"] for entry in self.of("refused", "rolled back")}
        self.first_sent = {}
        """The beginning of the first attempt that may have stored each signal."""
        for entry in self.of("sending"):
            if entry["position"] not in dropped and entry["how"] != "rollback":
                self.first_sent.setdefault(entry["signal"], entry)
        self.seen = {}
        """The first result of each wait that no restart has forgotten, in the order of the waits."""

    def of(self, *kinds):
        return [entry for entry in self.entries if entry["kind"] in kinds]

    def reopening(self, position):
        """Return the first position after this one at which a restart or a replacement may open the inbox."""
        later = self.entries[position:]
        found = (one for one in later if one["kind"] == "finished" or one.get("kept") is not None)
        return next(found, {"position": inf})["position"]

    def unread(self, names, before):
        """Return the signals of these names that were accepted before a position, and that no wait has taken."""
        taken = {entry["value"] for entry in self.seen.values()}
        return [
            entry
            for signal, entry in self.accepted.items()
            if entry["name"] in names and entry["position"] < before
            if signal not in taken and signal not in self.end["undelivered"]
        ]

    def waits(self):
        """Follow the runs, and judge each wait when it first returns."""
        generation, waiting, tries = 0, None, defaultdict(list)
        for entry in self.entries:
            step = entry.get("step")
            match entry["kind"]:
                case "run":
                    generation = entry["generation"]
                case "retried" if entry["kept"] is not None:
                    for key in [key for key in tries if key[0] == generation and key[1] not in entry["kept"]]:
                        del tries[key]
                        self.seen.pop(key, None)
                case "reached" | "left":
                    waiting = entry.get("operation", waiting)
                    tries[step].append(entry)
                case "saw" if step not in self.seen:
                    judge = self.timeout if entry["value"] is None else self.taking
                    yield from judge(entry, tries[step])
                    self.seen[step] = entry
                case "saw" if entry["value"] != self.seen[step]["value"]:
                    yield f"{step} saw {self.seen[step]['value']}, and later {entry['value']}"
                case "waiting" if self.unread(waiting["names"], entry["position"]):
                    yield f"the task still waits at {entry['position']}, although it has a signal"

    def taking(self, saw, tries):
        signal, operation = saw["value"], saw["operation"]
        sent = self.first_sent.get(signal)
        if sent is None or sent["name"] not in operation["names"]:
            yield f"{saw['step']} read {signal}, which was refused, rolled back or has another name"
            return
        if any(entry["value"] == signal for entry in self.seen.values()):
            yield f"{signal} was read twice"
        # This covers the order of one sender's signals, and that of any two sends that do not overlap.
        for earlier in self.unread(operation["names"], sent["position"]):
            yield f"{signal} has overtaken {earlier['signal']}"
        if operation["kind"] != "wait_for" and operation["timeout"] and not operation["close"]:
            # The entry before a `left` shows whether the run was killed, possibly before it had stored the wait.
            left = [one for one in tries if one["kind"] == "left" and not self.was_killed(one)]
            if left and sent["at"] > left[0]["at"] + operation["timeout"] + _CLOCK_S:
                yield f"{saw['step']} read {signal}, which was sent after its timeout"

    def was_killed(self, left):
        return self.entries[left["position"] - 1]["kind"] == "crash"

    def timeout(self, saw, tries):
        operation = saw["operation"]
        closed = [one for step, one in self.seen.items() if step[0] == saw["step"][0] and _closes(one)]
        deadline = tries[0]["at"] + (inf if operation["timeout"] is None else operation["timeout"])
        if not closed and saw["at"] < deadline - _CLOCK_S:
            yield f"{saw['step']} timed out early"
        until = self.reopening(saw["position"]) if operation["close"] else saw["position"]
        for entry in self.unread(operation["names"], until):
            is_direct = entry["how"] != "commit"
            was_in_time = entry["position"] < tries[0]["position"] or entry["at"] < deadline - _CLOCK_S
            if (is_direct and operation["close"] and self.is_new(entry)) or (was_in_time and not closed):
                yield f"{saw['step']} timed out, although {entry['signal']} was accepted"

    def is_new(self, accepted):
        """Return whether no earlier or overlapping attempt may have stored a signal."""
        attempts = [one for one in self.of("sending") if one["signal"] == accepted["signal"]]
        others = [one for one in attempts if one["position"] < accepted["position"] and one["how"] != "rollback"]
        return len(others) == 1

    def fates(self):
        """An accepted signal is read once, or stays visible. Call this after `waits`."""
        end = self.end
        is_stopped = bool(self.of("stopping"))
        if end["state"] != "succeeded" and not (is_stopped and end["state"] in {"cancelled", "revoked"}):
            yield f"the call has ended as {end['state']}"
        read = {entry["value"] for entry in self.seen.values()}
        shown = {*end["unread"], *end["undelivered"], *(end["in_steps"] if is_stopped else ())}
        for signal in end["unread"]:
            if signal in read or signal not in self.first_sent or end["unread"].count(signal) > 1:
                yield f"{signal} is shown as unread, although it was read, refused or shown already"
        lost = [signal for signal in self.accepted if signal not in read | shown]
        if lost:
            yield f"{lost} were neither read nor shown"
        for signal in end["undelivered"]:
            entry = self.accepted.get(signal)
            if entry and entry["how"] != "commit" and self.is_new(entry):
                yield f"{signal} was accepted outside a transaction, but came after the close"

    def refusals(self):
        """Only a call that may have ended, or closed its inbox, refuses a signal."""
        for entry in self.of("refused"):
            earlier = self.entries[: entry["position"]]
            runs = [one for one in self.entries[: entry["began"]] if one["kind"] == "run"]
            first = next((one["position"] for one in runs if one["generation"] == runs[-1]["generation"]), 0)
            may_close = any(one["kind"] == "reached" and one["operation"]["close"] for one in earlier[first:])
            has_ended = any(one["kind"] == "stopping" or one.get("is_last") for one in earlier)
            if not (may_close or has_ended):
                yield f"{entry['signal']} was refused by an open call"

    def answers(self):
        """The first reply to a signal is the answer to every ask that begins after it."""
        first = {}
        for entry in self.of("replied"):
            first.setdefault(entry["signal"], entry)
        for entry in self.of("accepted", "unanswered", "refused"):
            reply = first.get(entry["signal"])
            if entry["how"] != "ask":
                continue
            if "answer" not in entry:
                if reply and reply["position"] < entry["began"]:
                    yield f"{entry['signal']} has a reply, but an ask was {entry['kind']}"
                continue
            # A cancelled run stores its reply without noting it.
            possible = [reply] if reply else [one for one in self.of("replying") if one["signal"] == entry["signal"]]
            if entry["answer"] not in [one["answer"] for one in possible]:
                yield f"{entry['signal']} was answered with {entry['answer']}, which is not its first reply"

    def children(self):
        """A step starts one child until a restart forgets it. Every child finishes, whatever happens to its parent."""
        ids, generation = {}, 0
        for entry in self.of("run", "retried", "started"):
            generation = entry.get("generation", generation)
            if entry.get("kept") is not None:
                ids = {step: one for step, one in ids.items() if step[0] != generation or step[1] in entry["kept"]}
            elif "step" in entry and ids.setdefault(entry["step"], entry["task_id"]) != entry["task_id"]:
                yield f"{entry['step']} has started a second child"
        started = {entry["task_id"] for entry in self.of("started")}
        stored = set(self.end["children"])
        if not started <= stored or len(stored - started) > len(self.of("stopping")):
            yield f"the steps returned {started}, but the children are {stored}"
        if stored != {entry["task_id"] for entry in self.of("child")}:
            yield "a child has not finished"
        if any(set(entry["children"]) != stored for entry in self.of("stopped")):
            yield "a cancelled call has started a child"


def _closes(saw):
    return saw["value"] is None and saw["operation"]["close"]
