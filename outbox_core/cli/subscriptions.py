"""`outbox subscriptions`: manage a tenant's subscriptions."""

from __future__ import annotations

import dataclasses
import json
import sys
from codecs import BOM_UTF8
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import click
from pydantic import BaseModel, ConfigDict, Field, StrictBool, StrictStr, ValidationError

from outbox_core.cli.backfill import backfill
from outbox_core.cli.opening import celery_app, load_handlers, opened, subscription_tenant, warn_if_unknown_tenant
from outbox_core.cli.options import declared_or_tenant_option, stacked, tenant_command
from outbox_core.cli.output import echo, print_json, print_result, print_table
from outbox_core.cli.task_pauses import pause_text
from outbox_core.common.ids import ALL_TENANTS
from outbox_core.common.limits import as_duration, duration_text
from outbox_core.common.terminal import say
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.errors import InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.subscription_checks import require_storable, unmatchable_terms
from outbox_core.events.subscriptions import DIRECT, Match, Subscription
from outbox_core.operations.deliveries import endpoint_of
from outbox_core.operations.tasks.backlogs import Backlog, backlogs_of
from outbox_core.operations.tasks.pausing import ActivePauses
from outbox_core.subscriptions.bots import registry
from outbox_core.subscriptions.declaring import remove_declared
from outbox_core.subscriptions.store.declarations import MongoDeclarations
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.subscribing import check_handler, subscribe, target_of, update_subscription

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from outbox_core.cli.options import Decorator
    from outbox_core.outbox import Outbox


_EMPTY = {**dict.fromkeys((*Match.__slots__, "consume_labels"), ()), "vars": {}, "args_var": "", "repo": ""}
"""The fields that `update --clear` accepts, each with its empty value."""


_sub_id = click.argument("sub_id", metavar="ID")

MAX_FILE_BYTES = 1024 * 1024

_Terms = Annotated[tuple[StrictStr, ...], Field(max_length=1_000)]


@click.group(short_help="Manage which events run which tasks.")
def subscriptions() -> None:
    """Manage subscriptions. A subscription calls a task for each published event that matches its filters.

    A task that has the option on=Match(...) declares its own subscription.
    """


subscriptions.add_command(backfill)


def _terms(option: str, name: str, text: str) -> Decorator:
    return click.option(option, name, multiple=True, metavar=option.strip("-").upper(), help=text)


_subscription_options = stacked(
    click.option("--bot", "bot_id", metavar="BOT", help="Name of the durable task or other subscriber to run."),
    _terms(
        "--source",
        "sources",
        "Match this source: app, schedule, cloudevents, board (cards, and GitHub issues and pull requests) "
        "or forge (GitHub comments and reviews).",
    ),
    _terms("--type", "types", "Match this event type, such as issues or pull_request."),
    _terms("--action", "actions", "Match this action, such as opened."),
    _terms("--state", "subject_states", "Match this issue state or card column, such as closed."),
    _terms("--author", "authors", "Match events by this author."),
    _terms("--label", "labels", "Require this label. If repeated, all are required."),
    _terms("--match-repo", "repos", "Match this repository. Repeatable."),
    click.option("--repo", default="", help="The one repository it belongs to; matches like --match-repo."),
    click.option(
        "--var",
        "pairs",
        multiple=True,
        metavar="NAME=VALUE",
        help="Fixed argument, parsed as JSON if valid, otherwise a string. Repeatable.",
    ),
    click.option("--args-var", default="", metavar="NAME", help="Argument that receives the event."),
    click.option("--mode", default=DIRECT, help="direct (default for add) runs the bot; board assigns it to the card."),
    _terms(
        "--consume-label",
        "consume_labels",
        "Remove this label from the card, once, before running. Must also be a --label.",
    ),
    click.option("--delay", default="0", metavar="DURATION", help="Run this long after the event, such as 10m."),
    click.option("--allow-unknown-bot", is_flag=True, help="Accept a name that only the workers define."),
    click.option("--anyway", is_flag=True, help="Accept filters that appear unable to match any event."),
)


