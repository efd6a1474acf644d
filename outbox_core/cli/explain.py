"""`outbox explain`: what became of an event, a card, a rule or a run, and why."""

from __future__ import annotations

import dataclasses
import json
import shlex
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.output import echo, json_option, print_json, say, tenant_option
from outbox_core.domain.errors import EventNotFoundError
from outbox_core.domain.explanation import (
    CardExplanation,
    EffectExplanation,
    EventExplanation,
    SubscriptionExplanation,
    Verdict,
)
from outbox_core.inspection.explain import MOST, Explanation
from outbox_core.inspection.history import moment

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from outbox_core.api import Outbox
    from outbox_core.domain.board import Card
    from outbox_core.domain.explanation import Asked, Ran, RowStory, RuleVerdict
    from outbox_core.domain.subscription import Subscription

_RULES_SHOWN = 20
_RESULT_SHOWN = 200
_KINDS = ("event", "card", "subscription", "run")


@click.command(short_help="Say what became of an event, a card, a rule or a run, and why.")
@tenant_option
@click.argument("kind", type=click.Choice(_KINDS))
@click.argument("named", metavar="ID")
@click.option(
    "--limit",
    type=click.IntRange(1, MOST),
    help="Events of a card (20), numbers a rule is tried on (100), rules and rows shown (20).",
)
@click.option("--before", type=click.IntRange(min=1), metavar="SEQ", help="A card's events below this number.")
@click.option("--data", is_flag=True, help="Print the data of events as well.")
@json_option
def explain(
    *, tenant: str, kind: str, named: str, limit: int | None, before: int | None, data: bool, as_json: bool
) -> None:
    """Say what became of an event, a card, a subscription or a run, and why; the verdict comes first.

    An event is named by its id, or by its number in the log; a run by the id of its effect. Events that were drained
    long ago are judged by the rules of then, from the drain's journal; only what an older version drained is judged by
    the rules of now, and it says so. Of a rule's vars the names alone are printed. Nothing is changed.

    \b
    JSON of an event: {"verdict", "tenant_id", "seq", "event_id", "stands":
      "drained"|"waiting"|"missing", "text", "event": {"attributes",
      "recorded_at", "occurred_at", "data"}, "drained": {"entry_id", "at",
      "rules_known", "skip", "times"} or null, "rules": [{"sub_id", "bot_id",
      "verdict": "matched"|"term"|"horizon"|"made_later"|"disabled", "text",
      "term", "version", "since", "row"}], "rows": [{"effect_id", "kind",
      "sub_id", "bot_id", "state", "outcome", "attempts", "claims", "text",
      "created_at", "due_at", "tries": [{"worker", "claim_id", "claimed_at",
      "ended_at", "ended", "text", "error", "error_class"}], "asked":
      [{"what", "at", "by", "why", "operation"}], "run"}]}
    Of a card: {"verdict", "tenant_id", "card_id", "card", "events",
      "next_before"}
    Of a subscription: {"verdict", "tenant_id", "sub_id", "rule", "paused",
      "first_seq", "last_seq", "looked_at", "matched", "reasons": [{"name",
      "count", "text", "seq", "event_id"}], "rows": {STATE: N}}
    Of a run: {"verdict", "tenant_id", "effect_id", "row", "run", "rule",
      "event", "card", "asked"}
    "run" is {"bot_id", "worker", "started_at", "finished_at", "result",
    "result_dropped", "error", "arguments": names} or null.
    """  # noqa: D301 - click's mark for text that it must not wrap
    if before is not None and kind != "card":
        raise click.UsageError("--before goes with a card, whose events it pages through")
    if data and kind == "subscription":
        raise click.UsageError("--data goes with an event, a card or a run")
    with opened() as outbox:
        found = _asked(outbox, tenant, kind, named, limit=limit, before=before, data=data)
    if as_json:
        print_json(_document(found))
        return
    for line in _lines(found, limit or _RULES_SHOWN):
        echo(line)
    if isinstance(found, CardExplanation) and found.next_before is not None:
        more = "" if limit is None else f" --limit {limit}"
        words = f"--tenant {shlex.quote(tenant)} card {shlex.quote(named)} --before {found.next_before}{more}"
        say(f"there is more: outbox explain {words}")


