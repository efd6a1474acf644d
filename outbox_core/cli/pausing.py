"""`outbox pause`, `outbox resume` and `outbox paused`."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened, subscription_tenant
from outbox_core.cli.options import (
    by_or_login_option,
    declared_or_tenant_option,
    json_option,
    require_why,
    stacked,
    tenant_option,
)
from outbox_core.cli.output import counted, echo, instant_text, print_json, print_table
from outbox_core.common.ids import ALL_TENANTS
from outbox_core.common.terminal import say
from outbox_core.engine.pauses.scopes import PauseKind, Scope, scope_of_bot
from outbox_core.errors import ConsumerNotFoundError, InvalidInputError
from outbox_core.operations.health.store.deployment import bots_in_use
from outbox_core.operations.tasks.names import unknown_scope
from outbox_core.operations.tasks.pausing import resume_command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from outbox_core.engine.pauses.scopes import Pause
    from outbox_core.outbox import Outbox
    from outbox_core.subscriptions.pausing import Resumed

NO_REASON = "no reason given"

pause_options = stacked(
    click.option("--why", default="", metavar="TEXT", help="Reason for the audit log. Required."),
    by_or_login_option,
    json_option,
)
_yes_option = click.option(
    "--yes", "-y", is_flag=True, help="Pause an unknown name without asking, such as one that is not deployed yet."
)
resume_options = stacked(
    click.option("--why", default="", metavar="TEXT", help=f"Reason for the audit log.  [default: {NO_REASON}]"),
    by_or_login_option,
    json_option,
)


@click.group(short_help="Pause work, such as that of a tenant or subscription.")
def pause() -> None:
    """Pause a tenant, subscription, task or consumer without losing work.

    Unlike a disabled subscription, a paused one keeps its waiting calls and still matches new events. A pause takes
    effect within about a second; running tasks finish normally. Pauses are recorded in the audit log and listed by
    `outbox paused`.

    \b
    JSON: {"paused": [{"kind", "tenant_id", "name", "changed": BOOL}, ...]}
    """  # noqa: D301 - click's no-wrap marker


@pause.command("tenant")
@click.argument("tenant", metavar="TENANT")
@_yes_option
@pause_options
def pause_tenant(*, tenant: str, yes: bool, why: str, by: str, as_json: bool) -> None:
    """Pause a tenant's event matching and calls. Events can still be published, and consumers keep running."""
    _pause([Scope(PauseKind.TENANT, tenant)], why, by, as_json=as_json, yes=yes)


@pause.command("subscription")
@declared_or_tenant_option
@click.argument("sub_id", metavar="ID")
@pause_options
def pause_subscription(*, tenant: str | None, sub_id: str, why: str, by: str, as_json: bool) -> None:
    """Pause a subscription.

    Its calls are still stored but do not run. The pause also applies if the subscription is recreated with the same
    id.
    """
    _pause(_NamedSubscription(tenant, sub_id), why, by, as_json=as_json)


@pause.command("bot")
@click.option("--tenant", metavar="TENANT", help="Pause only for this tenant.  [default: all]")
@click.argument("bot_id", metavar="BOT")
@_yes_option
@pause_options
def pause_bot(*, tenant: str | None, bot_id: str, yes: bool, why: str, by: str, as_json: bool) -> None:
    """Pause all calls of a task or bot. This includes subscriptions added later."""
    _pause([scope_of_bot(bot_id, tenant)], why, by, as_json=as_json, yes=yes)


@pause.command("consumer")
@tenant_option
@click.argument("consumer_ids", metavar="[CONSUMER]...", nargs=-1)
@pause_options
def pause_consumer(*, tenant: str, consumer_ids: tuple[str, ...], why: str, by: str, as_json: bool) -> None:
    """Pause consumers. Without CONSUMER, pauses all of the tenant's consumers."""
    _pause((tenant, consumer_ids), why, by, as_json=as_json)


@click.group(short_help="Resume work, such as that of a tenant or subscription.")
def resume() -> None:
    """Resume a paused tenant, subscription, task or consumer.

    Waiting calls are released once, in their original order. A task's per-tenant and global pauses must be resumed
    separately. Each resume is recorded in the audit log.

    \b
    JSON: {"resumed": [{"kind", "tenant_id", "name", "changed": BOOL,
      "rows": number of calls resumed}, ...]}
    """  # noqa: D301 - click's no-wrap marker


