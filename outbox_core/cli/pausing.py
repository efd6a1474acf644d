"""`outbox pause`, `outbox resume` and `outbox paused`: what operators hold still."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

import click

from outbox_core.cli.opening import login, opened
from outbox_core.cli.output import echo, json_option, print_json, print_table, say, tenant_option
from outbox_core.domain.errors import ConsumerNotFoundError, InvalidInputError
from outbox_core.domain.pause import Paused, Scope, scope_of_bot

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from outbox_core.api import Outbox
    from outbox_core.domain.pause import Pause
    from outbox_core.pausing.operations import Resumed

_Command = TypeVar("_Command", bound="Callable[..., Any]")
_NO_REASON = "it may go on"


def _said_options(needs_why: bool) -> Callable[[_Command], _Command]:  # noqa: FBT001 - one of two sets of options
    why = "Why; it is audited." + (" Needed." if needs_why else f"  [default: {_NO_REASON}]")

    def add(command: _Command) -> _Command:
        for option in (
            json_option,
            click.option("--by", default="", metavar="WHO", help="Who asks; it is audited.  [default: the login name]"),
            click.option("--why", default="", metavar="TEXT", help=why),
        ):
            command = option(command)
        return command

    return add


@click.group(short_help="Hold a tenant, a subscription, a bot or a consumer still.")
def pause() -> None:
    """Hold a tenant, a subscription, a bot or a consumer still: nothing of it runs, and nothing is lost.

    Disabled, a rule misses what comes and drops what is queued; paused, it keeps both. What is in hand ends as it would
    have: within about a second, and a bot that runs at its own end. Each pause is audited, and `outbox paused` lists
    them.

    \b
    JSON: {"paused": [{"kind", "tenant_id", "name", "changed": BOOL}, ...]}
    """  # noqa: D301 - click's mark for text that it must not wrap


@pause.command("tenant")
@click.argument("tenant", metavar="TENANT")
@_said_options(needs_why=True)
def pause_tenant(*, tenant: str, why: str, by: str, as_json: bool) -> None:
    """Neither drain nor run anything of a tenant. Appends go on, and so do its consumers."""
    _pause([Scope(Paused.TENANT, tenant)], why, by, as_json=as_json)


@pause.command("subscription")
@tenant_option
@click.argument("sub_id", metavar="ID")
@_said_options(needs_why=True)
def pause_subscription(*, tenant: str, sub_id: str, why: str, by: str, as_json: bool) -> None:
    """Let what a rule owes wait: its rows are made, and none is run. A rule made anew under the id waits too."""
    _pause([Scope(Paused.SUBSCRIPTION, tenant, sub_id)], why, by, as_json=as_json)


@pause.command("bot")
@click.option("--tenant", metavar="TENANT", help="Of this tenant alone.  [default: all]")
@click.argument("bot_id", metavar="BOT")
@_said_options(needs_why=True)
def pause_bot(*, tenant: str | None, bot_id: str, why: str, by: str, as_json: bool) -> None:
    """Let all wait that a bot is to run, by rules that are made later too."""
    _pause([scope_of_bot(bot_id, tenant)], why, by, as_json=as_json)


@pause.command("consumer")
@tenant_option
@click.argument("consumer_ids", metavar="[CONSUMER]...", nargs=-1)
@_said_options(needs_why=True)
def pause_consumer(*, tenant: str, consumer_ids: tuple[str, ...], why: str, by: str, as_json: bool) -> None:
    """Keep consumers in their place, all of the tenant where none is named."""
    _pause((tenant, consumer_ids), why, by, as_json=as_json)


@click.group(short_help="Let go on what was paused.")
def resume() -> None:
    """Let go on what was paused, where it stood; each resumption is audited.

    Rows that wait go on in their old order, each once. Of a bot's two pauses, for one tenant and for all, neither lifts
    the other.

    \b
    JSON: {"resumed": [{"kind", "tenant_id", "name", "changed": BOOL,
      "rows"}, ...]}
    """  # noqa: D301 - click's mark for text that it must not wrap


@resume.command("tenant")
@click.argument("tenant", metavar="TENANT")
@_said_options(needs_why=False)
def resume_tenant(*, tenant: str, why: str, by: str, as_json: bool) -> None:
    """Let a tenant's drain and its rows go on."""
    _resume([Scope(Paused.TENANT, tenant)], why, by, as_json=as_json)


@resume.command("subscription")
@tenant_option
@click.argument("sub_id", metavar="ID")
@_said_options(needs_why=False)
def resume_subscription(*, tenant: str, sub_id: str, why: str, by: str, as_json: bool) -> None:
    """Let a rule's rows go on, the longest due first."""
    _resume([Scope(Paused.SUBSCRIPTION, tenant, sub_id)], why, by, as_json=as_json)


@resume.command("bot")
@click.option("--tenant", metavar="TENANT", help="The pause of this tenant.  [default: that of all]")
@click.argument("bot_id", metavar="BOT")
@_said_options(needs_why=False)
def resume_bot(*, tenant: str | None, bot_id: str, why: str, by: str, as_json: bool) -> None:
    """Let go on what a bot is to run."""
    _resume([scope_of_bot(bot_id, tenant)], why, by, as_json=as_json)


