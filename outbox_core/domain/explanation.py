"""What became of an event, and why: the shapes of an explanation, and its words for rules that did not match.

Each `text`, and the `verdict` of a whole, is one line for a person. A rule's `vars` are told by their names alone.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from outbox_core.domain.subscription import Term, mismatch

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.board import Card
    from outbox_core.domain.event import Attributes
    from outbox_core.domain.subscription import Subscription


class Stands(StrEnum):
    """Where a number of a log stands."""

    DRAINED = "drained"
    """Below the cursor: its rows are made, or there is a reason for none."""

    WAITING = "waiting"
    """Above the cursor: it waits for a drain, or for what is before it."""

    MISSING = "missing"
    """It was given out, and nothing is stored under it."""


class Verdict(StrEnum):
    """What came of one rule and one event."""

    MATCHED = "matched"
    TERM = "term"
    """A term of the rule did not hold; `term` names the first such."""

    HORIZON = "horizon"
    """The event was in the log already when the rule was made or enabled."""

    LATER = "made_later"
    """The rule was made after the event was drained."""

    DISABLED = "disabled"
    """The rule was not enabled, or could not be read, when the event was drained."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RuleVerdict:
    """What came of one rule.

    `version` is that of the rule that was asked, "" where it is not known; `since` says what is different about the
    rule by now, each in a few words. `row` says what is known of its row where that is not there.
    """

    sub_id: str
    bot_id: str
    verdict: Verdict
    text: str
    term: str = ""
    version: str = ""
    since: tuple[str, ...] = ()
    row: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Drained:
    """The batch that passed the event. `rules_known` says whether the rules of then are kept, and were asked.

    `skip` is the recorded reason for which it owes no launch, whatever the rules say; `times` counts the batches that
    passed it: more than one where a cursor was set back.
    """

    entry_id: str
    at: datetime | None
    rules_known: bool
    skip: str = ""
    times: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Try:
    """One claim of a row: who held it from when, until when, and what it came to; `ended` is an edge, or `in hand`.

    An older claim, whose beginning is not kept, has no `claimed_at`.
    """

    worker: str
    claim_id: str
    claimed_at: datetime | None
    ended_at: datetime | None
    ended: str
    text: str
    error: str = ""
    error_class: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Asked:
    """What an operator did to a row."""

    what: str
    at: datetime | None
    by: str
    why: str
    operation: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ran:
    """A run record: what the bot was given by name, when it ran, and what it came to."""

    bot_id: str
    worker: str
    started_at: datetime | None
    finished_at: datetime | None
    result: Any = None
    result_dropped: bool = False
    error: str | None = None
    arguments: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RowStory:
    """A row: what it is, what it waits for, and each try, the oldest first. Of more than twenty tries the last stay."""

    effect_id: str
    kind: str
    sub_id: str
    bot_id: str
    state: str
    outcome: str
    attempts: int
    claims: int
    text: str
    created_at: datetime | None
    due_at: datetime | None = None
    tries: tuple[Try, ...] = ()
    asked: tuple[Asked, ...] = ()
    run: Ran | None = None
    traceback: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeftRow:
    """A row that is not there: its run record tells of it, or the batch that owed it; `text` says what is known."""

    effect_id: str
    kind: str
    sub_id: str
    text: str
    run: Ran | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EventTold:
    """The event as its log holds it; None for what cannot be read. `data` is there only if it was asked for."""

    attributes: Attributes | None
    recorded_at: datetime | None = None
    occurred_at: datetime | None = None
    data: Mapping[str, Any] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EventExplanation:
    """One number of a log: where it stands, which rules were asked, its rows, and those that are not there any more."""

    tenant_id: str
    seq: int
    event_id: str
    verdict: str
    stands: Stands
    text: str
    event: EventTold
    drained: Drained | None = None
    rules: tuple[RuleVerdict, ...] = ()
    rows: tuple[RowStory, ...] = ()
    left: tuple[LeftRow, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CardExplanation:
    """A card as it is now, None where it is not there, and a page of its events, the newest first.

    `next_before` is the number below which the next page begins, None after the last.
    """

    tenant_id: str
    card_id: str
    verdict: str
    card: Card | None
    events: tuple[EventExplanation, ...]
    next_before: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Reason:
    """Why so many events did not launch, with the newest of them as an example."""

    name: str
    count: int
    text: str
    seq: int
    event_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionExplanation:
    """A rule as it is now, None where it is removed, and what came of it and the last events below the cursor.

    `rows` counts the rows of those that matched: by state, done ones by outcome, `gone` for those that have left.
    """

    tenant_id: str
    sub_id: str
    verdict: str
    rule: Subscription | None
    paused: str
    first_seq: int
    last_seq: int
    matched: int
    reasons: tuple[Reason, ...]
    rows: Mapping[str, int]

    @property
    def looked_at(self) -> int:
        """How many numbers were looked at."""
        return self.matched + sum(reason.count for reason in self.reasons)


@dataclass(frozen=True, slots=True, kw_only=True)
class EffectExplanation:
    """A row, backwards: its tries, the rule that it was made by, its event and that one's card, where it has one.

    `row` is None where it has left; `run` may have stayed, and so has `asked`: what operators did to it by the audit,
    the oldest first.
    """

    tenant_id: str
    effect_id: str
    verdict: str
    row: RowStory | None
    run: Ran | None
    rule: RuleVerdict | None
    event: EventExplanation | None
    card: Card | None
    asked: tuple[Asked, ...] = ()


SKIPS = {
    "void": "there is no event: the number was given out, and its writer never came back",
    "undecodable": "its stored document cannot be read; it is a dead letter",
    "poison": "no drain could match it; it is a dead letter",
    "card_gone": "its card was gone when it was drained",
    "observational": "it reports on a run, so it launches nothing",
    "machine_caused": "a machine's hand caused it, so it launches nothing",
}
"""The recorded reasons, in words."""


def skip_text(reason: str) -> str:
    """Return a recorded reason in words."""
    return SKIPS.get(reason, f"it was skipped: {reason}")


def judged(rule: Subscription, attributes: Attributes, seq: int, *, then: bool) -> RuleVerdict:
    """Say whether a rule that was enabled matches an event, and else on which term it does not."""
    term = mismatch(rule, attributes)
    # What no rule could launch is said first, as a drain decides it.
    if term not in {Term.OBSERVATIONAL, Term.MACHINE} and rule.horizon.covers(seq):
        verdict, text = Verdict.HORIZON, "was made, or enabled, when the event was in the log already"
    elif term is not None:
        verdict, text = Verdict.TERM, term_text(rule, attributes, term)
    else:
        verdict, text = Verdict.MATCHED, "matched" if then else "matches"
    named = "" if term is None or verdict is Verdict.HORIZON else term.value
    return RuleVerdict(
        sub_id=rule.sub_id, bot_id=rule.bot_id, verdict=verdict, text=text, term=named, version=rule.version
    )


def term_text(rule: Subscription, attributes: Attributes, term: Term) -> str:
    """Return what a rule demands by one term, and what the event had."""
    seen, match = attributes.snapshot, rule.match
    demands: Mapping[Term, tuple[Sequence[str], Sequence[str] | str]] = {
        Term.REPO: ([rule.repo], seen.repo),
        Term.SOURCE: (match.sources, attributes.source),
        Term.TYPE: (match.types, attributes.type),
        Term.ACTION: (match.actions, attributes.action),
        Term.REPOS: (match.repos, seen.repo),
        Term.AUTHOR: (match.authors, seen.author),
        Term.STATE: (match.subject_states, seen.state),
        Term.LABELS: (match.labels, seen.labels),
    }
    if term is Term.OBSERVATIONAL:
        return f"launches nothing for an event that reports on a run; this one does, on {attributes.run_id!r}"
    if term is Term.MACHINE:
        return f"launches nothing for what a machine's hand caused; this was {attributes.reason}"
    wanted, had = demands[term]
    return (
        f"needs {term.value} {listed(wanted)}, the event had {had!r}"
        if isinstance(had, str)
        else (f"needs {term.value} {listed(wanted)}, the event had {listed(had)}")
    )


HIDDEN = "***"


def names_alone(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the same names, each with HIDDEN: what a bot is given may be a secret."""
    return dict.fromkeys(values, HIDDEN)


_SHOWN = 8


def listed(values: Sequence[str]) -> str:
    """Return values as a short list."""
    more = f", and {len(values) - _SHOWN} more" if len(values) > _SHOWN else ""
    return "[" + ", ".join(values[:_SHOWN]) + more + "]"


_NEARNESS = {term: place for place, term in enumerate(Term)}


def nearness(verdict: RuleVerdict) -> int:
    """Return how far a rule came before it failed, to name the nearest one: the later the term, the nearer."""
    if verdict.verdict is Verdict.HORIZON:
        return len(_NEARNESS)
    return _NEARNESS[Term(verdict.term)] if verdict.term else -1
