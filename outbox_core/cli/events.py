"""`outbox events`: list, show and erase stored events."""

from __future__ import annotations

import json
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.bulk import confirm, ctrl_c, progress_bar
from outbox_core.cli.changing import (
    REMAINS_HELP,
    confirmation_options,
    remains_document,
    report_document,
    say_erasure_warnings,
    say_remains,
    say_what_remains,
    without_postgres_option,
)
from outbox_core.cli.opening import load_tasks, opened
from outbox_core.cli.options import json_option, options_text, page_options, require_why, stacked
from outbox_core.cli.output import counted, echo, fields_of, instant_text, print_fields, print_json, print_table
from outbox_core.cli.paging import event_page
from outbox_core.common.redaction import redact
from outbox_core.common.terminal import Exit, say
from outbox_core.errors import InvalidInputError
from outbox_core.operations.relay import backlog_text
from outbox_core.tasks.display import one_line

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.dead_letters import SettleReport
    from outbox_core.operations.events.model import EventDetail, StoredEvent

_tenant_option = click.option("--tenant", metavar="TENANT", help="Only this tenant's events.")
_filter_options = stacked(
    click.option("--type", metavar="TYPE", help="The event's type."),
    click.option("--subject", metavar="SUBJECT", help="The event's whole subject."),
    click.option(
        "--since",
        metavar="TIME",
        help="Only events stored at or after TIME: ISO 8601 (UTC by default), or an age such as 2h.",
    ),
    click.option(
        "--until", metavar="TIME", help="Only events stored at or before TIME, in the same format as --since."
    ),
    click.option("--search", metavar="TEXT", help="Words in the data or subject, such as order_id=17."),
    _tenant_option,
)


@click.group(invoke_without_command=True)
@json_option
@click.pass_context
def events(ctx: click.Context, *, as_json: bool) -> None:
    """List, search and erase events. Without a command, list them."""
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_command, as_json=as_json)
    elif as_json:
        ctx.default_map = {ctx.invoked_subcommand: {"as_json": True}}


@events.command("list")
@_filter_options
@page_options(limit=20)
@json_option
def list_command(*, after: str, limit: int, as_json: bool, **terms: str | None) -> None:
    """List events and what they started, newest first.

    A search continues until it has a page. After Ctrl-C, it prints what it has found and the command that continues it.

    \b
    JSON: {"events": [{"type", "subject", "data", "status", "started":
      [{"subscription", "name", "state", "effect_id"}], "event_id",
      "tenant_id", "seq", "source", "action", "recorded_at", "erased",
      "cause": {"tenant_id", "event_id", "subscription", "depth"} or null}],
      "next_after": CURSOR or null, "looked": N, "reached": TIME or null,
      "stopped_early": BOOL}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        page = event_page(outbox.find_events(**terms), after, limit, hidden=as_json)
        backlog = outbox.relay_backlog()
    if backlog and (backlog.rows or backlog.error):
        say(f"events from SQL transactions are listed once a worker has relayed them; {backlog_text(backlog)}")
    if as_json:
        listed = list(map(_document, page.events))
        print_json({**fields_of(page), "events": listed, "next_after": page.next_after or None})
        return
    if page.events:
        _print_events(page.events)
    command = f"outbox events list {options_text(**terms, limit=limit, after=page.next_after)}"
    if page.stopped_early:
        reached = f", back to {instant_text(page.reached)}" if page.reached else ""
        say(f"stopped after reading {page.looked:,} events{reached}; to continue:\n{command}")
    elif page.next_after:
        say(f"there are more:\n{command}")
    elif not page.events:
        say("no more events found" if after else "no events found")


@events.command()
@click.argument("event_id")
@_tenant_option
@json_option
def show(*, event_id: str, tenant: str | None, as_json: bool) -> None:
    """Show an event, its work and its causes.

    \b
    JSON: an event as in `list`, with "causes": [EVENT], the nearest first
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        detail = outbox.event(event_id, tenant)
    if as_json:
        print_json({**_document(detail.event), "causes": list(map(_document, detail.causes))})
    else:
        _print_detail(detail)