@tenant_command(subscriptions, "add")
@click.argument("sub_id", metavar="[ID]", required=False)
@click.option(
    "--file",
    type=click.Path(path_type=Path, dir_okay=False, allow_dash=True),
    help="Read the subscription from a JSON file (- for stdin).",
)
@_subscription_options
@click.option("--disabled", is_flag=True, help="Create the subscription disabled.")
@click.option("--origin", default="cli", show_default=True, help="Tool or system to record as the origin.")
@click.option("--created-by", default="", metavar="WHO", help="Person to record as the creator.")
@click.pass_context
def add(ctx: click.Context, /, *, tenant: str, file: Path | None, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Create a subscription that runs a task for future events.

    Give ID and --bot, or --file. An event must pass every filter you set. Repeat a filter to accept any of its values;
    repeated --label values are all required. With --tenant '*', a webhook gets all tenants' events.

    Adding an identical subscription does nothing, even if it is disabled. Reusing an id for a different subscription is
    an error.

    \b
    FILE: {"id", "bot", "repo", "match": {"sources", "types", "actions",
      "repos", "authors", "subject_states", "labels"}, "vars", "args_var",
      "mode", "consume_labels", "delay", "enabled", "origin", "created_by"};
      id and bot are required.
    JSON: {"subscription": {FILE's fields, "from_seq", "created_at"},
      "changed": true or false}
    Matches events with a sequence number above "from_seq".
    """  # noqa: D301 - click's no-wrap marker
    allow_unknown_bot = given.pop("allow_unknown_bot")
    anyway = given.pop("anyway")
    if file is not None and _explicit_options(ctx, given):
        raise click.UsageError("give the subscription either by --file or by ID and options, not both")
    sub = _from_options(tenant, given) if file is None else _from_file(tenant, file)
    if not anyway:
        _require_reachable(sub)
    with opened() as outbox:
        if not allow_unknown_bot:
            load_handlers(outbox)
        check = (lambda _: None) if allow_unknown_bot else partial(_require_bot, outbox)
        added = subscribe(outbox.store, outbox.runtime, sub, outbox.tasks, check)
    stored = added.rule
    state = "matches" if stored.enabled else "is disabled; once enabled, it matches"
    unchanged = "" if added.fresh else " unchanged:"
    events = (
        "new events of all tenants" if stored.shared else f"events from sequence number {stored.horizon.highest + 1}"
    )
    text = f"{stored.sub_id}{unchanged} {state} {events}"
    print_result({"subscription": _subscription_document(stored), "changed": added.fresh}, text, as_json=as_json)


@tenant_command(subscriptions, "update")
@_sub_id
@_subscription_options
@click.option("--clear", multiple=True, type=click.Choice(list(_EMPTY)), help="Empty this field.")
@click.pass_context
def update(ctx: click.Context, /, *, tenant: str, sub_id: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Change a subscription in place, keeping its queued calls.

    Each option replaces that whole field, so repeat every --var or --type that should remain. Other fields are
    unchanged. Waiting events get the new task and arguments; those that no longer match are dropped.

    \b
    JSON: {"subscription": same as `list`}
    """  # noqa: D301 - click's no-wrap marker
    allow_unknown_bot = given.pop("allow_unknown_bot")
    anyway = given.pop("anyway")
    changes: dict[str, Any] = {name: _EMPTY[name] for name in given.pop("clear")}
    changes |= _explicit_options(ctx, given)
    if "pairs" in changes:
        changes["vars"] = _parse_vars(changes.pop("pairs"))
    if not changes:
        raise click.UsageError("nothing to update; give an option such as --var or --type")
    with opened() as outbox:

        def check(sub: Subscription) -> None:
            if not anyway:
                _require_reachable(sub)
            if not allow_unknown_bot and changes.keys() & {"bot_id", "vars", "args_var"}:
                _require_bot(outbox, sub)

        stored = update_subscription(outbox.store, outbox.runtime, tenant, sub_id, changes, check)
    text = f"{sub_id} is updated and matches {_describe_filters(stored)}"
    print_result({"subscription": _subscription_document(stored)}, text, as_json=as_json)


@tenant_command(subscriptions, "list", declared_or_tenant_option)
def list_subscriptions(*, tenant: str | None, as_json: bool) -> None:
    """List a tenant's subscriptions by id, and then those for all tenants.

    Without --tenant, list the default tenant's, and count the work of the others in all tenants.

    \b
    JSON: {"subscriptions": [{FILE's fields of `add`, "paused",
      "from_seq", "created_at", "waiting", "failed", "exact"}, ...]}
    "paused" is true if a pause keeps its work waiting.
    The counts are lower bounds unless "exact", and null if unknown.
    A webhook also has "endpoint": {"origin", "key"}.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        of_default = outbox.tenant(DEFAULT_TENANT).part(MongoSubscriptions).all() if tenant is None else ()
        tenant = ALL_TENANTS if tenant is None else tenant
        of_tenant = outbox.subscriptions(tenant)
        subs = [*of_default, *of_tenant]
        if not subs and tenant == ALL_TENANTS:
            raise click.UsageError("there is no subscription for all tenants; give --tenant to list those of a tenant")
        if not subs:
            warn_if_unknown_tenant(outbox, tenant)
        to_count = [*of_default, *(replace(sub, tenant_id=tenant) for sub in of_tenant)]
        counts = backlogs_of(outbox.store, to_count)
        active = ActivePauses(outbox.store, outbox.store.pauses.all())
        pauses = [active.of_subscription(listed.tenant_id, sub) for sub, listed in zip(subs, to_count, strict=True)]
    subs = [replace(sub, paused=True) if own else sub for sub, own in zip(subs, pauses, strict=True)]
    backlogs = [counts[sub.tenant_id, sub.sub_id] for sub in to_count]
    if as_json:
        print_json({"subscriptions": list(map(_listed_document, subs, backlogs))})
        return
    columns = ("subscription", "runs", "mode", "enabled", "from seq", "matches", "waiting", "failed", "tenant")
    rows = list(map(_table_row, subs, backlogs))
    print_table(columns, rows, folds=("subscription", "runs", "matches", "tenant"))
    for pause in dict.fromkeys(pause for own in pauses for pause in own):
        echo(f"Paused: {pause_text(pause)}")


def _listed_document(sub: Subscription, backlog: Backlog) -> Mapping[str, Any]:
    waiting, failed = backlog
    counts = {"waiting": waiting.number, "failed": failed.number, "exact": waiting.exact and failed.exact}
    document = {**_subscription_document(sub), **counts}
    if endpoint := endpoint_of(sub):
        document["endpoint"] = endpoint._asdict()
    return document


def _table_row(sub: Subscription, backlog: Backlog) -> tuple[object, ...]:
    enabled = "not yet" if sub.declared else "no"
    if sub.enabled:
        enabled = "paused" if sub.paused else "yes"
    tenant = "all tenants" if sub.for_all_tenants else sub.tenant_id
    start = "-" if sub.for_all_tenants else sub.horizon.highest + 1
    counts = (backlog.waiting.text, backlog.failed.text)
    endpoint = endpoint_of(sub)
    runs = f"{sub.bot_id} to {endpoint.origin} {endpoint.key}" if endpoint else sub.bot_id
    return sub.sub_id, runs, sub.mode, enabled, start, _describe_filters(sub), *counts, tenant


@tenant_command(subscriptions, "disable")
@_sub_id
def disable(*, tenant: str, sub_id: str, as_json: bool) -> None:
    """Disable a subscription.

    New events are ignored, and waiting events are dropped when a worker reaches them. To keep both, use `outbox pause
    subscription`.

    \b
    JSON: {"sub_id", "changed": true or false}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.disable_subscription(tenant, sub_id)
        _warn_of_drops(outbox, [one for one in outbox.subscriptions(tenant) if one.sub_id == sub_id][:1])
    _print_changed(sub_id, "disabled", changed=changed, as_json=as_json)


def _warn_of_drops(outbox: Outbox, ended: Iterable[Subscription]) -> None:
    for waiting, _failed in backlogs_of(outbox.store, ended).values():
        if waiting.number:
            say(
                f"warning: its waiting calls ({waiting.text}) are dropped as they become due; once it is back, "
                "`outbox subscriptions backfill` delivers them"
            )


@tenant_command(subscriptions, "enable")
@_sub_id
def enable(*, tenant: str, sub_id: str, as_json: bool) -> None:
    """Enable a subscription for future events.

    \b
    JSON: {"sub_id", "changed": true or false}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.enable_subscription(tenant, sub_id)
    _print_changed(sub_id, "enabled", changed=changed, as_json=as_json)


@tenant_command(subscriptions, "remove", declared_or_tenant_option)
@_sub_id
def remove(*, tenant: str | None, sub_id: str, as_json: bool) -> None:
    """Remove a subscription.

    Its waiting events are dropped when a worker reaches them. Exits with 1 if it does not exist.

    The queued work of a subscription that a task declares still runs. It returns if a worker starts that declares it.

    \b
    JSON: {"sub_id", "changed": true}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        tenant = subscription_tenant(outbox, tenant, sub_id)
        if tenant == ALL_TENANTS and sub_id in outbox.store.part(MongoDeclarations).all():
            remove_declared(outbox.store, sub_id)
            existed = True
        else:
            removed = [one for one in outbox.subscriptions(tenant) if one.sub_id == sub_id][:1]
            if existed := outbox.unsubscribe(tenant, sub_id):
                _warn_of_drops(outbox, removed)
        if not existed:
            advice = "; for a tenant's own, name its tenant" if tenant == ALL_TENANTS else ""
            raise SubscriptionNotFoundError(f"tenant {tenant} has no subscription {sub_id!r}{advice}")
    _print_changed(sub_id, "removed", changed=True, as_json=as_json)


def _subscription_document(sub: Subscription) -> Mapping[str, Any]:
    return {
        "id": sub.sub_id,
        "bot": sub.bot_id,
        "repo": sub.repo,
        "match": {name: list(terms) for name, terms in dataclasses.asdict(sub.match).items()},
        "vars": dict(sub.vars),
        "args_var": sub.args_var,
        "mode": sub.mode,
        "consume_labels": list(sub.consume_labels),
        "delay": sub.delay.total_seconds(),
        "enabled": sub.enabled,
        "paused": sub.paused,
        "origin": sub.origin,
        "created_by": sub.created_by,
        "from_seq": sub.horizon.highest,
        "created_at": sub.created_at,
    }


def _explicit_options(ctx: click.Context, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that were given on the command line."""
    source = click.core.ParameterSource.COMMANDLINE
    return {name: value for name, value in given.items() if ctx.get_parameter_source(name) is source}


def _require_reachable(sub: Subscription) -> None:
    if reasons := unmatchable_terms(sub):
        raise InvalidInputError(f"{sub.sub_id} can never fire: {'; '.join(reasons)} (use --anyway to accept it)")


def _require_bot(outbox: Outbox, sub: Subscription) -> None:
    load_handlers(outbox)
    if not check_handler(sub, outbox.tasks):
        bots = sorted(bot.bot_id for bot in registry)
        available = ", ".join([*bots, *sorted(outbox.tasks.keys())]) or "none"
        with_app = "for those of your app, use `celery -A APP outbox`; " if celery_app() is None else ""
        raise InvalidInputError(
            f"unknown {'task or bot' if bots else 'task'} {sub.bot_id!r}; available: {available} "
            f"({with_app}if only workers define it, pass --allow-unknown-bot)"
        )


def _describe_filters(sub: Subscription) -> str:
    terms = dataclasses.asdict(sub.match)
    parts = [f"{name}: {', '.join(values)}" for name, values in terms.items() if values]
    if sub.repo:
        parts.insert(0, f"repo: {sub.repo}")
    summary = "; ".join(parts) or "everything"
    if sub.other_matches:
        earlier = (_describe_filters(replace(sub, match=match, other_matches=())) for match in sub.other_matches)
        summary += f" (in other workers: {' or '.join(earlier)})"
    if sub.delay:
        summary += f"; delay: {duration_text(sub.delay)}"
    if sub.consume_labels:
        summary += f"; removes labels: {', '.join(sub.consume_labels)}"
    return summary


def _print_changed(sub_id: str, state: str, *, changed: bool, as_json: bool) -> None:
    text = f"{sub_id} is {state}" if changed else f"{sub_id} was already {state}"
    print_result({"sub_id": sub_id, "changed": changed}, text, as_json=as_json)


class _Input(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class _MatchInput(_Input):
    sources: _Terms = ()
    types: _Terms = ()
    actions: _Terms = ()
    repos: _Terms = ()
    authors: _Terms = ()
    subject_states: _Terms = ()
    labels: _Terms = ()


class _SubscriptionInput(_Input):
    id: StrictStr
    bot: StrictStr
    repo: StrictStr = ""
    match: _MatchInput = _MatchInput()
    vars: dict[str, Any] = {}
    args_var: StrictStr = ""
    mode: StrictStr = DIRECT
    consume_labels: _Terms = ()
    delay: Any = 0
    enabled: StrictBool = True
    origin: StrictStr = "cli"
    created_by: StrictStr = ""


def _from_options(tenant: str, given: Mapping[str, Any]) -> Subscription:
    """Build a subscription from the options of `add`, keyed by parameter name.

    Raises InvalidInputError, or UsageError if ID or --bot is missing.
    """
    if given["sub_id"] is None or given["bot_id"] is None:
        raise click.UsageError("give ID and --bot, or --file")
    match = {name: tuple(given[name]) for name in _MatchInput.model_fields}
    return _subscription(
        tenant,
        _SubscriptionInput(
            id=given["sub_id"],
            bot=given["bot_id"],
            match=_MatchInput(**match),
            vars=_parse_vars(given["pairs"]),
            consume_labels=given["consume_labels"],
            enabled=not given["disabled"],
            **{name: given[name] for name in ("repo", "args_var", "mode", "delay", "origin", "created_by")},
        ),
    )


def _from_file(tenant: str, file: Path) -> Subscription:
    """Read a subscription from a JSON file (`-` for stdin). Raises InvalidInputError."""
    try:
        with sys.stdin.buffer if str(file) == "-" else file.open("rb") as stream:
            text = stream.read(MAX_FILE_BYTES + 1).removeprefix(BOM_UTF8)
    except OSError as error:
        raise InvalidInputError(f"{file} cannot be read: {error.strerror}") from error
    if len(text) > MAX_FILE_BYTES:
        raise InvalidInputError(f"{file} is larger than {MAX_FILE_BYTES:,} bytes, the limit for a subscription file")
    try:
        given = _SubscriptionInput.model_validate_json(text)
        json.loads(text, object_pairs_hook=_unique_dict)  # Rejects duplicate names, which pydantic accepts.
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False, include_context=False)[0]
        location = ".".join(str(part) for part in first["loc"])
        raise InvalidInputError(f"{file}: {location + ': ' if location else ''}{first['msg']}") from None
    return _subscription(tenant, given)


def _parse_vars(pairs: Iterable[str]) -> dict[str, Any]:
    return _unique_dict([_pair(text) for text in pairs])


def _subscription(tenant: str, given: _SubscriptionInput) -> Subscription:
    subscription = Subscription(
        tenant_id=tenant,
        sub_id=given.id,
        bot_id=target_of(given.bot, {})[0],
        match=Match(**given.match.model_dump()),
        repo=given.repo,
        mode=given.mode,
        consume_labels=given.consume_labels,
        vars=given.vars,
        args_var=given.args_var,
        delay=as_duration(given.delay, "delay"),
        enabled=given.enabled,
        origin=given.origin,
        created_by=given.created_by,
    )
    # Validate before connecting to the store.
    require_storable(subscription)
    return subscription


def _unique_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Reject duplicate names, because the last value would silently win."""
    duplicates = [name for name, count in Counter(name for name, _ in pairs).items() if count > 1]
    if duplicates:
        raise InvalidInputError(f"{', '.join(duplicates)}: given more than once")
    return dict(pairs)


def _pair(text: str) -> tuple[str, Any]:
    """Parse NAME=VALUE. The value is decoded as JSON if possible, otherwise kept as a string."""
    name, separator, value = text.partition("=")
    if not separator:
        raise InvalidInputError(f"--var {text!r}: use NAME=VALUE")
    try:
        return name, json.loads(value)
    except ValueError:
        return name, value
