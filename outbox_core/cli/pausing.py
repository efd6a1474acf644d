"""`outbox pause`, `outbox resume` and `outbox paused`."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.output import counted, echo, json_option, print_json, print_table, tenant_option
from outbox_core.common.terminal import login, say
from outbox_core.effects.pauses import PauseKind, Scope, scope_of_bot
from outbox_core.errors import ConsumerNotFoundError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from outbox_core.effects.pauses import Pause
    from outbox_core.effects.pausing import Resumed
    from outbox_core.outbox import Outbox

_Command = TypeVar("_Command", bound="Callable[..., Any]")
_NO_REASON = "no reason given"


def _audit_options(needs_why: bool) -> Callable[[_Command], _Command]:  # noqa: FBT001 - one of two sets of options
    why = "Reason for the audit log." + (" Required." if needs_why else f"  [default: {_NO_REASON}]")

    def add(command: _Command) -> _Command:
        for option in (
            json_option,
            click.option("--by", default="", metavar="WHO", help="Your name for the audit log.  [default: login name]"),
            click.option("--why", default="", metavar="TEXT", help=why),
        ):
            command = option(command)
        return command

    return add


@click.group(short_help="Pause a tenant, subscription, bot or consumer.")
def pause() -> None:
    """Pause a tenant, subscription, bot or consumer without losing work.

    Unlike a disabled subscription, a paused one keeps its queued effects and still matches new events. A pause takes
    effect within about a second; running bots finish normally. Pauses are recorded in the audit log and listed by
    `outbox paused`.

    \b
    JSON: {"paused": [{"kind", "tenant_id", "name", "changed": BOOL}, ...]}
    """  # noqa: D301 - click's no-wrap marker


@pause.command("tenant")
@click.argument("tenant", metavar="TENANT")
@_audit_options(needs_why=True)
def pause_tenant(*, tenant: str, why: str, by: str, as_json: bool) -> None:
    """Pause a tenant's event matching and effects. Events can still be appended, and consumers keep running."""
    _pause([Scope(PauseKind.TENANT, tenant)], why, by, as_json=as_json)


@pause.command("subscription")
@tenant_option
@click.argument("sub_id", metavar="ID")
@_audit_options(needs_why=True)
def pause_subscription(*, tenant: str, sub_id: str, why: str, by: str, as_json: bool) -> None:
    """Pause a subscription.

    Its effects are still created but do not run. The pause also applies if the subscription is recreated with the same
    id.
    """
    _pause([Scope(PauseKind.SUBSCRIPTION, tenant, sub_id)], why, by, as_json=as_json)


@pause.command("bot")
@click.option("--tenant", metavar="TENANT", help="Pause only for this tenant.  [default: all]")
@click.argument("bot_id", metavar="BOT")
@_audit_options(needs_why=True)
def pause_bot(*, tenant: str | None, bot_id: str, why: str, by: str, as_json: bool) -> None:
    """Pause all effects of a bot. This includes subscriptions added later."""
    _pause([scope_of_bot(bot_id, tenant)], why, by, as_json=as_json)


@pause.command("consumer")
@tenant_option
@click.argument("consumer_ids", metavar="[CONSUMER]...", nargs=-1)
@_audit_options(needs_why=True)
def pause_consumer(*, tenant: str, consumer_ids: tuple[str, ...], why: str, by: str, as_json: bool) -> None:
    """Pause consumers. Without CONSUMER, pauses all of the tenant's consumers."""
    _pause((tenant, consumer_ids), why, by, as_json=as_json)


@click.group(short_help="Resume a tenant, subscription, bot or consumer.")
def resume() -> None:
    """Resume a paused tenant, subscription, bot or consumer.

    Waiting effects are released once, in their original order. A bot's per-tenant and global pauses must be resumed
    separately. Each resume is recorded in the audit log.

    \b
    JSON: {"resumed": [{"kind", "tenant_id", "name", "changed": BOOL,
      "rows": number of effects resumed}, ...]}
    """  # noqa: D301 - click's no-wrap marker


@resume.command("tenant")
@click.argument("tenant", metavar="TENANT")
@_audit_options(needs_why=False)
def resume_tenant(*, tenant: str, why: str, by: str, as_json: bool) -> None:
    """Resume a tenant's event matching and effects."""
    _resume([Scope(PauseKind.TENANT, tenant)], why, by, as_json=as_json)


@resume.command("subscription")
@tenant_option
@click.argument("sub_id", metavar="ID")
@_audit_options(needs_why=False)
def resume_subscription(*, tenant: str, sub_id: str, why: str, by: str, as_json: bool) -> None:
    """Resume a subscription's effects, earliest due first."""
    _resume([Scope(PauseKind.SUBSCRIPTION, tenant, sub_id)], why, by, as_json=as_json)


@resume.command("bot")
@click.option("--tenant", metavar="TENANT", help="Lift this tenant's pause.  [default: the global pause]")
@click.argument("bot_id", metavar="BOT")
@_audit_options(needs_why=False)
def resume_bot(*, tenant: str | None, bot_id: str, why: str, by: str, as_json: bool) -> None:
    """Resume a bot's effects."""
    _resume([scope_of_bot(bot_id, tenant)], why, by, as_json=as_json)