@resume.command("tenant")
@click.argument("tenant", metavar="TENANT")
@resume_options
def resume_tenant(*, tenant: str, why: str, by: str, as_json: bool) -> None:
    """Resume a tenant's event matching and calls."""
    _resume([Scope(PauseKind.TENANT, tenant)], why, by, as_json=as_json)


@resume.command("subscription")
@declared_or_tenant_option
@click.argument("sub_id", metavar="ID")
@resume_options
def resume_subscription(*, tenant: str | None, sub_id: str, why: str, by: str, as_json: bool) -> None:
    """Resume a subscription's calls, earliest due first."""
    _resume(_NamedSubscription(tenant, sub_id), why, by, as_json=as_json)


@resume.command("bot")
@click.option("--tenant", metavar="TENANT", help="Lift this tenant's pause.  [default: the global pause]")
@click.argument("bot_id", metavar="BOT")
@resume_options
def resume_bot(*, tenant: str | None, bot_id: str, why: str, by: str, as_json: bool) -> None:
    """Resume a task's calls or a bot's effects."""
    _resume([scope_of_bot(bot_id, tenant)], why, by, as_json=as_json)


@resume.command("consumer")
@tenant_option
@click.argument("consumer_ids", metavar="[CONSUMER]...", nargs=-1)
@resume_options
def resume_consumer(*, tenant: str, consumer_ids: tuple[str, ...], why: str, by: str, as_json: bool) -> None:
    """Resume consumers. Without CONSUMER, resumes all of the tenant's consumers."""
    _resume((tenant, consumer_ids), why, by, as_json=as_json)


@click.command(short_help="List active pauses.")
@json_option
def paused(*, as_json: bool) -> None:
    """List active pauses in all tenants, with their time, operator and reason.

    \b
    JSON: {"pauses": [{"kind": "tenant", "subscription", "bot", "consumer",
      "pattern" or "queue", "tenant_id", "name", "at", "by", "why",
      "until", "is_automatic"}, ...]}
    "tenant_id" is "" for a global pause; "name" is "" for a tenant pause.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        found = outbox.paused()
        rows = [] if as_json else [_table_row(item, is_task=_is_of_task(outbox, item.scope)) for item in found]
    if as_json:
        print_json({"pauses": [pause_document(item) for item in found]})
        return
    if not found:
        say("nothing is paused")
    columns = ("kind", "tenant", "name", "since", "by", "why", "resume with")
    print_table(columns, rows, folds=("name", "why", "resume with"))


def _table_row(item: Pause, *, is_task: bool) -> tuple[object, ...]:
    scope = item.scope
    why = f"{item.why} (until {instant_text(item.until)})" if item.until else item.why
    kind, command = ("task", resume_command(scope)) if is_task else (scope.kind, _resume_command(scope))
    return kind, scope.tenant_id or "(all)", scope.name, item.at, item.by, why, command


@dataclass(frozen=True)
class _NamedSubscription:
    tenant: str | None
    sub_id: str


_Targets = list[Scope] | _NamedSubscription | tuple[str, tuple[str, ...]]
"""Scopes, a subscription, or a tenant and consumer ids. No ids means every consumer that is not retired."""


def scope_text(outbox: Outbox, scope: Scope) -> str:
    """Describe what a pause applies to."""
    return scope.as_tasks if _is_of_task(outbox, scope) else str(scope)


def _is_of_task(outbox: Outbox, scope: Scope) -> bool:
    """A task is paused as a bot with its name. A dotted name counts as a task's even before it is deployed."""
    if scope.kind is not PauseKind.BOT:
        return False
    return "." in scope.name or bool(outbox.tasks.get(scope.name)) or scope.name in outbox.task_names()


def _confirm_if_unknown(outbox: Outbox, scope: Scope, *, yes: bool) -> None:
    """Require confirmation of a name that nothing has, because a mistyped name would pause nothing."""
    if scope.kind not in {PauseKind.BOT, PauseKind.TENANT}:
        return
    bots = bots_in_use(outbox.store.database) if scope.kind is PauseKind.BOT else ()
    problem = unknown_scope(outbox.store, scope, bots)
    if not problem:
        return
    if not yes and not _can_ask():
        raise InvalidInputError(f"nothing was paused (--yes overrides this): {problem}")
    say(f"warning: {problem}")
    if not yes:
        click.confirm("Pause it anyway?", abort=True, err=True)


def _can_ask() -> bool:
    return sys.stdin.isatty() and _on_a_terminal()


