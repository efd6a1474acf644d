"""Judge the ledger of a program by the rules for workflows. It imports nothing from the product.

The driver's own entries say what it did: `crash`, `shutdown`, `stopped`, `retried`, `signal`, `called`, `held` and
`healed`. With `idle` it says that nothing was left to run at that time. Its last entry, `end`, has the states of the
program's tasks and the warnings that were logged.
"""

from collections import defaultdict
from itertools import combinations, pairwise
from math import inf

from tests.workflows.programs import LIMIT_BURST, LIMIT_RATE, MAX_RETRIES, nodes_of, open_calls, steps_of

_UNFINISHED = {"waiting", "scheduled", "running", "retrying", "suspended", "paused"}
_PRECISION_S = 0.0011  # Times are stored in milliseconds.


def violations(program, entries, *, exact):
    """Return the broken rules. With `exact`, one task ran at a time, on a clock that the driver moved."""
    judge = (_JudgeOfRetrySteps if program["root"].get("retry_steps") else _Judge)(program, entries, exact)
    checks = [getattr(judge, name) for name in dir(judge) if name.startswith("rule_")]
    return [f"rule {check.__name__.split('_')[1]}: {text}" for check in checks for text in check()]


class _Judge:
    def __init__(self, program, entries, exact):
        self.program = program
        self.entries = [{**entry, "index": index} for index, entry in enumerate(entries)]
        self.exact = exact
        self.nodes = [*nodes_of(program["root"]), *nodes_of(program["after"])]
        self.operations = {operation["name"]: operation for node in self.nodes for operation in node["operations"]}
        steps = [step for operation in self.operations.values() for step in steps_of(operation)]
        self.using = {step["name"]: step["using"] for step in steps if "using" in step}
        self.starts = {name: one for name, one in self.operations.items() if one["kind"] == "start"}
        self.end = entries[-1]
        self.stop = next(iter(self.of("stopped")), None)

    def of(self, *kinds, **fields):
        return [entry for entry in self.entries if entry["kind"] in kinds and fields.items() <= entry.items()]

    def by(self, kind, field):
        grouped = defaultdict(list)
        for entry in self.of(kind):
            grouped[entry[field]].append(entry)
        return grouped

    def between(self, first, second, *kinds):
        return [entry for entry in self.of(*kinds) if first["index"] < entry["index"] < second["index"]]

    def retries_between(self, first, second):
        """Return the numbers of the operator's retries. Each takes effect between its call and its return."""
        called = [entry for entry in self.of("retried") if entry["index"] < second["index"]]
        returned = [entry for entry in self.of("retry returned") if entry["index"] < first["index"]]
        return set(range(len(returned), len(called)))

    def max_retries(self, step):
        return self.using[step]["max_retries"] if step in self.using else MAX_RETRIES

    def since(self, starts, entry, **fields):
        """Return the entries of this one's kind, up to it, that follow the last of the earlier `starts`."""
        start = max((one["index"] for one in starts if one["index"] < entry["index"]), default=-1)
        return [one for one in self.of(entry["kind"], **fields) if start < one["index"] <= entry["index"]]

    def restarts(self, node):
        """Return the entries after which the steps of a node that runs again have all their retries."""
        revoked = min((one["index"] for one in self.revocations_above({node})), default=inf)
        reruns = [run for run in self.of("run", node=node, retries=0) if run["index"] > revoked]
        return self.of("failed", node=node) + reruns

    def is_shown(self, failure):
        """Return whether the task's function has seen the error of a failed step."""
        return any(one["index"] > failure["index"] for one in self.of("error", "raised", run=failure["run"]))

    def rule_1_finished_work_is_not_repeated(self):
        for step, done in self.by("done", "step").items():
            used = set()
            for first, second in pairwise(done):
                crashes = self.between(first, second, "crash")
                if self.exact:  # A crash excuses only the step that it interrupts.
                    crashes = [one for one in crashes if not self.between(first, one, "began")]
                elif not crashes:
                    crashes = [one for one in self.of("crash") if abs(one["at"] - first["at"]) < 1]
                if crashes:
                    continue
                retries = self.retries_between(first, second) - used
                if first["unstorable"] and retries:
                    used.add(min(retries))
                else:
                    yield f"{step} had its effect twice"

    def rule_1_a_task_keeps_its_id(self):
        for node, runs in self.by("run", "node").items():
            if len({run["task_id"] for run in runs}) > 1:
                yield f"{node} ran under several ids"

    def rule_1_a_finished_step_renews_the_retries(self):
        for node in self.nodes:
            mild = all(
                (one["kind"] in {"sleep", "wait"} and not one.get("gives_up"))
                or (one["kind"] == "step" and one["fails"] <= self.max_retries(one["name"]) and not one["unstorable"])
                for one in node["operations"]
            )
            if node["retries"] and mild and self.of("failed", node=node["name"]):
                yield f"{node['name']} ran out of retries"

    def rule_1_an_undone_task_waits_for_an_operator(self):
        root = self.program["root"]["name"]
        for failure in self.of("failed", node=root):
            last_run = [run for run in self.of("run", node=root) if run["index"] < failure["index"]][-1]
            undone = [one for one in self.of("done", run=last_run["run"]) if one["step"].endswith(" handled")]
            undone = [one for one in undone if self.operations[one["step"].split()[0]]["handling"] == "undo"]
            later = [run for run in self.of("run", node=root) if run["index"] > failure["index"]]
            if undone and later and root not in [one["task_id"] for one in self.between(last_run, later[0], "retried")]:
                yield f"{root} went on by itself after it had undone its work"

    def rule_1_an_operator_must_name_the_step_that_has_undone_the_work(self):
        """The operator may name it in the retry of the task's caller."""
        if self.program.get("allows_retries"):
            yield from (f"a retry needed {one['despite']}" for one in self.of("retry returned") if one["despite"])
            return
        for raised in self.of("raised") if self.exact else ():
            later = [run for run in self.of("run", node=raised["node"]) if run["index"] > raised["index"]]
            if later and self.of("handled", run=raised["run"], operation=raised["operation"]):
                named = [name for one in self.between(raised, later[0], "retry returned") for name in one["despite"]]
                if f"{raised['operation']} handled" not in named:
                    yield f"{raised['node']} ran again, although the handler of {raised['operation']} was not named"

    def rule_1_a_result_that_cannot_be_stored_fails_the_task_even_if_it_is_caught(self):
        for done in self.of("done", unstorable=True) if self.exact else ():
            if any(one["index"] > done["index"] for one in self.of("began", "saw", "finished", run=done["run"])):
                yield f"{done['node']} went on after the result of {done['step']}"
            following = [one for one in self.of("run", "failed", node=done["node"]) if one["index"] > done["index"]]
            if following and following[0]["kind"] == "run" and not self.between(done, following[0], "crash"):
                yield f"{done['node']} was retried automatically after the result of {done['step']}"

    def rule_1_retries_finish_the_program(self):
        replacing = [node for node in _replacements(self.program["root"]) if self.of("ignored", node=node["name"])]
        expected = "cancelled" if replacing else "succeeded"
        state = self.end["states"].get(self.program["root"]["name"])
        if self.stop is None and state != expected:
            yield f"the root is {state} after every retry"
        after = self.program["after"]
        if self.stop is None and after and not replacing and not self.of("run", node=after["name"]):
            yield "the chain did not go on"

    def rule_2_each_step_has_its_own_result(self):
        for seen in self.of("saw", caught=False):
            operation = self.operations[seen["operation"]]
            if not operation.get("propagate", True):
                is_right = self.is_outcome(seen["value"], self.canvas_of(operation), seen)
            elif operation["kind"] in {"call", "get"}:
                is_right = seen["value"] == _canvas_result(self.canvas_of(operation))
            else:
                is_right = not steps_of(operation) or seen["value"] == _result(operation)
            if not is_right:
                yield f"{seen['operation']} returned {seen['value']}"

    def canvas_of(self, operation):
        return self.starts.get(operation.get("call"), operation)["canvas"]

    def is_outcome(self, value, canvas, seen):
        """Return whether each place of a value has its member's result, or an error if one of its tasks had failed."""
        if "group" in canvas:
            pairs = zip(value, canvas["group"], strict=True)
            return isinstance(value, list) and all(self.is_outcome(item, member, seen) for item, member in pairs)
        if isinstance(value, dict):
            return bool(self.setbacks(canvas)) or self.stop is not None
        finished = [one["node"] for one in self.of("finished") if one["index"] < seen["index"]]
        return value == _canvas_result(canvas) and value in finished

    def of_nodes(self, canvas, *kinds, with_called=True):
        names = {node["name"] for node in nodes_of(canvas, with_called=with_called)}
        return [entry for entry in self.of(*kinds) if entry["node"] in names]

    def revocations(self, start):
        """Return the entries after which a started call is revoked: by its `revoke`, or by its caller's `Ignore`."""
        revokes = {name for name, one in self.operations.items() if one["kind"] == "revoke" and one["call"] == start}
        stored = min((one["index"] for one in self.of("saw") if one["operation"] in revokes), default=inf)
        found = [one for one in self.of("reached") if one["operation"] in revokes and one["index"] < stored]
        for started in self.of("saw", operation=start):
            found += self.of("ignored", run=started["run"])
        return sorted(found, key=lambda entry: entry["index"])

    def revocations_above(self, names):
        above = [name for name, one in self.starts.items() if names & {n["name"] for n in nodes_of(one["canvas"])}]
        return [entry for name in above for entry in self.revocations(name)]

    def setbacks(self, canvas):
        """Return the entries that may have ended one of a canvas's tasks without a result."""
        revocations = self.revocations_above({node["name"] for node in nodes_of(canvas)})
        return self.of_nodes(canvas, "failed", "ignored") + revocations + self.of("stopped")

    def success(self, canvas):
        """Return the entry with which the last task of a canvas has succeeded, or None."""
        ends = [self.of("succeeded", node=name) for name in _flattened(_canvas_result(canvas))]
        return max((end[0] for end in ends), key=lambda entry: entry["index"]) if all(ends) else None

    def earliest_end_of_call(self, start):
        """Return an entry before which a started call cannot have ended, or None if it never has."""
        canvas = self.starts[start]["canvas"]
        ends = filter(None, [self.success(canvas), *self.setbacks(canvas)])
        return min(ends, key=lambda entry: entry["index"], default=None)

    def latest_end_of_call(self, start):
        """Return an entry by which a started call's caller has got its result for good, or None."""
        canvas = self.starts[start]["canvas"]
        end = self.success(canvas)
        if end is None and "name" in canvas and "replacement" not in canvas and not self.raisings(start):
            end = next(reversed(self.of("failed", node=canvas["name"])), None)
        later = (idle for idle in self.of("idle") if end and idle["index"] > end["index"])
        return next(later, None)

    def raisings(self, start):
        """Return the entries at which a task may have raised a started call's error."""
        gets = {name for name, one in self.operations.items() if one["kind"] == "get" and one["call"] == start}
        found = [entry for entry in self.of("raised") if entry["operation"] in gets]
        for node in self.nodes:
            if self.starts[start] in (calls := open_calls(node)):
                earlier = [self.success(one["canvas"]) for one in calls[: calls.index(self.starts[start])]]
                after = max((end["index"] if end else inf for end in earlier), default=-1)
                found += [entry for entry in self.of("ending", node=node["name"]) if entry["index"] > after]
        return found

    def choices(self):
        """Yield each `receive` that has returned, with the first entry of that."""
        for name, seen in self.by("saw", "operation").items():
            if self.operations[name]["kind"] == "receive":
                yield self.operations[name], seen[0]

    def unread_signal(self, moment):
        taken = {one["value"] for one in self.of("saw") if one["index"] < moment["index"] and _is_signal(one["value"])}
        return next((signal for signal in self.of("signal") if signal["value"] not in taken), None)

    def rule_start_receive_returns_what_came_first(self):
        """A crash before the `receive` is stored may move its timeout, so that is known only within two bounds."""
        for receive, seen in self.choices() if self.exact else ():
            name, value, timeout = receive["name"], seen["value"], receive["timeout"]
            signal = self.unread_signal(seen) if receive["signals"] else None
            reached = self.of("reached", operation=name)[0]
            if value is None:
                chosen = {"at": reached["at"] + (inf if timeout is None else timeout), "index": reached["index"]}
            else:
                chosen = self.earliest_end_of_call(value) if value in receive["calls"] else signal
            if chosen is None or chosen["index"] > seen["index"] or chosen["at"] > seen["at"] + _PRECISION_S:
                yield f"{name} returned {value} before that had happened"
                continue
            rivals = {call: self.latest_end_of_call(call) for call in receive["calls"]}
            for rival, end in rivals.items():
                if end and rival != value and end["at"] < chosen["at"] - _PRECISION_S:
                    yield f"{name} returned {value}, although {rival} had ended before"
            is_first = signal and (signal["index"] < chosen["index"] or signal["at"] < chosen["at"] - _PRECISION_S)
            if is_first and value != signal["value"]:
                yield f"{name} returned {value}, although {signal['value']} had come before"
            is_late = timeout and chosen["at"] > reached["at"] + timeout + _PRECISION_S
            if is_late and not self.between(reached, seen, "crash", "shutdown") and not self.of("shutdown"):
                yield f"{name} returned {value}, which came after its timeout"

    def rule_start_a_task_ends_only_after_its_open_calls(self):
        for node in self.nodes if self.exact else ():
            ends = self.of("succeeded", node=node["name"]) + self.of_nodes(node.get("replacement"), "run")
            for start in open_calls(node) if ends else ():
                success = self.success(start["canvas"])
                if success is None or success["index"] > ends[0]["index"]:
                    yield f"{node['name']} ended before {start['name']}"

    def is_restarted(self, start, first, run):
        """Return whether an operator, or an error that the caller has raised, explains a run that follows an entry."""
        ids = {one["task_id"] for one in self.of_nodes(self.starts[start]["canvas"], "run")}
        is_retried = any(one["task_id"] in ids for one in self.between(first, run, "retried"))
        is_revoked = any(one["kind"] == "reached" for one in self.revocations(start))
        return is_retried or (not is_revoked and any(one["index"] < run["index"] for one in self.raisings(start)))

    def rule_start_only_a_call_whose_error_was_raised_runs_again(self):
        for name, start in self.starts.items() if self.exact else ():
            for end in self.of_nodes(start["canvas"], "failed", "succeeded", with_called=False):
                run = next((one for one in self.of("run", node=end["node"]) if one["index"] > end["index"]), None)
                if run and end["kind"] == "succeeded":
                    yield f"{end['node']} ran again after it had succeeded"
                elif run and not self.is_restarted(name, end, run) and not self.of("ignored"):
                    yield f"{end['node']} ran again, although nothing had raised the error of {name}"

    def rule_start_a_revoked_call_does_no_more_work(self):
        for name, start in self.starts.items() if self.exact else ():
            for revoked in self.revocations(name)[:1]:
                if revoked["kind"] == "ignored":
                    done = [idle for idle in self.of("idle") if idle["index"] > revoked["index"]]
                else:
                    done = self.of("saw", operation=revoked["operation"])
                began = self.of_nodes(start["canvas"], "began", with_called=False)
                late = [one for one in began if done and self.is_too_late(one, done[0], began)]
                is_rerun = self.of("ignored") and len(self.of("run", node=revoked["node"])) > 1
                if late and not self.is_restarted(name, revoked, late[0]) and not is_rerun:
                    yield f"{late[0]['step']} began after {name} was revoked"

    def is_too_late(self, step, revoked, began):
        """A task that a worker has claimed already may begin one more operation."""
        own = [one for one in began if one["node"] == step["node"] and revoked["index"] < one["index"] <= step["index"]]
        operations = {_operation_of(self.operations, one["step"]) for one in own}
        return len(operations) > 1 or bool(self.between(revoked, step, "idle"))

    def rule_start_no_correct_program_is_held_or_refused(self):
        """An automatic retry is refused at the `start` of a call whose task has undone its work."""
        for entry in self.of("failed") if self.starts else ():
            if entry["error"] == "InvalidInputError" and not self.of("done", unstorable=True):
                yield f"{entry['node']} was refused"
        for entry in self.of("error"):
            operation = self.operations[entry["operation"]]
            is_undone = operation["kind"] == "start" and self.of_nodes(operation["canvas"], "handled")
            if operation["kind"] in {"start", "receive", "revoke"} and not is_undone:
                yield f"{entry['operation']} raised"
        yield from (line for line in self.end["warnings"] if "workflow-changed" in line or "step-not-reached" in line)

    def rule_propagate_a_call_without_it_raises_nothing(self):
        for error in self.of("error"):
            if not self.operations[error["operation"]].get("propagate", True):
                yield f"{error['operation']} raised"

    def rule_using_only_an_operator_repeats_a_step_beyond_its_retries(self):
        """On real workers, a crash may lose a count, and a worker of 0.7.0 may not pass on that an error is final."""
        for failure in self.of("step failed"):
            if (step := failure["step"]) in self.using:
                starts = (
                    self.of("retried") if self.exact else self.of("crash") + self.of("failed", node=failure["node"])
                )
                if (attempts := len(self.since(starts, failure, step=step))) > self.max_retries(step) + 1:
                    yield f"{step} failed {attempts} times"

    def rule_using_a_step_gets_all_of_its_retries_after_their_delays(self):
        for failure in self.of("step failed") if self.exact else ():
            if (step := failure["step"]) not in self.using or step not in self.operations:
                continue
            attempts = len(self.since(self.restarts(failure["node"]), failure, step=step))
            if self.is_shown(failure) != (attempts > self.max_retries(step)):
                yield f"the error of {step} was {'shown' if self.is_shown(failure) else 'hidden'} at attempt {attempts}"
            options = self.using[step]
            delay = 2 ** (attempts - 1) if "retry_backoff" in options else options.get("default_retry_delay", 0.2)
            later = [run for run in self.of("run", node=failure["node"]) if run["index"] > failure["index"]]
            if later and later[0] in self.restarts(failure["node"]):
                continue
            if later and not self.is_shown(failure) and later[0]["at"] < failure["at"] + delay - _PRECISION_S:
                yield f"{step} was retried after {later[0]['at'] - failure['at']:.2f} s instead of {delay} s"

    def rule_progress_never_goes_back(self):
        for task_id, readings in self.by("progress", "task_id").items():
            order = [None, *(one["value"] for one in self.of("progress set", task_id=task_id))]
            for first, second in pairwise(readings):
                if order.index(second["value"]) < order.index(first["value"]):
                    yield f"it went back from {first['value']} to {second['value']}"

    def rule_progress_is_stored_before_a_step_and_with_the_outcome(self):
        for reading in self.of("progress"):
            earlier = [
                one for one in self.of("progress set", task_id=reading["task_id"]) if one["index"] < reading["index"]
            ]
            newest = [None, *dict.fromkeys(one["value"] for one in earlier)][-1]
            may_be_lost = not reading["in_step"] and (self.of("crash") or self.stop)
            if reading["value"] != newest and not may_be_lost:
                yield f"it was {reading['value']} at {reading['index']}, after {newest} had been set"

    def rule_3_a_resumed_run_sees_the_same(self):
        for operation, seen in self.by("saw", "operation").items():
            if any(one["value"] != seen[0]["value"] for one in seen):
                yield f"{operation} was seen as {[one['value'] for one in seen]}"
        for entry in self.of("failed"):
            if entry["error"] in {"AttributeError", "TypeError", "KeyError"}:
                yield f"{entry['node']} raised {entry['error']}"
        for seen in self.of("saw", caught=True):
            if self.operations[seen["operation"]]["kind"] == "sleep":
                yield f"{seen['operation']} raised"

    def rule_4_each_step_has_one_key_of_its_own(self):
        for step, began in self.by("began", "step").items():
            if len({one["key"] for one in began}) > 1:
                yield f"{step} had several keys"
        for began in self.by("began", "key").values():
            if len(steps := {one["step"] for one in began}) > 1:
                yield f"{sorted(steps)} shared a key"

    def taken_signals(self):
        waits = [seen for seen in self.of("saw", caught=False) if _is_signal(seen["value"])]
        return list({seen["operation"]: seen["value"] for seen in waits}.values())

    def rule_4_a_signal_is_taken_once_and_in_order(self):
        sent = list(dict.fromkeys(signal["value"] for signal in self.of("signal")))
        taken = self.taken_signals()
        if taken != sent[: len(taken)]:
            yield f"the signals {sent} were taken as {taken}"

    def rule_5_stopped_means_stopped(self):
        if self.stop is None:
            return
        runs = {run["run"]: run for run in self.of("run")}
        later_runs = [run for run in runs.values() if run["index"] > self.stop["index"]]
        for run in later_runs if self.exact else ():
            if run["task_id"] not in self.stop["running"]:  # A worker had not claimed it.
                yield f"{run['node']} ran after the {self.stop['how']}"
        later = defaultdict(set)
        for began in self.of("began"):
            if began["index"] > self.stop["index"]:
                later[runs[began["run"]]["task_id"]].add(_operation_of(self.operations, began["step"]))
        for task_id, operations in later.items():
            was_about_to_start = not self.exact or task_id in [run["task_id"] for run in later_runs]
            if len(operations) > was_about_to_start:
                yield f"{task_id} began {sorted(operations)} after the {self.stop['how']}"

    def rule_6_nothing_waits_for_ever(self):
        for task_id, state in self.end["states"].items():
            if state in _UNFINISHED:
                yield f"{task_id} is still {state}"

    def rule_6_no_signal_vanishes(self):
        unread = {signal["value"] for signal in self.of("signal", sql=False)} - set(self.taken_signals())
        root = self.program["root"]["name"]
        if unread and self.stop is None and not any(root in line and "signal" in line for line in self.end["warnings"]):
            yield f"nothing was said about the signals {sorted(unread)}"

    def rule_7_ordered_calls_run_in_order(self):
        called = [call["call"] for call in self.of("called", key="ordered")]
        applied = list(dict.fromkeys(one["call"] for one in self.of("applied", key="ordered")))
        if applied != called:
            yield f"{called} ran as {applied}"

    def rule_7_committed_events_run_in_order_and_the_newest_wins(self):
        published = [event["call"] for event in self.of("published")]
        ordered = list(dict.fromkeys(one["call"] for one in self.of("applied", key="on_ordered")))
        debounced = [one["call"] for one in self.of("applied", key="on_debounced")]
        if ordered != published or debounced[-1:] != published[-1:]:
            yield f"the events {published} ran as {ordered}, and debounced as {debounced}"

    def rule_8_merging_delays_and_loses_no_call(self):
        for call in self.of("called", key="unique"):
            runs = [run for run in self.of("keyed", key="unique") if run["index"] > call["index"]]
            if not runs:
                yield f"no run followed {call['call']}"
            elif self.exact and not self.of("crash") and runs[0]["at"] > call["at"] + call["countdown"] + 1:
                yield f"{call['call']} started {runs[0]['at'] - call['at']} s after it was called"
        called = [call["call"] for call in self.of("called", key="debounced")]
        applied = [one["call"] for one in self.of("applied", key="debounced")]
        if applied[-1:] != called[-1:]:
            yield f"the debounced calls {called} were applied as {applied}"

    def rule_9_a_shutdown_suspends_at_the_next_step(self):
        for shutdown in self.of("shutdown") if self.exact else ():
            earlier = {run["run"] for run in self.of("run") if run["index"] < shutdown["index"]}
            for began in self.of("began"):
                if began["index"] > shutdown["index"] and began["run"] in earlier:
                    yield f"{began['step']} began on a worker that was shutting down"

    def limited_runs(self):
        limited = {node["name"] for node in self.nodes if node.get("limited")}
        return [run for run in self.of("run") if run["node"] in limited]

    def rule_10_a_shared_rate_is_kept(self):
        times = [run["at"] for run in self.limited_runs()]
        delay_s = 0.001 if self.exact else 5  # A permit can be used this late.
        for (first, began), (last, ended) in combinations(enumerate(times), 2):
            if last - first + 1 > LIMIT_BURST + LIMIT_RATE * (ended - began + delay_s):
                yield f"{last - first + 1} limited runs began in {ended - began:.2f} s"

    def rule_10_nothing_starts_during_a_hold(self):
        for hold in self.of("held") if self.exact else ():
            for run in self.limited_runs():
                if run["index"] > hold["index"] and run["at"] < hold["at"] + hold["seconds"] - 0.002:
                    yield f"{run['node']} began {run['at'] - hold['at']:.2f} s into a hold of {hold['seconds']:.2f} s"