def _asked(
    outbox: Outbox, tenant: str, kind: str, named: str, *, limit: int | None, before: int | None, data: bool
) -> Explanation:
    """Ask; a text of digits that is no event's id is its number."""
    if kind == "card":
        return outbox.explain(tenant, card=named, before=before, limit=limit, data=data)
    if kind == "subscription":
        return outbox.explain(tenant, subscription=named, limit=limit)
    if kind == "run":
        return outbox.explain(tenant, effect=named, data=data)
    try:
        return outbox.explain(tenant, event=named, data=data)
    except EventNotFoundError:
        if not (named.isascii() and named.isdigit()):
            raise
        return outbox.explain(tenant, event=int(named[:19]), data=data)


def _lines(found: Explanation, shown: int) -> Iterator[str]:
    match found:
        case EventExplanation():
            yield from _event_lines(found, shown)
        case CardExplanation():
            yield f"card {found.card_id}: {found.verdict}"
            for event in found.events:
                yield f"{event.seq:>8}  {event.event_id}  {_what(event)}: {event.verdict}"
        case SubscriptionExplanation():
            yield from _subscription_lines(found)
        case EffectExplanation():
            yield from _effect_lines(found)


def _event_lines(found: EventExplanation, shown: int) -> Iterator[str]:
    yield found.verdict
    yield f"event {found.event_id or '(none)'}, number {found.seq} of {found.tenant_id}: {_what(found)}"
    yield from _data_lines(found)
    yield found.text
    if found.rules:
        yield f"rules ({len(found.rules)}):"
        ordered = sorted(found.rules, key=lambda rule: (rule.verdict is not Verdict.MATCHED, rule.sub_id))
        yield from (f"  {_rule_said(rule)}" for rule in ordered[:shown])
        if len(ordered) > shown:
            yield f"  and {len(ordered) - shown} more that did not match; --limit shows more of them"
    if found.rows:
        yield f"rows ({len(found.rows)}):"
        for row in found.rows[:shown]:
            yield from _row_lines(row)
        if len(found.rows) > shown:
            yield f"  and {len(found.rows) - shown} more; --limit shows more of them"


def _what(found: EventExplanation) -> str:
    """Return what an event was, in a few words."""
    seen = found.event.attributes
    if seen is None:
        return "nothing that can be read"
    snapshot = seen.snapshot
    told = f"{seen.source} {seen.type}" + (f" {seen.action}" if seen.action else "")
    told += f" of {seen.subject}" if seen.subject else ""
    told += f" in {snapshot.state}" if snapshot.state else ""
    return told + (f", labels [{', '.join(snapshot.labels)}]" if snapshot.labels else "")


def _data_lines(found: EventExplanation) -> Iterator[str]:
    if found.event.recorded_at is not None:
        yield f"recorded at {moment(found.event.recorded_at)}"
    if found.event.data is not None:
        yield "data: " + json.dumps(found.event.data, ensure_ascii=False, default=str)


def _rule_said(rule: RuleVerdict) -> str:
    since = "".join(f"; {one}" for one in rule.since)
    row = f"; {rule.row}" if rule.row else ""
    return f"{rule.sub_id} -> {rule.bot_id}: {rule.text}{row}{since}"


def _row_lines(row: RowStory) -> Iterator[str]:
    yield f"  {row.effect_id}  {row.state}: {row.text}"
    for number, one in enumerate(row.tries, 1):
        until = "" if one.ended_at is None else f" to {moment(one.ended_at)}"
        error = f": {one.error}" if one.error else ""
        yield f"    {number}. {one.worker or 'a worker'}, {moment(one.claimed_at)}{until}: {one.text}{error}"
    for line in row.traceback.splitlines():
        yield f"       {line}"
    for asked in row.asked:
        yield f"    {_asked_said(asked)}"
    if row.run is not None:
        yield f"    {_run_said(row.run)}"