def _resume_command(scope: Scope) -> str:
    if scope.kind is PauseKind.TENANT:
        return f"outbox resume tenant {scope.tenant_id}"
    if scope.kind is not PauseKind.BOT:
        return resume_command(scope)
    return f"outbox resume bot{f' --tenant {scope.tenant_id}' if scope.tenant_id else ''} {scope.name}"


def pause_document(item: Pause) -> Mapping[str, Any]:
    """Return a pause as `--json` prints it."""
    made = {"at": item.at, "by": item.by, "why": item.why}
    return {**scope_document(item.scope), **made, "until": item.until, "is_automatic": item.is_automatic}


def _pause(targets: _Targets, why: str, by: str, *, as_json: bool, yes: bool = False) -> None:
    require_why(why)
    with opened() as outbox:
        scopes = _scopes(outbox, targets)
        for scope in scopes:
            _confirm_if_unknown(outbox, scope, yes=yes)
        changed = {scope: outbox.pause(scope, by=by, why=why) for scope in scopes}
        names = {scope: scope_text(outbox, scope) for scope in changed}
    if as_json:
        print_json({"paused": [{**scope_document(scope), "changed": item} for scope, item in changed.items()]})
        return
    for scope, item in changed.items():
        echo(f"{names[scope]} is paused" if item else f"nothing to do: {names[scope]} is paused already")


def _resume(targets: _Targets, why: str, by: str, *, as_json: bool) -> None:
    results: dict[Scope, Resumed] = {}
    with opened() as outbox:
        for scope in _scopes(outbox, targets):
            with _progress(shown=_on_a_terminal() and not as_json) as on_progress:
                results[scope] = outbox.resume(scope, by=by, why=why or NO_REASON, tell=on_progress)
        names = {scope: scope_text(outbox, scope) for scope in results}
        remaining = {scope: _pause_for_all_tenants(outbox, scope) for scope in results}
    if as_json:
        reported = [
            {**scope_document(scope), "changed": item.changed, "rows": item.rows} for scope, item in results.items()
        ]
        print_json({"resumed": reported})
        return
    for scope, item in results.items():
        if wider := remaining[scope]:
            result = f"the pause of {names[scope]} has ended, but" if item.changed else "nothing to do:"
            echo(f"{result} {wider} is paused; use `{resume_command(wider)}`")
        elif not item.changed:
            echo(f"nothing to do: {names[scope]} is not paused; `outbox paused` lists active pauses")
        elif item.rows:
            noun = "call" if names[scope] == str(scope) else "task"
            echo(f"{names[scope]} is resumed; {counted(item.rows, noun)} resumed")
        else:
            echo(f"{names[scope]} is resumed")


def _pause_for_all_tenants(outbox: Outbox, scope: Scope) -> Scope | None:
    """Return the active pause of the same subscription for all tenants, if any."""
    if scope.kind is not PauseKind.SUBSCRIPTION:
        return None
    wider = Scope(scope.kind, ALL_TENANTS, scope.name)
    return wider if any(pause.scope == wider for pause in outbox.paused()) else None


def _on_a_terminal() -> bool:
    return sys.stderr.isatty()


@contextmanager
def _progress(*, shown: bool) -> Iterator[Callable[[int], None] | None]:
    """Yield a callback that shows the count of resumed effects on one terminal line."""
    reported: list[int] = []

    def on_progress(count: int) -> None:
        reported.append(count)
        click.echo(f"\r{counted(count, 'call')} resumed", nl=False, err=True)

    try:
        yield on_progress if shown else None
    finally:
        if reported:
            click.echo(err=True)


def _scopes(outbox: Outbox, targets: _Targets) -> Sequence[Scope]:
    """Resolve targets to scopes, raising before any change if a consumer does not exist."""
    if isinstance(targets, list):
        return targets
    if isinstance(targets, _NamedSubscription):
        tenant = subscription_tenant(outbox, targets.tenant, targets.sub_id)
        return [Scope(PauseKind.SUBSCRIPTION, tenant, targets.sub_id)]
    tenant, requested = targets
    consumers = outbox.consumers(tenant)
    for consumer_id in requested:
        consumers.get(consumer_id)
    selected = requested or tuple(item.consumer_id for item in consumers.all() if item.retired_at is None)
    if not selected:
        raise ConsumerNotFoundError(f"tenant {tenant} has no consumers")
    return [Scope(PauseKind.CONSUMER, tenant, consumer_id) for consumer_id in selected]


def scope_document(scope: Scope) -> Mapping[str, Any]:
    """Return a scope as `--json` prints it."""
    return {"kind": scope.kind.value, "tenant_id": scope.tenant_id, "name": scope.name}