@events.command(epilog=REMAINS_HELP)
@click.argument("event_ids", metavar="[EVENT_ID]...", nargs=-1)
@_filter_options
@confirmation_options
@without_postgres_option
@json_option
def erase(
    *,
    event_ids: tuple[str, ...],
    why: str,
    by: str,
    yes: bool,
    dry_run: bool,
    without_postgres: bool,
    as_json: bool,
    **terms: str | None,
) -> None:
    """Remove the subject and data of events.

    The calls that they started are erased too, with the tasks that those have called. Failed calls are cancelled.
    Each event keeps its id, type and sequence number. It also keeps its `reason` field, the optional text in which
    your application says why the event happened. Personal data in these fields is not erased.

    Give event ids or a filter. The command counts the events and asks first. Ctrl-C stops it, and the same command
    continues. Exits with 1 if it was stopped, or if an event was kept because its work is unfinished.

    \b
    JSON: {"action", "dry_run": BOOL, "changed": N, "unchanged": N,
      "failed": N, "failures": {"TENANT|ID": WHY}, "ended": BOOL}
    """  # noqa: D301 - click's no-wrap marker
    if not event_ids and all(value is None for value in terms.values()):
        raise InvalidInputError("erase needs event ids, or a filter such as --subject or --search")
    if not dry_run:
        require_why(why)
    with opened() as outbox:
        load_tasks()
        run = partial(
            outbox.find_events(*event_ids, **terms).erase, by=by, why=why or "count", without_postgres=without_postgres
        )
        report = counts = run(dry_run=True)
        say_erasure_warnings(counts)
        if counts.settled and not dry_run:
            if not yes:
                say_remains(counts.remains)
                confirm("erase", counted(counts.settled, "event"), "erased")
            with progress_bar("erase", lambda: counts.seen, hidden=as_json) as progress, ctrl_c() as stopping:
                report = run(as_of=counts.until, progress=progress, stopping=stopping)
    _print_erasure(report, dry_run=dry_run, as_json=as_json)
    say_remains(report.remains)
    click.get_current_context().exit(Exit.REFUSED if report.failed or not report.ended else Exit.OK)


def _document(event: StoredEvent) -> dict[str, Any]:
    cause = event.cause._asdict() if event.cause else None
    started = list(map(asdict, event.started))
    return {**fields_of(event), "subject": redact(event.subject), "started": started, "cause": cause}


def _print_events(listed: Sequence[StoredEvent]) -> None:
    rows = []
    for event in listed:
        content = (one_line(f"{event.type} {event.action}"), one_line(event.subject), event.data_text)
        rows.append((*content, event.status, event.recorded_at, event.tenant_id, event.event_id))
    print_table(("type", "subject", "data", "started", "stored", "tenant", "id"), rows, folds=("data", "started"))


def _print_detail(detail: EventDetail) -> None:
    event = detail.event
    fields = {
        "type": redact(event.type),
        "action": redact(event.action),
        "subject": redact(event.subject),
        "data": event.data_text if event.erased else json.dumps(event.data, ensure_ascii=False, default=str),
        "started": event.status,
        "source": redact(event.source),
        "published by": event.cause and event.cause.subscription,
        "stored": event.recorded_at,
        "tenant": event.tenant_id,
        "id": event.event_id,
        "number": event.seq,
    }
    print_fields((name, value) for name, value in fields.items() if value)
    if event.started:
        echo("\nWork:")
        rows = [(work.name, work.state, work.subscription, work.effect_id) for work in event.started]
        print_table(("name", "state", "subscription", "id"), rows)
    if detail.causes:
        echo("\nCaused by, the nearest first:")
        _print_events(detail.causes)
    if earlier := detail.earlier:
        command = f"outbox events show --tenant {earlier.tenant_id} {earlier.event_id}"
        echo(f"\nThe chain has {counted(earlier.depth, 'earlier event')}, which may have been pruned: {command}")
    if event.seq and not event.started:
        say(f"for the reasons, run: outbox explain --tenant {event.tenant_id} event {event.event_id}")


def _print_erasure(report: SettleReport, *, dry_run: bool, as_json: bool) -> None:
    if as_json:
        print_json(
            {**report_document("erase", report, dry_run=dry_run), "failed": report.failed, **remains_document(report)}
        )
        return
    parts = [f"{counted(report.settled, 'event')} {'would be ' if dry_run else ''}erased"]
    if report.taken:
        parts.append(f"{report.taken} already erased")
    if report.failed:
        parts.append(f"{report.failed} cannot be erased yet")
    echo("; ".join(parts))
    say_what_remains(report, lambda key: f"event {key}")
