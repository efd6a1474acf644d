"""`outbox explain`: report what happened to an event, card, subscription or run, and why."""

from __future__ import annotations

import dataclasses
import json
import shlex
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option, options_text
from outbox_core.cli.output import counted, echo, fields_of, print_json
from outbox_core.common.terminal import say
from outbox_core.engine.model.effect import DEFAULT_TENANT, TASK
from outbox_core.errors import EventNotFoundError
from outbox_core.operations.explain.history import moment, span, task_action
from outbox_core.operations.explain.model import (
    CardExplanation,
    EffectExplanation,
    EventExplanation,
    Explanation,
    MatchOutcome,
    SubscriptionExplanation,
)
from outbox_core.operations.explain.targets import MAX_EVENTS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from outbox_core.events.subscriptions import Subscription
    from outbox_core.operations.explain.model import EffectSummary, OperatorAction, RunSummary, SubscriptionMatch
    from outbox_core.outbox import Outbox

_DEFAULT_SHOWN = 20
_RESULT_SHOWN = 200
_KINDS = ("event", "card", "subscription", "run", "task")


@click.command(short_help="Explain why a task did or did not run.")
@click.option("--tenant", metavar="TENANT", help="Tenant id.  [default: default; for a task, any]")
@click.argument("kind", type=click.Choice(_KINDS))
@click.argument("target_id", metavar="ID")
@click.option(
    "--limit",
    type=click.IntRange(1, MAX_EVENTS),
    help="Maximum events listed for a card (default 20), events tested against a subscription (100), "
    "subscriptions and calls listed for an event (20), or steps and signals listed for a task (20).",
)
@click.option(
    "--before", type=click.IntRange(min=1), metavar="SEQ", help="For a card, list events before this sequence number."
)
@click.option("--data", is_flag=True, help="Include event payloads.")
@json_option
def explain(
    *, tenant: str | None, kind: str, target_id: str, limit: int | None, before: int | None, data: bool, as_json: bool
) -> None:
    """Explain what happened to a task, event or subscription, and why.

    For example, `outbox explain event ID` shows which subscribers an event has started, and why it skipped the others.
    The first line of output is the conclusion. This command is read-only and never prints the values of arguments.

    For a task, ID is the task id. For an event, it is its id or sequence number. If you use bots and boards, you can
    also explain a card, or a bot's run by its effect id.

    A task's finished steps, and the signals that no wait has taken, are shown with short, redacted values. A call with
    argsrepr or kwargsrepr shows none.

    Events are explained using the subscriptions as they were at the time. If those were not recorded, the current
    subscriptions are used and the output says so.

    In JSON, "rules" are subscriptions, "rows" calls, "tries" attempts and "asked" operator actions.

    \b
    JSON for an event: {"verdict", "tenant_id", "seq", "event_id", "stands":
      "drained"|"waiting"|"missing", "text", "event": {"attributes",
      "recorded_at", "occurred_at", "data"}, "drained": {"entry_id", "at",
      "rules_known", "skip", "times"} or null, "rules": [{"sub_id", "bot_id",
      "verdict": "matched"|"term"|"horizon"|"other_release"|"made_later"|
      "disabled", "text",
      "term", "version", "since", "row"}], "rows": [{"effect_id", "kind",
      "sub_id", "bot_id", "state", "outcome", "attempts", "claims", "text",
      "created_at", "due_at", "tries": [{"worker", "claim_id", "claimed_at",
      "ended_at", "ended", "text", "error", "error_class"}], "asked":
      [{"what", "at", "by", "why", "operation"}], "run"}]}
    For a card: {"verdict", "tenant_id", "card_id", "card", "events",
      "next_before"}
    For a subscription: {"verdict", "tenant_id", "sub_id", "rule", "paused",
      "first_seq", "last_seq", "looked_at", "matched", "reasons": [{"name",
      "count", "text", "seq", "event_id"}], "rows": {STATE: N}}
    For a run or task: {"verdict", "tenant_id", "effect_id", "row", "run",
      "rule", "event", "card", "asked", "steps": [{"label", "kind", "at",
      "value", "error", "error_class", "caught", "is_unreached"}], "signals":
      [{"signal_id", "name", "value"}], "questions": [the same, with "state"
      and "reply"], "unread_signals", "wait": {"kind", "name", "until",
      "children", "held_at", "next_try"} or null, "status", "reasons",
      "skipped_wait", "patches"}
    "run" is {"bot_id", "worker", "started_at", "finished_at", "result",
    "result_dropped", "error", "arguments": names} or null.
    """  # noqa: D301 - click's no-wrap marker
    if tenant is None and kind != "task":
        tenant = DEFAULT_TENANT
    if before is not None and kind != "card":
        raise click.UsageError("--before applies only to a card")
    if data and kind == "subscription":
        raise click.UsageError("--data applies only to an event, a card or a run")
    with opened() as outbox:
        found: Explanation
        if kind == "task" or tenant is None:
            found = outbox.task(target_id, tenant).explanation
        else:
            found = _explain(outbox, tenant, kind, target_id, limit=limit, before=before, data=data)
    if as_json:
        print_json(_document(found))
        return
    for line in _lines(found, limit or _DEFAULT_SHOWN):
        echo(line)
    if isinstance(found, CardExplanation) and found.next_before is not None:
        options = options_text(before=found.next_before, limit=limit)
        target = f"--tenant {shlex.quote(found.tenant_id)} card {shlex.quote(target_id)}"
        say(f"there is more: outbox explain {target} {options}")


