"""Result types of `explain`, and descriptions of why a subscription did not match.

Each `text` and each top-level `verdict` is one human-readable line. Only the names of `vars` are shown.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Any, TypeAlias

from outbox_core.events.subscriptions import Term, mismatch, other_receiver, receivers

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.model.effect import Attributes
    from outbox_core.events.model import Event
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.observers.cards import Card


class DrainStatus(StrEnum):
    """The drain status of a sequence number."""

    DRAINED = "drained"
    """The cursor has passed it, and any effects have been created."""

    WAITING = "waiting"
    """Ahead of the cursor, waiting for a drain or for an earlier sequence number."""

    MISSING = "missing"
    """Allocated, but no event is stored."""


class MatchOutcome(StrEnum):
    """The result of matching one subscription against one event."""

    MATCHED = "matched"
    TERM = "term"
    """A term did not match; `term` names the first one."""

    HORIZON = "horizon"
    """The event was already in the log when the subscription was created or enabled."""

    OTHER_RELEASE = "other_release"
    """A deploy was moving the event's type between two tasks, and the other one got it."""

    LATER = "made_later"
    """The subscription was created after the event was drained."""

    DISABLED = "disabled"
    """The subscription was disabled or unreadable when the event was drained."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionMatch:
    """The match result for one subscription.

    `version` is the version evaluated, or "" if unknown. `since` lists later changes to the subscription. `row`
    describes its effect if that is missing. A one-shot `consumes` labels.
    """

    sub_id: str
    bot_id: str
    verdict: MatchOutcome
    text: str
    term: str = ""
    version: str = ""
    since: tuple[str, ...] = ()
    row: str = ""
    consumes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainBatch:
    """The batch that drained the event. `rules_known` is true if its subscriptions were stored and evaluated.

    `skip` is the recorded reason why the event starts nothing, regardless of subscriptions. `times` counts the
    batches that drained it, which exceeds one if the cursor was rewound.
    """

    entry_id: str
    at: datetime | None
    rules_known: bool
    skip: str = ""
    times: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptSummary:
    """One claim of an effect. `ended` is an edge name, or `in hand` while it is still claimed.

    `claimed_at` is None for older claims, whose start is not stored. `run_time` is how long a task's function took.
    """

    worker: str
    claim_id: str
    claimed_at: datetime | None
    ended_at: datetime | None
    ended: str
    text: str
    error: str = ""
    error_class: str = ""
    run_time: timedelta | None = None

    @property
    def took(self) -> timedelta | None:
        """The run time if it is stored, or else the time from the claim to its end."""
        if self.run_time is not None or self.claimed_at is None or self.ended_at is None:
            return self.run_time
        return self.ended_at - self.claimed_at


@dataclass(frozen=True, slots=True, kw_only=True)
class OperatorAction:
    """An operator's action on an effect."""

    what: str
    at: datetime | None
    by: str
    why: str
    operation: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSummary:
    """A run record: argument names, timing and result."""

    bot_id: str
    worker: str
    started_at: datetime | None
    finished_at: datetime | None
    result: Any = None
    result_dropped: bool = False
    error: str | None = None
    arguments: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class EffectSummary:
    """An effect's status and its last 20 attempts, oldest first."""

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
    tries: tuple[AttemptSummary, ...] = ()
    asked: tuple[OperatorAction, ...] = ()
    run: RunSummary | None = None
    traceback: str = ""
    call_id: str = ""
    """For the match of a subscribed task, the id of its call."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AbsentEffect:
    """A missing effect, known only from its run record or its batch."""

    effect_id: str
    kind: str
    sub_id: str
    text: str
    run: RunSummary | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EventSummary:
    """A stored event. Unreadable fields are None, and `data` is included only on request."""

    attributes: Attributes | None
    recorded_at: datetime | None = None
    occurred_at: datetime | None = None
    data: Mapping[str, Any] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EventExplanation:
    """The drain status, match results and effects (existing and removed) of one sequence number."""

    tenant_id: str
    seq: int
    event_id: str
    verdict: str
    stands: DrainStatus
    text: str
    event: EventSummary
    drained: DrainBatch | None = None
    rules: tuple[SubscriptionMatch, ...] = ()
    rows: tuple[EffectSummary, ...] = ()
    left: tuple[AbsentEffect, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CardExplanation:
    """The current card (None if missing) and a page of its events, newest first.

    The next page starts below the sequence number `next_before`, which is None on the last page.
    """

    tenant_id: str
    card_id: str
    verdict: str
    card: Card | None
    events: tuple[EventExplanation, ...]
    next_before: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class MismatchReason:
    """Why a group of events launched nothing, with the newest as an example."""

    name: str
    count: int
    text: str
    seq: int
    event_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionExplanation:
    """The current subscription (None if removed) and its results for the most recently drained events.

    `rows` counts the effects of matching events by state, done effects by outcome, and removed ones as `gone`.
    """

    tenant_id: str
    sub_id: str
    verdict: str
    rule: Subscription | None
    paused: str
    first_seq: int
    last_seq: int
    matched: int
    reasons: tuple[MismatchReason, ...]
    rows: Mapping[str, int]

    @property
    def looked_at(self) -> int:
        """How many sequence numbers were examined."""
        return self.matched + sum(reason.count for reason in self.reasons)


@dataclass(frozen=True, slots=True, kw_only=True)
class StepSummary:
    """A finished step of a task. A failure is `caught` if the task continued after it.

    `value` is redacted JSON, which may be cut. It is "" if the step has none, if it is not stored as JSON, or if the
    call has `argsrepr` or `kwargsrepr`. A step whose start was not stored has no `duration`.
    A step `is_unreached` if a run need not meet it again. `note` says what the value of a
    `receive`, a reply or a start is, such as "signal 'add'". For a call that `is_started`, which is one from
    `step.start`, it says what the task has done about its failure.
    """

    label: str
    kind: str
    at: datetime | None
    value: str = ""
    error: str = ""
    error_class: str = ""
    caught: bool = False
    duration: timedelta | None = None
    is_unreached: bool = False
    note: str = ""
    is_started: bool = False

    @property
    def failure(self) -> str:
        """The failure as one line, or "" if there is none."""
        if not self.error_class:
            return ""
        if self.is_started and not self.caught:
            return "; ".join(filter(None, (self.note, f"it ended with {self.error_class}: {self.error}")))
        return f"{'caught' if self.caught else 'raised'} {self.error_class}: {self.error}"


@dataclass(frozen=True, slots=True, kw_only=True)
class StartedCall:
    """A call from `step.start` that has not ended. It `is_awaited` if the task is suspended in a wait for it."""

    label: str
    call_id: str
    began: datetime | None
    is_awaited: bool
    is_revoked: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class SignalSummary:
    """A signal that no wait has taken. `value` is as in StepSummary."""

    signal_id: str
    name: str
    value: str


@dataclass(frozen=True, slots=True, kw_only=True)
class QuestionSummary(SignalSummary):
    """A signal from `ask`. Its `state` is unread, read, answered or refused."""

    state: str
    reply: str


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitSummary:
    """The step in which a task is suspended. `kind` is sleep, wait_for, receive or call.

    `children` are a call's tasks. `signal_names` and `calls`, the labels of started calls, are what would end the wait.
    `until` is when the task resumes at the latest, or None if the wait has no timeout.
    If a run has left its path, `held_at` is the place that it reached, and `next_try` is when the task runs again.
    """

    kind: str
    name: str
    until: datetime | None
    children: tuple[str, ...] = ()
    signal_names: tuple[str, ...] = ()
    calls: tuple[str, ...] = ()
    held_at: str = ""
    next_try: datetime | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EffectExplanation:
    """An effect with its attempts, subscription, event and card, if any.

    `row` is None if the effect was removed; `run` may outlive it. `asked` lists operator actions from the audit log,
    oldest first. Only a task has `steps`, `signals`, `questions`, a `wait`, a `status` in Celery's words and the
    `reasons` why it has not run. `skipped_wait` and `patches` are as in `TaskDetail`.

    `unread_signals` counts all unread signals, and `signals` has the oldest of them.

    In a `TaskDetail`, `steps` has only the last 2,000, and `earlier_steps` counts the others. `started` has the calls
    from `step.start` that are in progress.
    """

    tenant_id: str
    effect_id: str
    verdict: str
    row: EffectSummary | None
    run: RunSummary | None
    rule: SubscriptionMatch | None
    event: EventExplanation | None
    card: Card | None
    asked: tuple[OperatorAction, ...] = ()
    steps: tuple[StepSummary, ...] = ()
    earlier_steps: int = 0
    started: tuple[StartedCall, ...] = ()
    signals: tuple[SignalSummary, ...] = ()
    unread_signals: int = 0
    questions: tuple[QuestionSummary, ...] = ()
    wait: WaitSummary | None = None
    status: str = ""
    reasons: tuple[str, ...] = ()
    skipped_wait: str = ""
    patches: Mapping[str, bool] = field(default_factory=dict)


Explanation: TypeAlias = EventExplanation | CardExplanation | SubscriptionExplanation | EffectExplanation

_MAX_VALUES = 8
_NEARNESS = {term: index for index, term in enumerate(Term)}
_SKIPS = {
    "void": "there is no event: the sequence number was allocated but never used",
    "undecodable": "its stored document cannot be read, so it has failed",
    "poison": "no worker could match it, so it has failed",
    "card_gone": "its card was gone when it was drained",
    "observational": "it was published with a run_id, so it starts no tasks",
    "machine_caused": "it reports an automatic change, so it starts nothing",
}


def skip_text(reason: str) -> str:
    """Describe a recorded skip reason."""
    return _SKIPS.get(reason, f"it was skipped: {reason}")


def describe_match(
    subscription: Subscription, event: Event, *, drained: bool, beside: Iterable[Subscription] = ()
) -> SubscriptionMatch:
    """Match an enabled subscription against an event, reporting the first term that fails.

    `beside` are the subscriptions that are matched together with it.
    """
    attributes = event.attributes
    term = mismatch(subscription, attributes)
    term_name = ""
    together = [subscription, *beside]
    is_too_late = subscription.began_after(event)
    if is_too_late and subscription.catch_up:
        is_too_late = subscription not in receivers(event, together)
    if receiver := other_receiver(event, together, subscription.sub_id):
        verdict = MatchOutcome.OTHER_RELEASE
        text = f"left the event to {receiver} during a deploy"
    # As in the drain, reasons that apply to every subscription take precedence.
    elif term not in {Term.OBSERVATIONAL, Term.MACHINE} and is_too_late:
        verdict = MatchOutcome.HORIZON
        text = "was created or enabled after the event was published"
    elif term is not None:
        verdict = MatchOutcome.TERM
        text = _term_text(subscription, attributes, term)
        term_name = term.value
    else:
        verdict = MatchOutcome.MATCHED
        text = "matched" if drained else "matches"
    return SubscriptionMatch(
        sub_id=subscription.sub_id,
        bot_id=subscription.bot_id,
        verdict=verdict,
        text=text,
        term=term_name,
        version=subscription.version,
        consumes=subscription.consume_labels,
    )


def _term_text(subscription: Subscription, attributes: Attributes, term: Term) -> str:
    """Describe what a term requires and what the event had."""
    snapshot = attributes.snapshot
    match = subscription.match
    comparisons: Mapping[Term, tuple[Sequence[str], Sequence[str] | str]] = {
        Term.REPO: ([subscription.repo], snapshot.repo),
        Term.SOURCE: (match.sources, attributes.source),
        Term.TYPE: (match.types, attributes.type),
        Term.ACTION: (match.actions, attributes.action),
        Term.REPOS: (match.repos, snapshot.repo),
        Term.AUTHOR: (match.authors, snapshot.author),
        Term.STATE: (match.subject_states, snapshot.state),
        Term.LABELS: (match.labels, snapshot.labels),
    }
    if term is Term.OBSERVATIONAL:
        return f"starts no tasks for an event that was published with a run_id ({attributes.run_id!r})"
    if term is Term.MACHINE:
        return f"starts nothing for an automatic change ({attributes.reason})"
    expected, actual = comparisons[term]
    had = repr(actual) if isinstance(actual, str) else _abbreviated(actual)
    return f"needs {term.value} {_abbreviated(expected)}, the event had {had}"


def _abbreviated(values: Sequence[str]) -> str:
    more = f", and {len(values) - _MAX_VALUES} more" if len(values) > _MAX_VALUES else ""
    return "[" + ", ".join(values[:_MAX_VALUES]) + more + "]"


def nearness(verdict: SubscriptionMatch) -> int:
    """Rank how close a subscription came to matching. Failing on a later term ranks higher."""
    if verdict.verdict is MatchOutcome.HORIZON:
        return len(_NEARNESS)
    return _NEARNESS[Term(verdict.term)] if verdict.term else -1
