"""`outbox effects`: list and show a tenant's effects."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened, warn_if_unknown_tenant
from outbox_core.cli.output import (
    echo,
    instant_text,
    json_option,
    print_json,
    print_table,
    print_traceback,
    tenant_option,
)
from outbox_core.common.terminal import login, say
from outbox_core.effects.outcomes import DELIVERED
from outbox_core.effects.states import UNFINISHED, State
from outbox_core.errors import DefinitiveError
from outbox_core.operations.listing import list_effects as list_rows

if TYPE_CHECKING:
    from collections.abc import Mapping

_LISTED = (
    "effect_id",
    "seq",
    "event_id",
    "kind",
    "state",
    "outcome",
    "sub_id",
    "bot_id",
    "attempts",
    "claims",
    "not_before",
    "created_at",
    "updated_at",
    "done_at",
    "last_error",
)


@click.group(short_help="List, show and cancel effects (queued and finished jobs).")
def effects() -> None:
    """List and show effects. An effect is a stored job: a durable task's call, or a bot's run for an event."""


@effects.command("list")
@tenant_option
@click.option(
    "--state",
    type=click.Choice([state.value for state in State]),
    help="Filter by state. A claimed effect is reserved by a worker.",
)
@click.option("--subscription", "sub_id", metavar="ID", help="Filter by subscription.")
@click.option("--after", default="", metavar="CURSOR", help="Pagination cursor: next_after from the previous page.")
@click.option("--limit", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Maximum results.")
@json_option
def list_effects(*, tenant: str, state: str | None, sub_id: str | None, after: str, limit: int, as_json: bool) -> None:
    """List effects, newest event first, then by id. Durable tasks come last.

    With --state, pending and claimed effects are ordered by due time, paused effects by subscription and due time, and
    failed and done effects newest first. A page ends early after skipping 10,000 effects that do not match the filters;
    continue with --after.

    \b
    JSON: {"effects": [{"effect_id", "seq", "event_id", "kind", "state",
      "outcome", "sub_id", "bot_id", "attempts", "claims", "not_before",
      "created_at", "updated_at", "done_at", "last_error"}],
      "next_after": CURSOR or null}
    Missing fields are null; times are ISO 8601 in UTC. "not_before" is when
    a pending effect is due, or when a claimed effect's lease expires.
    "last_error" comes from the most recent failed attempt.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        store = outbox.tenant(tenant)
        page = list_rows(store, state=state, sub_id=sub_id, after=after, limit=limit)
        rows = page.rows
        if not rows:
            warn_if_unknown_tenant(outbox, tenant)
            if sub_id is not None and sub_id not in store.subscriptions.get([sub_id]):
                say(f"tenant {tenant} has no subscription {sub_id!r}")
    next_after = page.next_after or None
    if as_json:
        print_json({"effects": [_listed(effect) for effect in rows], "next_after": next_after})
        return
    print_table(
        ("seq", "subscription", "bot", "state", "outcome", "failures", "due", "finished", "effect", "last error"),
        (_table_row(effect) for effect in rows),
        folds=("subscription", "bot", "effect", "last error"),
    )
    if next_after is not None:
        options = {"--tenant": tenant, "--state": state, "--subscription": sub_id, "--limit": limit}
        arguments = [f"{option} {shlex.quote(str(value))}" for option, value in options.items() if value is not None]
        say(f"there may be more: outbox effects list {' '.join(arguments)} --after {shlex.quote(next_after)}")


@effects.command("show")
@tenant_option
@click.argument("effect_id")
@json_option
def show_effect(*, tenant: str, effect_id: str, as_json: bool) -> None:
    """Show an effect and its bot run.

    \b
    JSON: {"effect": {"effect_id", "run", and all other stored fields}}
    "run" is null if the bot never ran.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        effect = outbox.tenant(tenant).effects.get(effect_id)
    document = {"effect_id": effect["_id"], **{name: value for name, value in effect.items() if name != "_id"}}
    document.setdefault("run", None)
    if as_json:
        print_json({"effect": document})
        return
    traceback = document.pop("traceback", None)
    print_table(("field", "value"), ((name, _format_value(value)) for name, value in _flat(document)), folds=("value",))
    print_traceback(traceback)


@effects.command("cancel")
@tenant_option
@click.argument("effect_id")
@click.option("--why", required=True, metavar="TEXT", help="Reason for the audit log.")
@click.option("--by", default="", metavar="WHO", help="Your name for the audit log.  [default: login name]")
@json_option
def cancel_effect(*, tenant: str, effect_id: str, why: str, by: str, as_json: bool) -> None:
    """Settle a pending, paused or blocked effect without running it.

    \b
    JSON: {"effect_id", "changed": true}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        outbox.tenant(tenant).effects.get(effect_id)
        if not outbox.cancel(effect_id, by=by or login(), why=why):
            raise DefinitiveError(f"{effect_id} is {outbox.effect(effect_id).get('state')}, so it cannot be cancelled")
    if as_json:
        print_json({"effect_id": effect_id, "changed": True})
    else:
        echo(f"{effect_id} is cancelled")


def _table_row(effect: Mapping[str, Any]) -> tuple[object, ...]:
    """Return table cells, omitting the due time once settled and the last error once delivered."""
    live = effect.get("state") in UNFINISHED
    return (
        effect.get("seq"),
        effect.get("sub_id"),
        effect.get("bot_id") or f"({effect.get('kind')})",
        effect.get("state"),
        effect.get("outcome"),
        effect.get("attempts"),
        effect.get("not_before") if live else None,
        None if live else effect.get("done_at") or effect.get("updated_at"),
        effect["_id"],
        None if effect.get("outcome") == DELIVERED else effect.get("last_error"),
    )


def _listed(effect: Mapping[str, Any]) -> Mapping[str, Any]:
    fields = {**effect, "effect_id": effect["_id"]}
    return {name: fields.get(name) for name in _LISTED}


def _flat(document: Mapping[str, Any], prefix: str = "") -> list[tuple[str, Any]]:
    lines: list[tuple[str, Any]] = []
    for name, value in document.items():
        if isinstance(value, dict) and value:
            lines += _flat(value, f"{prefix}{name}.")
        elif value is not None and value not in ("", [], {}):
            lines.append((prefix + name, value))
    return lines


def _format_value(value: object) -> str:
    return ", ".join(map(str, value)) if isinstance(value, list) else instant_text(value)
