"""Judge the ledger of a deploy. The oracle works out each call's open wait from what its runs have done."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from math import inf

from outbox_core.common.check_catalogue import Check
from outbox_core.errors import StrictModeError
from tests.workflows.release_interpreter import FatalError
from tests.workflows.release_plans import CLEANED, NEW, OLD, WAITS


@dataclass
class Wait:
    """`named` says, for each release whose check has found the call in this wait, whether it named the call.

    `follows` are the finished steps that the run passed on its way to this wait.
    """

    key: tuple
    kind: str
    beside_branches: bool
    follows: set
    named: dict = field(default_factory=dict)


@dataclass
class Call:
    """One round of a call.

    `doubtful` are the waits that may or may not be open: one that a run passed just before it crashed, and one that
    began while its run was ending. A call may be held at these, but need not be.

    `raised_beside_wait` are the steps whose failure the last run raised in one branch, before another branch began the
    open wait. Such a failure is stored, so the next run raises it before that wait, whatever its release.

    A call `may_be_refused` if its last run had no open wait, and left out a stored step. That step may be exempt,
    except in a "shortened" plan. There the call `is_refused`, and must fail.
    """

    round: int = 0
    wait: Wait | None = None
    doubtful: set = field(default_factory=set)
    begun: set = field(default_factory=set)
    finished: set = field(default_factory=set)
    ended: set = field(default_factory=set)
    works: dict = field(default_factory=dict)
    sleep_ends: dict = field(default_factory=dict)
    answers: dict = field(default_factory=dict)
    new_paths: set = field(default_factory=set)
    ran_on: set = field(default_factory=set)
    advanced_by: set = field(default_factory=set)
    has_changed_paths: bool = False
    has_backed_off_in_branch: bool = False
    raised_beside_wait: set = field(default_factory=set)
    has_replay_raised_again: bool = False
    is_held: bool = False
    is_accepted: bool = False
    may_be_refused: bool = False
    is_refused: bool = False
    state: str = "unfinished"

    @property
    def has_been_on_old_path(self):
        return OLD in self.advanced_by or False in self.answers.values()


class Oracle:
    """Each public method takes one kind of entry. `counts` shows what has occurred, and what was excused."""

    def __init__(self, plan):
        self.plan = plan
        self.calls = defaultdict(Call)
        self.violations = []
        self.counts = Counter()
        self.with_links = set()
        self.child_ends = {}
        self._children = set()
        self._begun = set()

    def require(self, condition, call, rule):
        if not condition:
            self.violations.append(f"{call}: {rule}")

    def run(self, run):
        call = self.calls[run.call]
        if run.round != call.round:
            self.require(call.wait is None, run.call, "was replaced before its open wait")
            self.require(not call.is_refused, run.call, "was replaced before a finished step")
            call = self.calls[run.call] = Call(round=run.round)
        _JudgedRun(self, call, run).judge()
        self._begun |= {(run.call, run.round, key) for key in call.begun}

    def child(self, call, round_, key, fails, at):
        child = (call, round_, key)
        self.require(child in self._begun, call, f"started the child of {key} before its open wait")
        self.require(child not in self._children, call, f"ran the child of {key} twice")
        self.child_ends[child] = at
        if not fails:
            self._children.add(child)

    def linked(self, call):
        self.with_links.add(call)

    def succeeded(self, call):
        self.require(self.calls[call].wait is None, call, "succeeded before its open wait")
        self.require(not self.calls[call].is_refused, call, "succeeded before a finished step")
        self.calls[call].state = "succeeded"

    def failed(self, call, error):
        one = self.calls[call]
        expected = StrictModeError if one.may_be_refused else FatalError
        self.require(isinstance(error, expected), call, f"failed with {error!r}")
        self.counts["refused"] += one.may_be_refused
        one.state, one.is_held, one.is_refused = "failed", False, one.may_be_refused

    def retried(self, call):
        self.calls[call].state = "unfinished"

    def restarted(self, call):
        self.calls[call] = Call(round=self.calls[call].round)

    def accepted(self, call):
        one = self.calls[call]
        self.counts["accepted"] += 1
        one.wait, one.is_held, one.is_accepted, one.is_refused = None, False, True, False
        one.doubtful.clear()

    def checked(self, release, named, changed):
        self.require(not changed, "tasks check", "changed a document")
        self.counts["named"] += len(named)
        for name, call in self.calls.items():
            if call.wait is not None:
                call.wait.named[release] = name in named
            if name in named:
                self.require(call.begun, name, "was named without a step")
                lacks_patch = release != NEW and False in call.answers.values()
                may_name = self.may_hold(call, release) or call.has_replay_raised_again or lacks_patch
                self.require(may_name, name, f"was named by the check of release {release}")
            call.has_replay_raised_again = False

    def replayed(self, run):
        self.require(not run.has("worked"), run.call, "ran a step in `tasks check`")
        call = self.calls[run.call]
        call.has_replay_raised_again = any(("raised", {"key": key}) in run.events for key in call.raised_beside_wait)
        self.counts["excused: named for a failure beside the wait"] += call.has_replay_raised_again

    def settled(self, release):
        """A release has been alone for long enough, and every signal has been sent."""
        for name, call in self.calls.items():
            self.require(call.state == "succeeded" or call.is_held, name, "is neither finished nor held")
            self.counts[f"left held: {self.plan.style}, release {release}"] += call.is_held

    def ended(self):
        """An operator has accepted the changes of every held call."""
        for name, call in self.calls.items():
            self.require(call.state == "succeeded", name, "did not finish")

    def may_hold(self, call, release):
        """Return whether a release may fail to lead a call back to its open wait."""
        if self.plan.style == "unchanged" or call.advanced_by <= {release}:
            return False
        if self.plan.style in {"unpatched", "shortened"}:
            return True
        if release == OLD:
            return True in call.answers.values() or call.has_changed_paths
        if release == NEW:  # Only the third release takes the new path without storing an answer.
            return CLEANED in call.advanced_by
        return call.has_been_on_old_path


class _JudgedRun:
    """`expected` is the open wait, and `doubtful` are those that may be open, until the run has reached them."""

    def __init__(self, oracle, call, run):
        self.oracle = oracle
        self.counts = oracle.counts
        self.call = call
        self.run = run
        self.expected = call.wait
        self.doubtful = set(call.doubtful)
        self.reached = set()
        self.passed = set()
        self.raised = set()
        self.answers = {}
        self.is_held = self.has_reported(Check.WORKFLOW_CHANGED) and bool(call.wait or call.doubtful or call.is_held)
        self.is_leaving = False
        self.has_departed = False

    def require(self, condition, rule):
        self.oracle.require(condition, self.run.call, f"{rule} (release {self.run.release})")

    def judge(self):
        call, run = self.call, self.run
        self.counts["runs"] += 1
        call.ran_on.add(run.release)
        call.raised_beside_wait = set()
        call.may_be_refused = call.is_refused = False
        for event, details in run.events:
            if method := getattr(self, f"on_{event}", None):
                method(**details)
        call.is_held = self.is_held
        if not run.has("crashed"):
            call.doubtful -= self.passed
        if self.expected and not (self.is_held or self.is_leaving or run.has("crashed") or run.has("raised")):
            self.require(self.may_forget, f"did not return to {self.expected.key}, and was not reported")
            self.counts["answers forgotten"] += 1
        if self.expected is None and not self.doubtful:
            self.advance()

    @property
    def may_forget(self):
        """Whether the run may end in order to forget its answers, because other code has continued the call."""
        return True in self.answers.values() and self.call.advanced_by != {NEW}

    def advance(self):
        call, release = self.call, self.run.release
        call.advanced_by.add(release)
        has_left_new_path = release == OLD and True in call.answers.values()
        has_left_old_path = release == CLEANED and call.has_been_on_old_path
        call.has_changed_paths |= has_left_new_path or has_left_old_path or (release == NEW and CLEANED in call.ran_on)
        call.answers |= self.answers

    def begin(self, key, in_branch):
        """The run does something that no earlier run has done."""
        if self.expected is not None:
            self.require(in_branch and self.expected.beside_branches, f"began {key} before {self.expected.key}")
            self.counts["steps in branches before the wait"] += 1
        self.call.begun.add(key)
        self.advance()

    # The runs that are not held

    def has_slept(self, key):
        return self.call.sleep_ends.get(key, inf) <= self.run.at

    def has_ended(self, key):
        has_child_ended = (self.run.call, self.run.round, key) in self.oracle.child_ends
        return key in self.call.finished or key in self.call.ended or self.has_slept(key) or has_child_ended

    @property
    def child_ended_at(self):
        return self.oracle.child_ends.get((self.run.call, self.run.round, self.expected.key))

    def may_return(self):
        """With `allow`, a run may return, unless that abandons a called task or starts a follower early."""
        if self.expected.kind == "call" and self.child_ended_at is None:
            return False
        return self.has_slept(self.expected.key) or self.run.call not in self.oracle.with_links

    def depart(self, kind):
        """The run comes to something new before its open wait: a kind of step, "replace" or "return"."""
        wait, call, plan = self.expected, self.call, self.oracle.plan
        if wait is None or self.has_departed or self.is_leaving:
            return
        self.has_departed = True
        if kind == "return" and plan.allows_return:
            may_continue = self.may_return()
            must_continue = may_continue and self.child_ended_at != self.run.at  # Its result may be on its way.
        else:
            may_continue = self.has_slept(wait.key) and kind != "sleep" and wait.follows <= self.reached
            must_continue = may_continue and call.begun - {wait.key} <= self.reached
        self.counts[f"{kind} before {wait.kind}: {'may continue' if may_continue else 'must be held'}"] += 1
        if self.is_held:
            self.require(not must_continue, f"was held at a {kind}, although it may omit {wait.key}")
        elif may_continue and (plan.allows_return or self.has_reported(Check.STEP_NOT_REACHED)):
            self.omit(wait)

    def omit(self, wait):
        release = self.run.release
        self.require(self.oracle.may_hold(self.call, release), f"omitted {wait.key}, although its path has not changed")
        self.require(wait.named.get(release, True), f"omitted {wait.key}, but `tasks check` did not name it")
        self.expected = self.call.wait = None

    def has_reported(self, check):
        return ("reported", {"check": check}) in self.run.events

    # Events

    def on_end(self, is_replaced):
        call, plan = self.call, self.oracle.plan
        is_early = call.wait is None and call.finished - self.reached and (is_replaced or not plan.allows_return)
        call.may_be_refused = bool(is_early) and self.oracle.may_hold(call, self.run.release)
        call.is_refused = call.may_be_refused and plan.style == "shortened" and not call.is_accepted
        self.depart("replace" if is_replaced else "return")

    def on_raised(self, key):
        """A step whose failure has ended the run is tried again."""
        self.call.ended.discard(key)
        self.raised.add(key)

    def on_step_failed(self):
        """With `retry_steps`, the failure ends the run as a shutdown does."""
        self.is_leaving |= self.oracle.plan.retry_steps

    def on_reached(self, key, kind, in_branch, seconds, **_):
        is_expected_in_branch = in_branch and self.expected and self.expected.beside_branches
        if self.expected and self.expected.key != key and not self.has_ended(key) and not is_expected_in_branch:
            self.depart(kind)
        if kind == "sleep" and key not in self.call.begun:
            self.call.sleep_ends[key] = self.run.at + seconds
        self.call.has_backed_off_in_branch |= in_branch and key[0].endswith("-pause")
        if self.expected and self.expected.key == key:
            self.expected = None
        self.doubtful.discard(key)
        self.reached.add(key)

    def on_worked(self, key, in_branch, **_):
        self.begin(key, in_branch)

    def on_finished(self, key, work, in_branch, **_):
        call = self.call
        self.require(key not in call.finished, f"ran {key} twice")
        if self.oracle.plan.style == "unpatched":  # A changed condition or loop shifts the numbers of its steps.
            work = (work[0], key[1])
        if work in call.works:
            self.require(call.is_accepted or call.works[work], f"repeated the work of {work} as {key}")
            self.counts["excused: work repeated after an acceptance, or that of a branch"] += 1
        call.finished.add(key)
        call.works[work] = in_branch
        call.doubtful -= self.passed

    def on_passed(self, key, kind, in_branch, **_):
        call = self.call
        call.ended.add(key)
        if kind not in WAITS:
            return
        if key not in call.begun:
            self.begin(key, in_branch)
        if call.wait and call.wait.key == key:
            call.wait = None
            call.doubtful.add(key)
        self.passed.add(key)

    def on_left(self):
        self.is_leaving = True

    def on_stopped(self, key, kind, in_branch, beside):
        call = self.call
        if kind not in WAITS:
            is_explained = in_branch or self.is_leaving or self.is_held or self.run.has("crashed") or self.may_forget
            is_explained |= call.may_be_refused
            self.require(is_explained, f"stopped at {key} without a reason")
        elif self.expected or self.is_held or call.may_be_refused:
            if in_branch and (self.expected is None or self.expected.beside_branches):
                call.begun.add(key)
        elif call.wait and call.wait.key == key:
            call.wait.beside_branches = beside or (call.wait.beside_branches and self.is_leaving)
        elif self.is_leaving or call.wait or (self.doubtful and self.may_forget):
            self.on_cancelled(key, kind)
        else:
            self.begin(key, in_branch)
            self.counts["waits"] += 1
            call.wait = Wait(key, kind, beside, call.finished & self.reached)
            call.raised_beside_wait = set(self.raised)
            call.doubtful.clear()

    def on_cancelled(self, key, kind, **_):
        if kind in WAITS:
            if self.call.wait and self.call.wait.key == key and not self.is_held:  # It may have ended just before.
                self.call.wait = None
            self.call.begun.add(key)
            self.call.doubtful.add(key)
            self.passed.discard(key)

    def on_patched(self, name, is_new, in_branch):
        call = self.call
        self.require(self.answers.setdefault(name, is_new) == is_new, f"got two answers for {name}")
        if name not in call.answers:
            self.counts[f"patched: {'new' if is_new else 'old'}"] += 1
        if is_new and name not in call.new_paths:
            has_caught_up = self.expected is None and call.finished <= self.reached
            self.require(has_caught_up, f"took the new path of {name}, although it had passed that place")
            call.new_paths.add(name)
        if call.ran_on == {NEW} and not is_new and name not in call.answers:
            self.require(
                in_branch or call.has_backed_off_in_branch,
                f"took the old path of {name}, although only this release has run it",
            )
            self.counts["excused: old path for a new call in a branch"] += 1

    def on_reported(self, check):
        call, release = self.call, self.run.release
        if check is Check.STEP_NOT_REACHED and self.oracle.may_hold(call, release):
            return
        if check is Check.WORKFLOW_CHANGED and not call.wait and call.begun - self.reached:
            call.may_be_refused = self.oracle.may_hold(call, release)
        if check is Check.WORKFLOW_CHANGED and call.may_be_refused:
            return
        if check is not Check.WORKFLOW_CHANGED:
            self.require(self.oracle.plan.style == "unpatched" or call.has_changed_paths, f"failed the check {check}")
            return
        self.counts["held"] += not call.is_held
        self.require(call.wait or call.doubtful, "was held without an open wait")
        self.require(self.oracle.may_hold(call, release), "was held, although its path has not changed")
        if call.wait and release in call.wait.named:
            self.require(call.wait.named[release], f"was held at {call.wait.key}, but `tasks check` did not name it")
            self.counts["held as named"] += not call.is_held