@resume.command("consumer")
@tenant_option
@click.argument("consumer_ids", metavar="[CONSUMER]...", nargs=-1)
@_said_options(needs_why=False)
def resume_consumer(*, tenant: str, consumer_ids: tuple[str, ...], why: str, by: str, as_json: bool) -> None:
    """Let paused consumers go on, all of the tenant where none is named."""
    _resume((tenant, consumer_ids), why, by, as_json=as_json)


@click.command(short_help="List what is paused.")
@json_option
def paused(*, as_json: bool) -> None:
    """List what is paused, of all tenants: since when, by whom and why.

    \b
    JSON: {"pauses": [{"kind": "tenant", "subscription", "bot" or
      "consumer", "tenant_id", "name", "at", "by", "why"}, ...]}
    "tenant_id" is "" of a bot that is paused for all tenants, "name" of a
    tenant.
    """  # noqa: D301 - click's mark for text that it must not wrap
    with opened() as outbox:
        found = outbox.paused()
    if as_json:
        print_json({"pauses": [pause_document(one) for one in found]})
        return
    if not found:
        say("nothing is paused")
    print_table(
        ("what", "tenant", "name", "since", "by", "why", "to let it go on"),
        (
            (
                one.scope.kind,
                one.scope.tenant_id or "(all)",
                one.scope.name,
                one.at,
                one.by,
                one.why,
                resumption(one.scope),
            )
            for one in found
        ),
        folds=("name", "why", "to let it go on"),
    )


_Asked = list[Scope] | tuple[str, tuple[str, ...]]
"""Scopes; or a tenant and its consumers, all that stand where none is named."""


def resumption(scope: Scope) -> str:
    """Return the command that lifts a pause."""
    if scope.kind is Paused.TENANT:
        return f"outbox resume tenant {scope.tenant_id}"
    tenant = f" --tenant {scope.tenant_id}" if scope.tenant_id else ""
    return f"outbox resume {scope.kind.value}{tenant} {scope.name}"


def pause_document(one: Pause) -> Mapping[str, Any]:
    """Return a pause as `--json` prints it."""
    return {**_named(one.scope), "at": one.at, "by": one.by, "why": one.why}


def _pause(asked: _Asked, why: str, by: str, *, as_json: bool) -> None:
    if not why:
        raise InvalidInputError("--why: say the reason in one line; it is audited")
    with opened() as outbox:
        changed = {scope: outbox.pause(scope, by=by or login(), why=why) for scope in _scopes(outbox, asked)}
    if as_json:
        print_json({"paused": [{**_named(scope), "changed": one} for scope, one in changed.items()]})
        return
    for scope, one in changed.items():
        echo(f"{scope} is paused" if one else f"nothing to do: {scope} is paused already")


def _resume(asked: _Asked, why: str, by: str, *, as_json: bool) -> None:
    became: dict[Scope, Resumed] = {}
    with opened() as outbox:
        for scope in _scopes(outbox, asked):
            with _progress(shown=_on_a_terminal() and not as_json) as tell:
                became[scope] = outbox.resume(scope, by=by or login(), why=why or _NO_REASON, tell=tell)
    if as_json:
        told = [{**_named(scope), "changed": one.changed, "rows": one.rows} for scope, one in became.items()]
        print_json({"resumed": told})
        return
    for scope, one in became.items():
        rows = f"; {one.rows} rows go on" if one.rows else ""
        echo(
            f"{scope} is resumed{rows}"
            if one.changed
            else f"nothing to do: {scope} is not paused; `outbox paused` lists what is"
        )


def _on_a_terminal() -> bool:
    return sys.stderr.isatty()


@contextmanager
def _progress(*, shown: bool) -> Iterator[Callable[[int], None] | None]:
    """Give what writes how many rows go on over one line of the terminal, and end that line."""
    told: list[int] = []

    def tell(rows: int) -> None:
        told.append(rows)
        click.echo(f"\r{rows} rows go on", nl=False, err=True)

    try:
        yield tell if shown else None
    finally:
        if told:
            click.echo(err=True)


def _scopes(outbox: Outbox, asked: _Asked) -> Sequence[Scope]:
    """Return what is asked for; of consumers nothing is done where one of them is not there."""
    if isinstance(asked, list):
        return asked
    tenant, named = asked
    consumers = outbox.consumers(tenant)
    for consumer_id in named:
        consumers.get(consumer_id)
    every = named or tuple(one.consumer_id for one in consumers.all() if one.retired_at is None)
    if not every:
        raise ConsumerNotFoundError(f"tenant {tenant} has no consumers")
    return [Scope(Paused.CONSUMER, tenant, consumer_id) for consumer_id in every]


def _named(scope: Scope) -> Mapping[str, Any]:
    return {"kind": scope.kind.value, "tenant_id": scope.tenant_id, "name": scope.name}