def _explain(
    outbox: Outbox, tenant: str, kind: str, target_id: str, *, limit: int | None, before: int | None, data: bool
) -> Explanation:
    """Fetch the explanation. A numeric ID that matches no event id is treated as a sequence number."""
    if kind == "card":
        return outbox.explain(tenant, card=target_id, before=before, limit=limit, data=data)
    if kind == "subscription":
        return outbox.explain(tenant, subscription=target_id, limit=limit)
    if kind == "run":
        return outbox.explain(tenant, effect=target_id, data=data)
    try:
        return outbox.explain(tenant, event=target_id, data=data)
    except EventNotFoundError:
        if not (target_id.isascii() and target_id.isdigit()):
            raise
        return outbox.explain(tenant, event=int(target_id[:19]), data=data)


def _lines(found: Explanation, shown: int) -> Iterator[str]:
    match found:
        case EventExplanation():
            yield from _event_lines(found, shown)
        case CardExplanation():
            yield f"card {found.card_id}: {found.verdict}"
            for event in found.events:
                yield f"{event.seq:>8}  {event.event_id}  {_event_summary(event)}: {event.verdict}"
        case SubscriptionExplanation():
            yield from _subscription_lines(found)
        case EffectExplanation():
            yield from _effect_lines(found, shown)


def _event_lines(found: EventExplanation, shown: int) -> Iterator[str]:
    yield found.verdict
    yield f"event {found.event_id or '(none)'}, seq {found.seq} of {found.tenant_id}: {_event_summary(found)}"
    yield from _data_lines(found)
    if found.text != found.verdict:
        yield found.text
    if found.rules:
        yield f"subscriptions ({len(found.rules)}):"
        ordered = sorted(found.rules, key=lambda match: (match.verdict is not MatchOutcome.MATCHED, match.sub_id))
        yield from (f"  {_format_match(match)}" for match in ordered[:shown])
        if len(ordered) > shown:
            yield f"  and {len(ordered) - shown} more that did not match; --limit shows more of them"
    if found.rows:
        yield f"calls ({len(found.rows)}):"
        for effect in found.rows[:shown]:
            yield from _history_lines(effect)
        if len(found.rows) > shown:
            yield f"  and {len(found.rows) - shown} more; --limit shows more of them"


