"""`outbox consumers`: manage the readers of a tenant's lifecycle stream."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import by_option, optional_audit_options, tenant_command
from outbox_core.cli.output import counted, echo, print_fields, print_json, print_result, print_table
from outbox_core.common.terminal import say
from outbox_core.observers.consumers import Consumer, Start

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.observers.api import StreamState


_consumer_id = click.argument("consumer_id", metavar="CONSUMER")


@click.group(short_help="Manage consumers of deletions and restores.")
def consumers() -> None:
    """Manage consumers of deletions and restores.

    A tenant's lifecycle stream records every committed deletion and restore. A consumer passes these events to an
    observer, a function of yours, and stores its own position (cursor) in the stream.
    """


@tenant_command(consumers, "register")
@_consumer_id
@click.option(
    "--start",
    type=click.Choice([start.value for start in Start]),
    required=True,
    help="Start at the oldest retained event, or reconcile with the current records and then read only new events.",
)
@by_option
def register(*, tenant: str, consumer_id: str, start: str, by: str, as_json: bool) -> None:
    """Register a consumer. An existing consumer is unchanged, including its --start.

    The stream retains events until the consumer acknowledges them. The id must be stable across restarts, so host
    names, process ids and random ids are rejected. A retired consumer is reactivated and reconciles first.

    \b
    JSON: {"consumer": {"consumer_id", "start", "cursor", "state", "failing",
      "stopped_for", "must_reconcile", "lease_owner", "lease_until",
      "heartbeat_at", "registered_at", "retired_at", "paused_at",
      "next_poll_at"}}
    """  # noqa: D301 - click's no-wrap marker
    with opened(lifecycle=True) as outbox:
        stored = outbox.consumers(tenant).register(consumer_id, start=start, by=by)
    if as_json:
        print_json({"consumer": _consumer_document(stored)})
        return
    echo(f"{consumer_id} is registered, and {_next_step(stored)}")
    if stored.start != start:
        say(f"already registered with start {stored.start.value}; --start was ignored")


@tenant_command(consumers, "list")
@click.option("--all", "with_retired", is_flag=True, help="Include retired consumers.")
def list_consumers(*, tenant: str, with_retired: bool, as_json: bool) -> None:
    """List consumers with their position and lag.

    \b
    JSON: {"consumers": [same as `register`, with "lag" and
      "waiting_since", ...]}
    """  # noqa: D301 - click's no-wrap marker
    with opened(lifecycle=True) as outbox:
        found = outbox.consumers(tenant).all()
        state = outbox.consumers(tenant).state()
    shown = [consumer for consumer in found if with_retired or consumer.retired_at is None]
    if as_json:
        print_json({"consumers": [_with_lag(consumer, state) for consumer in shown]})
        return
    if not shown:
        say(f"tenant {tenant} has no consumers; `outbox consumers register` creates one")
    print_table(
        ("consumer", "state", "cursor", "lag", "waiting since", "failing", "heartbeat", "owner"),
        (
            (
                consumer.consumer_id,
                _display_state(consumer),
                consumer.cursor,
                state.lags.get(consumer.consumer_id),
                state.waiting_since.get(consumer.consumer_id),
                _failing_text(consumer),
                consumer.heartbeat_at,
                consumer.lease_owner,
            )
            for consumer in shown
        ),
        folds=("consumer", "failing", "owner"),
    )


@tenant_command(consumers, "show")
@_consumer_id
def show(*, tenant: str, consumer_id: str, as_json: bool) -> None:
    """Show one consumer.

    \b
    JSON: {"consumer": same as `list`}
    """  # noqa: D301 - click's no-wrap marker
    with opened(lifecycle=True) as outbox:
        found = outbox.consumers(tenant).get(consumer_id)
        state = outbox.consumers(tenant).state()
    document = _with_lag(found, state)
    if as_json:
        print_json({"consumer": document})
        return
    failing = {f"failing.{name}": value for name, value in (document["failing"] or {}).items()}
    fields = {**document, "failing": None, **failing}
    print_fields((name, value) for name, value in fields.items() if value not in (None, ""))


@tenant_command(consumers, "lag")
def lag(*, tenant: str, as_json: bool) -> None:
    """Show consumer lag and which events are retained.

    \b
    JSON: {"head", "floor", "acknowledged_by_all", "held_by": [CONSUMER],
      "why", "lags": {CONSUMER: events}, "waiting_since": {CONSUMER: time}}
    "head" is the newest sequence number, "floor" the oldest retained one.
    """  # noqa: D301 - click's no-wrap marker
    with opened(lifecycle=True) as outbox:
        state = outbox.consumers(tenant).state()
    prunable = state.prunable
    if as_json:
        print_json(
            {
                "head": state.head,
                "floor": state.floor,
                "acknowledged_by_all": prunable.acknowledged,
                "held_by": list(prunable.held_by),
                "why": prunable.why,
                "lags": dict(state.lags),
                "waiting_since": dict(state.waiting_since),
            }
        )
        return
    kept = max(0, state.head - state.floor + 1)
    if not state.head:
        echo(f"tenant {tenant} has no lifecycle events yet")
    elif not kept:
        echo(f"latest lifecycle event {state.head}, no events retained")
    else:
        echo(
            f"latest lifecycle event {state.head}, {counted(kept, 'event')} retained "
            f"starting at {state.floor}: {prunable.why}"
        )
    print_table(
        ("consumer", "lag", "waiting since"),
        ((consumer, behind, state.waiting_since.get(consumer)) for consumer, behind in sorted(state.lags.items())),
    )


@tenant_command(consumers, "retire")
@_consumer_id
@optional_audit_options
def retire(*, tenant: str, consumer_id: str, by: str, why: str, as_json: bool) -> None:
    """Retire a consumer. Events are no longer retained for it, and its failed deliveries are cancelled.

    \b
    JSON: {"consumer_id", "changed": true or false}
    """  # noqa: D301 - click's no-wrap marker
    with opened(lifecycle=True) as outbox:
        changed = outbox.consumers(tenant).retire(consumer_id, by=by, why=why)
    text = f"{consumer_id} is retired" if changed else f"nothing to do: {consumer_id} is retired already"
    print_result({"consumer_id": consumer_id, "changed": changed}, text, as_json=as_json)


@tenant_command(consumers, "reconcile")
@_consumer_id
@click.option(
    "--skip", is_flag=True, help="Jump to the latest event without reconciling. Skipped events are never delivered."
)
@optional_audit_options
def reconcile(*, tenant: str, consumer_id: str, skip: bool, by: str, why: str, as_json: bool) -> None:
    """Resynchronize a consumer with the current records.

    At its next poll, the consumer compares its own state with the current records, then continues after the latest
    event.

    \b
    JSON: {"consumer_id", "head": the new cursor with --skip, else null}
    """  # noqa: D301 - click's no-wrap marker
    with opened(lifecycle=True) as outbox:
        if skip:
            head = outbox.consumers(tenant).skip(consumer_id, by=by, why=why)
            text = f"{consumer_id} continues after event {head}; earlier events are skipped"
        else:
            outbox.consumers(tenant).reconcile(consumer_id, by=by, why=why)
            head = None
            text = f"{consumer_id} reconciles at its next poll"
    print_result({"consumer_id": consumer_id, "head": head}, text, as_json=as_json)


def _display_state(consumer: Consumer) -> str:
    if consumer.retired_at is not None:
        return "retired"
    if consumer.paused_at is not None:
        return "paused"
    if consumer.stopped_for:
        return "stopped"
    if consumer.must_reconcile or consumer.cursor is None:
        return "to begin"
    return "failing" if consumer.failing else "active"


def _consumer_document(consumer: Consumer) -> Mapping[str, Any]:
    return {
        "consumer_id": consumer.consumer_id,
        "start": consumer.start.value,
        "cursor": consumer.cursor,
        "state": _display_state(consumer),
        "failing": dataclasses.asdict(consumer.failing) if consumer.failing else None,
        "stopped_for": consumer.stopped_for or None,
        "must_reconcile": consumer.must_reconcile,
        "lease_owner": consumer.lease_owner or None,
        "lease_until": consumer.lease_until,
        "heartbeat_at": consumer.heartbeat_at,
        "registered_at": consumer.registered_at,
        "retired_at": consumer.retired_at,
        "paused_at": consumer.paused_at,
        "next_poll_at": consumer.next_poll_at,
    }


def _with_lag(consumer: Consumer, state: StreamState) -> Mapping[str, Any]:
    return {
        **_consumer_document(consumer),
        "lag": state.lags.get(consumer.consumer_id),
        "waiting_since": state.waiting_since.get(consumer.consumer_id),
    }


def _next_step(consumer: Consumer) -> str:
    if consumer.must_reconcile:
        return "reconciles first"
    if consumer.cursor is not None:
        return f"continues after event {consumer.cursor}"
    if consumer.start is Start.LATEST:
        return "begins by reconciling with the current records"
    return "begins at the first event"


def _failing_text(consumer: Consumer) -> str:
    failing = consumer.failing
    if consumer.stopped_for:
        return f"must reconcile: {consumer.stopped_for}"
    return f"{failing.failure_class}, attempt {failing.attempts}: {failing.event_id}" if failing else ""
