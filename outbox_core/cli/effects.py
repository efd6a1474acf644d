"""`outbox effects`: list and show a tenant's effects."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened, warn_if_unknown_tenant
from outbox_core.cli.options import (
    options_text,
    page_options,
    required_audit_options,
    tenant_command,
)
from outbox_core.cli.output import on_terminal, print_effect, print_json, print_result, print_table
from outbox_core.common.ids import TASKS, split_key
from outbox_core.common.terminal import say
from outbox_core.engine.model.outcomes import DELIVERED
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.errors import DefinitiveError
from outbox_core.operations.listing import list_effects
from outbox_core.operations.masking import for_display
from outbox_core.operations.tasks.lookup import find_task, with_all_steps, with_undone_secrets
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.display import name_mask
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.outbox import Outbox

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
    "waits_for",
)

_owner_option = click.option("--tenant", metavar="TENANT", help="Tenant id.  [default: the effect's or task's tenant]")


@click.group(short_help="List, show and cancel effects (queued and finished jobs).")
def effects() -> None:
    """List and show effects. An effect is a stored job: a durable task's call, or a bot's run for an event."""


@tenant_command(effects, "list")
@click.option(
    "--state",
    type=click.Choice([state.value for state in State]),
    help="Filter by state. A claimed effect is reserved by a worker.",
)
@click.option("--subscription", "sub_id", metavar="ID", help="Filter by subscription.")
@page_options()
def list_command(*, tenant: str, state: str | None, sub_id: str | None, after: str, limit: int, as_json: bool) -> None:
    """List effects, newest event first, then by id. Durable tasks come last.

    With --state, pending and claimed effects are ordered by due time, paused effects by subscription and due time, and
    failed and done effects newest first. A page ends early after skipping 10,000 effects that do not match the filters;
    continue with --after.

    \b
    JSON: {"effects": [{"effect_id", "seq", "event_id", "kind", "state",
      "outcome", "sub_id", "bot_id", "attempts", "claims", "not_before",
      "created_at", "updated_at", "done_at", "last_error", "waits_for"}],
      "next_after": CURSOR or null}
    Missing fields are null; times are ISO 8601 in UTC. "not_before" is when
    a pending effect is due, or when a claimed effect's lease expires.
    "last_error" comes from the most recent failed attempt. "waits_for" is
    "KIND:NAME" of the step in which a task is suspended, whose
    "not_before" is null if the wait has no timeout.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        store = outbox.tenant(tenant)
        page = list_effects(store, state=state, sub_id=sub_id, after=after, limit=limit)
        if not page.rows:
            warn_if_unknown_tenant(outbox, tenant)
            if sub_id is not None and sub_id not in store.part(MongoSubscriptions).get([sub_id]):
                say(f"tenant {tenant} has no subscription {sub_id!r}")
        found = with_undone_secrets(outbox.store, [StoredEffect(document) for document in page.rows])
    next_after = page.next_after or None
    if as_json:
        print_json({"effects": [_listed(effect) for effect in found], "next_after": next_after})
        return
    print_table(
        ("seq", "subscription", "name", "state", "outcome", "failures", "due", "finished", "effect", "last error"),
        (_table_row(effect) for effect in found),
        folds=("subscription", "name", "effect", "last error"),
    )
    if next_after is not None:
        options = options_text(tenant=tenant, state=state, subscription=sub_id, limit=limit, after=next_after)
        say(f"there may be more: outbox effects list {options}")


@tenant_command(effects, "show", _owner_option)
@click.argument("effect_id")
def show_effect(*, tenant: str | None, effect_id: str, as_json: bool) -> None:
    """Show an effect and its bot run. EFFECT_ID can also be a task id.

    \b
    JSON: {"effect": {"effect_id", "run", and all other stored fields}}
    "run" is null if the bot never ran. A task's "steps" and "signals" are
    only counted without --json.
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        (effect,) = with_undone_secrets(outbox.store, [with_all_steps(outbox.store, _find(outbox, tenant, effect_id))])
    fields = for_display(effect.document)
    document = {"effect_id": effect.stored_id, **{name: value for name, value in fields.items() if name != "_id"}}
    document.setdefault("run", None)
    if as_json:
        print_json({"effect": document})
    else:
        print_effect(document)


@tenant_command(effects, "cancel", _owner_option)
@click.argument("effect_id")
@required_audit_options
def cancel_effect(*, tenant: str | None, effect_id: str, why: str, by: str, as_json: bool) -> None:
    """Settle a pending, paused or blocked effect without running it. EFFECT_ID can also be a task id.

    \b
    JSON: {"effect_id", "changed": true}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        effect_id = _find(outbox, tenant, effect_id).effect_id
        if not outbox.cancel(effect_id, by=by, why=why):
            state = StoredEffect(outbox.effect(effect_id)).stored_state
            raise DefinitiveError(f"{effect_id} is {state}, so it cannot be cancelled")
    print_result({"effect_id": effect_id, "changed": True}, f"{effect_id} is cancelled", as_json=as_json)


def _find(outbox: Outbox, tenant: str | None, given: str) -> StoredEffect:
    """Return the stored effect with this effect id or task id."""
    first, *rest = split_key(given)
    if rest:
        return StoredEffect(
            outbox.tenant(first if tenant is None else tenant).part(MongoAdministeredEffects).get(given)
        )
    effect = find_task(outbox.store, given, tenant)
    return StoredEffect(outbox.effect(effect.effect_id))


def _table_row(effect: StoredEffect) -> tuple[object, ...]:
    """Return table cells, omitting the due time once settled and the last error once delivered or suspended."""
    live = effect.is_unfinished
    suspended = effect.is_suspended
    due = "no timeout" if effect.waits_forever else effect.not_before
    # A task has no event or subscription. Without their placeholders, a narrow table has room for its name.
    placeholders = effect.sub_id == TASKS and on_terminal()
    return (
        None if placeholders else effect.seq,
        None if placeholders else effect.sub_id,
        effect.name or f"({effect.kind})",
        f"pending ({name_mask(effect)(effect.waits_for)})" if suspended else effect.stored_state,
        effect.outcome or None,
        effect.attempts,
        due if live else None,
        None if live else effect.done_at or effect.updated_at,
        effect.effect_id,
        None if suspended or effect.outcome == DELIVERED else effect.last_error or None,
    )


def _listed(effect: StoredEffect) -> Mapping[str, Any]:
    fields = {**effect.document, "effect_id": effect.stored_id}
    if effect.waits_forever:
        fields["not_before"] = None
    fields["waits_for"] = name_mask(effect)(effect.waits_for) if effect.is_suspended else None
    return {name: fields.get(name) for name in _LISTED}