def _event_summary(found: EventExplanation) -> str:
    attributes = found.event.attributes
    if attributes is None:
        return "unreadable event" if found.event_id else "no event to show"
    snapshot = attributes.snapshot
    fields = fields_of(attributes, ("source", "type", "action", "subject"))
    summary = ", ".join(f"{name} {value}" for name, value in {**fields, "state": snapshot.state}.items() if value)
    return summary + (f", labels [{', '.join(snapshot.labels)}]" if snapshot.labels else "")


def _data_lines(found: EventExplanation) -> Iterator[str]:
    if found.event.recorded_at is not None:
        yield f"recorded at {moment(found.event.recorded_at)}"
    if found.event.data is not None:
        yield "data: " + json.dumps(found.event.data, ensure_ascii=False, default=str)


def _format_match(match: SubscriptionMatch) -> str:
    since = "".join(f"; {item}" for item in match.since)
    absent = f"; {match.row}" if match.row else ""
    return f"{match.sub_id} -> {match.bot_id}: {match.text}{absent}{since}"


def _history_lines(effect: EffectSummary) -> Iterator[str]:
    yield f"  {effect.effect_id}" + ("" if effect.kind == TASK else f"  {effect.state}: {effect.text}")
    for number, item in enumerate(effect.tries, 1):
        until = "" if item.ended_at is None else f" to {moment(item.ended_at)}"
        error = f": {item.error}" if item.error else ""
        yield f"    {number}. worker {item.worker or 'unknown'}, {moment(item.claimed_at)}{until}: {item.text}{error}"
    for action in effect.asked:
        yield f"    {action_text(action)}"
    if effect.run is not None:
        yield f"    {_format_run(effect.run)}"
    if effect.traceback:
        yield "    last failed attempt:"
        yield from (f"      {line}" for line in effect.traceback.splitlines())


def action_text(action: OperatorAction) -> str:
    """Describe what an operator did."""
    return f"{task_action(action)} at {moment(action.at)} by {action.by or 'unknown'}: {action.why}"


def _format_run(run: RunSummary) -> str:
    summary = f"run of {run.bot_id} by {run.worker}, {moment(run.started_at)} to {moment(run.finished_at)}: "
    if run.error is not None:
        return summary + f"failed: {run.error}"
    if run.result_dropped:
        return summary + "its result was too large to keep"
    text = json.dumps(run.result, ensure_ascii=False, default=str)
    return summary + "result " + (text if len(text) <= _RESULT_SHOWN else text[: _RESULT_SHOWN - 1] + "…")


def _subscription_lines(found: SubscriptionExplanation) -> Iterator[str]:
    yield f"subscription {found.sub_id} {found.verdict}"
    if found.rule is not None:
        yield f"runs {found.rule.bot_id}, created at {moment(found.rule.created_at)}; {_terms(found.rule)}"
        since = f"the log was at sequence number {found.rule.horizon.highest}"
        if found.rule.for_all_tenants:
            since = moment(found.rule.created_at)
        yield f"applies to events stored since {since}"
    if found.looked_at:
        yield f"events {found.first_seq} to {found.last_seq}: {found.matched} matched"
    for reason in found.reasons:
        example = f"sequence number {reason.seq}" + (f", {reason.event_id}" if reason.event_id else "")
        yield f"  {counted(reason.count, 'event')} ({reason.name}), for example: {reason.text} ({example})"


def _terms(sub: Subscription) -> str:
    terms = {"repo": (sub.repo,) if sub.repo else (), **dataclasses.asdict(sub.match)}
    summary = [f"{name} [{', '.join(values)}]" for name, values in terms.items() if values]
    return "it matches " + ("; ".join(summary) if summary else "everything")


