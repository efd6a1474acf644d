"""The ledger of an application with limits: what it has sent, what has run, and what its operators have done.

Times are seconds on one clock. A change takes effect at some moment between its request and its answer, so the ledger
says both what was certainly and what was possibly in force.
"""

import math
from dataclasses import dataclass, field
from typing import NamedTuple

BURST_S = 0.25
"""The seconds of unused rate that every limit saves."""


class Values(NamedTuple):
    """A limit's values. The rate is per second, and 0 means that a value is absent."""

    rate: float = 0
    burst: int = 0
    concurrency: int = 0

    @property
    def saved(self):
        """How much may be owed when a call starts."""
        return max(self.burst - 1, self.rate * BURST_S)


class Scope(NamedTuple):
    """A limit, or the share of one tenant or key in it. An empty field stands for all."""

    limit: str
    tenant: str = ""
    key: str = ""

    def covers(self, other):
        return all(own in {"", others} for own, others in zip(self, other, strict=True))

    def __str__(self):
        return "/".join(filter(None, self))


@dataclass(eq=False)
class Call:
    """`costs` has the estimate under each scope that the call needs. It must start within `within_s` of `sent_at`."""

    number: int
    task: str
    tenant: str
    costs: dict[Scope, float]
    sent_at: float = math.inf
    within_s: float = math.inf

    def __str__(self):
        return f"call {self.number} of {self.task} in {self.tenant} ({', '.join(map(str, self.costs))})"


@dataclass
class Run:
    call: Call
    started: float
    ended: float = math.inf
    is_complete: bool = False


@dataclass
class Change:
    """A request whose `value` is a cost's difference, an override's `Values` or None, or a hold's length."""

    scope: Scope
    value: object
    asked: float
    answered: float = math.inf


@dataclass
class Pause:
    """An empty task or tenant stands for all."""

    task: str
    tenant: str
    asked: float
    resumed: float = math.inf

    def applies_to(self, call):
        return self.task in {"", call.task} and self.tenant in {"", call.tenant}


class Balance(NamedTuple):
    """What the database says that a scope owes."""

    at: float
    scope: Scope
    owed: float


@dataclass
class Ledger:
    """`limits` has the values in the code, and `processes` is the size of all pools together."""

    limits: dict[str, Values]
    processes: int
    calls: list[Call] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    reports: list[Change] = field(default_factory=list)
    overrides: list[Change] = field(default_factory=list)
    holds: list[Change] = field(default_factory=list)
    releases: list[Change] = field(default_factory=list)
    pauses: list[Pause] = field(default_factory=list)
    kills: list[float] = field(default_factory=list)
    balances: list[Balance] = field(default_factory=list)

    def scopes(self):
        return list(dict.fromkeys(scope for call in self.calls for scope in call.costs))

    def runs_in(self, scope):
        return sorted((run for run in self.runs if scope in run.call.costs), key=lambda run: run.started)

    def values(self, scope, since, until):
        """Return the values that may have been in force in a period, with one more entry for each change."""
        changes = [change for change in self.overrides if change.scope.covers(scope) and change.asked <= until]
        certain = sum(change.answered < since for change in changes)
        return [self._values_after(scope, changes[:count]) for count in range(certain, len(changes) + 1)]

    def _values_after(self, scope, changes):
        overrides = {change.scope: change.value for change in changes}
        narrowest = max(filter(overrides.get, overrides), default=None)
        return overrides[narrowest] if narrowest else self.limits[scope.limit]

    def overridden(self):
        """Return the scopes that have an override in the end."""
        return [scope for scope, values in {one.scope: one.value for one in self.overrides}.items() if values]

    def certain_holds(self, scope):
        """Yield the periods in which a scope was certainly held."""
        for hold in self.holds:
            if hold.scope.covers(scope):
                later = [one for one in self.releases if one.scope.covers(hold.scope) and one.answered >= hold.asked]
                later += [one for one in self.holds if one.scope == hold.scope and one.asked > hold.asked]
                yield hold.answered, min([hold.asked + hold.value, *(one.asked for one in later)])

    def possible_holds(self, scope):
        """Yield the periods in which a scope may have been held."""
        for hold in self.holds:
            if hold.scope.covers(scope):
                later = [one for one in self.releases if one.scope.covers(hold.scope) and one.asked > hold.answered]
                ends_at = (hold.asked + 1 if hold.answered == math.inf else hold.answered) + hold.value
                yield hold.asked, min([ends_at, *(one.answered for one in later)])