def _asked_said(asked: Asked) -> str:
    return f"{asked.what} at {moment(asked.at)} by {asked.by or 'nobody known'}: {asked.why}"


def _run_said(run: Ran) -> str:
    told = f"run of {run.bot_id} by {run.worker}, {moment(run.started_at)} to {moment(run.finished_at)}: "
    if run.error is not None:
        return told + f"failed: {run.error}"
    if run.result_dropped:
        return told + "its result was too large to keep"
    text = json.dumps(run.result, ensure_ascii=False, default=str)
    return told + "result " + (text if len(text) <= _RESULT_SHOWN else text[: _RESULT_SHOWN - 1] + "…")


def _subscription_lines(found: SubscriptionExplanation) -> Iterator[str]:
    yield f"subscription {found.sub_id} {found.verdict}"
    if found.rule is not None:
        yield f"launches {found.rule.bot_id}, made at {moment(found.rule.created_at)}; {_terms(found.rule)}"
        yield f"fires for events above number {found.rule.horizon.highest}, and for those that were missing then"
    if found.looked_at:
        yield f"numbers {found.first_seq} to {found.last_seq}: {found.matched} matched"
    for reason in found.reasons:
        example = f"number {reason.seq}" + (f", {reason.event_id}" if reason.event_id else "")
        yield f"  {reason.count} {reason.name}: {reason.text} ({example})"


def _terms(rule: Subscription) -> str:
    terms = {"repo": (rule.repo,) if rule.repo else (), **dataclasses.asdict(rule.match)}
    told = [f"{name} [{', '.join(values)}]" for name, values in terms.items() if values]
    return "it matches " + ("; ".join(told) if told else "everything")


def _effect_lines(found: EffectExplanation) -> Iterator[str]:
    yield found.verdict
    if found.row is not None:
        yield from _row_lines(found.row)
    elif found.run is not None:
        yield f"  {_run_said(found.run)}"
    told = {asked.operation for asked in found.row.asked} if found.row is not None else set()
    yield from (f"  {_asked_said(asked)}, by the audit" for asked in found.asked if asked.operation not in told)
    if found.rule is not None:
        yield f"rule {_rule_said(found.rule)}"
    if found.event is None:
        yield "its event is not in the log"
    else:
        yield f"event {found.event.event_id}, number {found.event.seq}: {_what(found.event)}; {found.event.text}"
        yield from _data_lines(found.event)
    if found.card is not None:
        gone = f", deleted at {moment(found.card.deleted_at)}" if found.card.gone else ""
        yield f"card {found.card.card_id} is in {found.card.state or 'no column'}{gone}"


def _document(found: Explanation) -> Mapping[str, Any]:
    """Return an explanation as JSON; of a rule's vars, and of what a rule stamped on a card, the names alone."""
    document: dict[str, Any] = _plain(found)
    if isinstance(found, SubscriptionExplanation):
        document["looked_at"] = found.looked_at
        document["rule"] = None if found.rule is None else _rule_document(found.rule)
    if isinstance(found, CardExplanation | EffectExplanation):
        document["card"] = None if found.card is None else _card_document(found.card)
    return document


def _plain(value: Any) -> Any:  # noqa: ANN401 - any field of an explanation
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: _plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, tuple):
        return [_plain(one) for one in value]
    return value


def _rule_document(rule: Subscription) -> Mapping[str, Any]:
    return {**_plain(rule), "vars": sorted(rule.vars)}


def _card_document(card: Card) -> Mapping[str, Any]:
    return {**_plain(card), "bot_args": sorted(card.bot_args)}