class _JudgeOfRetrySteps(_Judge):
    """Adds the rules for `retry_steps` and `step.now()`."""

    def __init__(self, program, entries, exact):
        super().__init__(program, entries, exact)
        self.retrying = {node["name"] for node in self.nodes if node["retries"]}

    def attempts(self, failure):
        """Return how often a step has failed up to this entry, since its task was last started or restarted.

        Release 0.7.0 lets a task handle an unstorable result. Its handler then shares the retries of that step.
        """
        steps = {failure["step"]}
        handled = failure["step"].removesuffix(" handled")
        if handled not in self.using and self.of("done", step=handled, unstorable=True):
            steps.add(handled)
        return sum(one["step"] in steps for one in self.since(self.restarts(failure["node"]), failure))

    def rule_retry_the_function_sees_only_the_last_error(self):
        """A handler's step is judged like any other, so it must have had retries of its own."""
        for failure in self.of("step failed"):
            step, attempts = failure["step"], self.attempts(failure)
            if step in self.using:
                continue
            if failure["node"] not in self.retrying:
                if not self.is_shown(failure) and step in self.operations and self.exact:
                    yield f"the error of {step} was hidden, although no retry covers it"
            elif self.is_shown(failure) and attempts <= MAX_RETRIES:
                yield f"the function saw the error of {step} after {attempts} attempts"
            elif not self.is_shown(failure) and attempts > MAX_RETRIES and self.exact:
                yield f"the error of {step} was still hidden after {attempts} attempts"

    def rule_retry_a_last_or_handled_error_ends_the_task(self):
        for raised in self.of("raised") if self.exact else ():
            operation = raised["operation"]
            is_final = self.operations[operation]["kind"] == "step" or self.of(
                "handled", run=raised["run"], operation=operation
            )
            following = [one for one in self.of("run", "failed", node=raised["node"]) if one["index"] > raised["index"]]
            if is_final and following and following[0]["kind"] == "run":
                yield f"{raised['node']} was retried automatically after the final error of {operation}"

    def rule_retry_timeouts_and_the_errors_of_calls_arrive_at_once(self):
        for node, runs in self.by("run", "node").items() if self.exact else ():
            for run, following in pairwise(runs):
                causes = self.of("step failed", "raised", "ending", run=run["run"])
                if following["retries"] > run["retries"] and not causes:
                    yield f"{node} was retried, although no step had failed and the function had not raised"

    def rule_retry_only_an_operator_repeats_a_wait_that_has_timed_out(self):
        for timeout in self.of("gave up") if self.exact else ():
            is_wait = self.operations[timeout["operation"]]["kind"] == "wait"
            if is_wait and len(self.since(self.of("retried"), timeout, operation=timeout["operation"])) > 1:
                yield f"{timeout['operation']} timed out again"

    def rule_now_is_the_same_in_every_run(self):
        places = defaultdict(set)
        for reading in self.of("now"):
            if reading["after"] or not self.may_have_written_nothing(reading):
                places[reading["after"] or f"the start of {reading['node']}"].add(reading["value"])
        for place, values in places.items():
            if len(values) > 1:
                yield f"step.now() after {place} was {sorted(values)}"

    def may_have_written_nothing(self, reading):
        """Return whether a run may have crashed before the call's first write."""
        runs = self.of("run", node=reading["node"])
        if not self.exact:  # The ledger does not say which run a crash has interrupted.
            until = next((run["at"] for run in runs if run["index"] > reading["index"]), reading["at"])
            return any(reading["at"] - 1 < crash["at"] < until for crash in self.of("crash"))
        runs = [run for run in runs if run["index"] < reading["index"]]
        interrupted = {self.last_before(crash, "began")["run"] for crash in self.of("crash")}
        return all(run["run"] in interrupted and not self.of("saw", run=run["run"]) for run in runs)

    def last_before(self, entry, kind):
        return [one for one in self.of(kind) if one["index"] < entry["index"]][-1]

    def rule_now_never_decreases(self):
        for readings in self.by("now", "run").values():
            for first, second in pairwise(readings):
                if second["value"] < first["value"]:
                    yield f"step.now() went back after {second['after']}"

    def rule_now_is_between_the_end_of_the_last_step_and_the_present(self):
        tolerance = _PRECISION_S if self.exact else 1  # A worker estimates the server's time.
        for reading in self.of("now"):
            earliest = self.earliest_end(reading["after"]) if reading["after"] else 0
            if not earliest - tolerance <= reading["value"] <= reading["at"] + tolerance:
                yield f"step.now() after {reading['after']} was {reading['value']}, not {earliest} to {reading['at']}"

    def rule_now_begins_at_the_first_run(self):
        for node, readings in self.by("now", "node").items() if self.exact else ():
            if abs(readings[0]["value"] - readings[0]["at"]) > _PRECISION_S:
                yield f"step.now() was {readings[0]['value']} when {node} first started, at {readings[0]['at']}"

    def earliest_end(self, name):
        """Return a time before which an operation that the task has passed cannot have ended."""
        operation = self.operations[name]
        seen = self.of("saw", operation=name)[0]
        reached_at = self.of("reached", operation=name)[0]["at"]
        if seen["caught"]:
            return self.of("done", step=f"{name} handled")[0]["at"]
        if operation["kind"] == "sleep":
            return reached_at + max(operation["seconds"], 0)
        if operation["kind"] == "wait":
            return self.of("signal", value=seen["value"])[0]["at"] if self.exact else reached_at
        if operation["kind"] in {"call", "get"}:
            finished = self.of_nodes(self.canvas_of(operation), "finished", with_called=not self.starts)
            is_known = self.exact and (operation["kind"] == "call" or not self.of("retried"))  # Or it ended twice.
            ends = [one["at"] for one in finished if one["index"] < seen["index"] and is_known]
            return max(ends, default=reached_at if operation["kind"] == "call" else 0)
        return max((self.of("done", step=step["name"])[0]["at"] for step in steps_of(operation)), default=reached_at)


def _replacements(node):
    """Yield the nodes that continue a node, without those that they call."""
    replacement = node.get("replacement")
    for one in replacement.get("chain", [replacement]) if replacement else ():
        yield one
        yield from _replacements(one)


def _operation_of(operations, step):
    owners = (name for name, one in operations.items() if step in [part["name"] for part in one.get("steps", ())])
    return next(owners, step)


def _result(operation):
    if operation["kind"] == "step":
        return operation["name"]
    return [step["name"] for step in operation["steps"]]


def _is_signal(value):
    return isinstance(value, str) and value.startswith("signal ")


def _flattened(result):
    return [name for item in result for name in _flattened(item)] if isinstance(result, list) else [result]


def _canvas_result(canvas):
    if "group" in canvas:
        return [_canvas_result(member) for member in canvas["group"]]
    if "name" in canvas and "replacement" not in canvas:
        return canvas["name"]
    return _canvas_result(canvas.get("replacement") or canvas.get("body") or canvas["chain"][-1])