def _effect_lines(found: EffectExplanation, shown: int) -> Iterator[str]:
    yield found.status or found.verdict
    yield from (f"- {reason}" for reason in found.reasons)
    if found.row is not None:
        yield from _history_lines(found.row)
    elif found.run is not None:
        yield f"  {_format_run(found.run)}"
    printed = {action.operation for action in found.row.asked} if found.row is not None else set()
    yield from (f"  {action_text(action)} (audit log)" for action in found.asked if action.operation not in printed)
    yield from step_lines(found, shown)
    if found.rule is not None:
        yield f"subscription {_format_match(found.rule)}"
    if found.row is not None and found.row.kind == TASK:
        yield f"a call of the task {found.row.bot_id}; its retries use no attempts"
    elif found.event is None:
        yield "its event is not in the log"
    else:
        yield f"event {found.event.event_id}, seq {found.event.seq}: {_event_summary(found.event)}; {found.event.text}"
        yield from _data_lines(found.event)
    if found.card is not None:
        gone = f", deleted at {moment(found.card.deleted_at)}" if found.card.gone else ""
        yield f"card {found.card.card_id} is in {found.card.state or 'no column'}{gone}"


def step_lines(found: EffectExplanation, shown: int) -> Iterator[str]:
    """Yield the last finished steps, what is known of the task's path, and the signals that will be taken first."""
    count = found.earlier_steps + len(found.steps)
    if found.steps:
        yield f"finished steps ({count}):"
    if count > shown:
        whole = "`outbox effects show ID --json`" if found.earlier_steps else "--json"
        yield f"  {count - shown} earlier ones; {whole} shows all"
    for step in found.steps[-shown:]:
        result = step.failure or " ".join(filter(None, (step.note, step.value)))
        took = "" if step.duration is None else f", in {span(step.duration)}"
        kind = f"{step.kind}, which a run need not meet" if step.is_unreached else step.kind
        yield f"  {step.label} ({kind}) at {moment(step.at)}{took}" + (f": {result}" if result else "")
    yield from _started_lines(found, shown)
    if found.skipped_wait:
        yield f"skipped wait: a run took another path, and did not return to {found.skipped_wait!r}"
    if found.patches:
        yield f"answers of patched ({len(found.patches)}):"
    for name, is_new in list(found.patches.items())[:shown]:
        yield f"  {name}: {'True, the new path' if is_new else 'False, the old path'}"
    if len(found.patches) > shown:
        yield f"  and {len(found.patches) - shown} more; --json shows all"
    if found.signals:
        yield f"signals that were received but not used yet, with their values ({found.unread_signals:,}):"
    for signal in found.signals[:shown]:
        yield f"  {signal.name} (id {signal.signal_id})" + (f": {signal.value}" if signal.value else "")
    if more := found.unread_signals - len(found.signals[:shown]):
        listed = "all" if found.unread_signals == len(found.signals) else f"the oldest {len(found.signals):,}"
        yield f"  and {more:,} more; --json shows {listed}"
    for question in [one for one in found.questions if one.state == "read"][:shown]:
        yield f"question without a reply: {question.name} (id {question.signal_id}) {question.value}".rstrip()


def _started_lines(found: EffectExplanation, shown: int) -> Iterator[str]:
    if found.started:
        yield f"started calls in progress ({len(found.started):,}):"
    for call in sorted(found.started, key=lambda call: not call.is_awaited)[:shown]:
        notes = [", revoked by the workflow" * call.is_revoked, ", which the task waits for" * call.is_awaited]
        yield f"  {call.label} (id {call.call_id}) since {moment(call.began)}{''.join(notes)}"
    if len(found.started) > shown:
        yield f"  and {len(found.started) - shown:,} more; --json shows all"


def _document(found: Explanation) -> Mapping[str, Any]:
    """Return an explanation as JSON, with only the names of subscription vars and card bot arguments."""
    document: dict[str, Any] = _plain(found)
    if isinstance(found, SubscriptionExplanation):
        document["looked_at"] = found.looked_at
        if found.rule is not None:
            document["rule"]["vars"] = sorted(found.rule.vars)
    if isinstance(found, CardExplanation | EffectExplanation) and found.card is not None:
        document["card"]["bot_args"] = sorted(found.card.bot_args)
    return document


def _plain(value: Any) -> Any:  # noqa: ANN401 - any field of an explanation
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {name: _plain(field) for name, field in fields_of(value).items()}
    if isinstance(value, tuple):
        return [_plain(item) for item in value]
    return value