@resume.command("consumer")
@tenant_option
@click.argument("consumer_ids", metavar="[CONSUMER]...", nargs=-1)
@_audit_options(needs_why=False)
def resume_consumer(*, tenant: str, consumer_ids: tuple[str, ...], why: str, by: str, as_json: bool) -> None:
    """Resume consumers. Without CONSUMER, resumes all of the tenant's consumers."""
    _resume((tenant, consumer_ids), why, by, as_json=as_json)


@click.command(short_help="List active pauses.")
@json_option
def paused(*, as_json: bool) -> None:
    """List active pauses in all tenants, with their time, operator and reason.

    \b
    JSON: {"pauses": [{"kind": "tenant", "subscription", "bot" or
      "consumer", "tenant_id", "name", "at", "by", "why"}, ...]}
    "tenant_id" is "" for a global bot pause; "name" is "" for a tenant pause.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        found = outbox.paused()
    if as_json:
        print_json({"pauses": [pause_document(item) for item in found]})
        return
    if not found:
        say("nothing is paused")
    print_table(
        ("kind", "tenant", "name", "since", "by", "why", "resume with"),
        (
            (
                item.scope.kind,
                item.scope.tenant_id or "(all)",
                item.scope.name,
                item.at,
                item.by,
                item.why,
                resumption(item.scope),
            )
            for item in found
        ),
        folds=("name", "why", "resume with"),
    )


_Targets = list[Scope] | tuple[str, tuple[str, ...]]
"""Scopes, or a tenant and consumer ids. No ids means every consumer that is not retired."""


def resumption(scope: Scope) -> str:
    """Return the command that lifts a pause."""
    if scope.kind is PauseKind.TENANT:
        return f"outbox resume tenant {scope.tenant_id}"
    tenant = f" --tenant {scope.tenant_id}" if scope.tenant_id else ""
    return f"outbox resume {scope.kind.value}{tenant} {scope.name}"


def pause_document(one: Pause) -> Mapping[str, Any]:
    """Return a pause as `--json` prints it."""
    return {**_scope_document(one.scope), "at": one.at, "by": one.by, "why": one.why}


def _pause(targets: _Targets, why: str, by: str, *, as_json: bool) -> None:
    if not why:
        raise InvalidInputError("--why is required: give a one-line reason for the audit log")
    with opened() as outbox:
        changed = {scope: outbox.pause(scope, by=by or login(), why=why) for scope in _scopes(outbox, targets)}
    if as_json:
        print_json({"paused": [{**_scope_document(scope), "changed": item} for scope, item in changed.items()]})
        return
    for scope, item in changed.items():
        echo(f"{scope} is paused" if item else f"nothing to do: {scope} is paused already")


def _resume(targets: _Targets, why: str, by: str, *, as_json: bool) -> None:
    results: dict[Scope, Resumed] = {}
    with opened() as outbox:
        for scope in _scopes(outbox, targets):
            with _progress(shown=_on_a_terminal() and not as_json) as on_progress:
                results[scope] = outbox.resume(scope, by=by or login(), why=why or _NO_REASON, tell=on_progress)
    if as_json:
        reported = [
            {**_scope_document(scope), "changed": item.changed, "rows": item.rows} for scope, item in results.items()
        ]
        print_json({"resumed": reported})
        return
    for scope, item in results.items():
        rows = f"; {counted(item.rows, 'effect')} resumed" if item.rows else ""
        echo(
            f"{scope} is resumed{rows}"
            if item.changed
            else f"nothing to do: {scope} is not paused; `outbox paused` lists active pauses"
        )


def _on_a_terminal() -> bool:
    return sys.stderr.isatty()


@contextmanager
def _progress(*, shown: bool) -> Iterator[Callable[[int], None] | None]:
    """Yield a callback that shows the count of resumed effects on one terminal line."""
    reported: list[int] = []

    def on_progress(rows: int) -> None:
        reported.append(rows)
        click.echo(f"\r{counted(rows, 'effect')} resumed", nl=False, err=True)

    try:
        yield on_progress if shown else None
    finally:
        if reported:
            click.echo(err=True)


def _scopes(outbox: Outbox, targets: _Targets) -> Sequence[Scope]:
    """Resolve targets to scopes, raising before any change if a consumer does not exist."""
    if isinstance(targets, list):
        return targets
    tenant, requested = targets
    consumers = outbox.consumers(tenant)
    for consumer_id in requested:
        consumers.get(consumer_id)
    selected = requested or tuple(item.consumer_id for item in consumers.all() if item.retired_at is None)
    if not selected:
        raise ConsumerNotFoundError(f"tenant {tenant} has no consumers")
    return [Scope(PauseKind.CONSUMER, tenant, consumer_id) for consumer_id in selected]


def _scope_document(scope: Scope) -> Mapping[str, Any]:
    return {"kind": scope.kind.value, "tenant_id": scope.tenant_id, "name": scope.name}
