"""`outbox audit`: check that every drained event has its expected effects, and recreate missing ones."""

from __future__ import annotations

import contextlib
import sys
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened, warn_if_unknown_tenant
from outbox_core.cli.options import json_option, optional_audit_options
from outbox_core.cli.output import counted, echo, fields_of, print_json, print_table
from outbox_core.common.terminal import Exit, say
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.errors import InvalidInputError, InvariantError
from outbox_core.operations.audit import ROWS
from outbox_core.operations.audit.report import UNPROVEN, Fault
from outbox_core.operations.explain.model import skip_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from outbox_core.operations.audit import AuditProgress
    from outbox_core.operations.audit.report import AuditReport, Finding
    from outbox_core.outbox import Outbox

_MEANINGS = {
    "matched": "the event needed at least one effect, such as a subscriber's call",
    "unmatched": "no subscription matched the event",
    UNPROVEN: "the subscriptions of that time are not stored, so the event cannot be checked",
    "standing": "the effect (a task call or other work) is stored and intact, whether or not it has run",
    "ran": "the effect is no longer stored, and is known to have finished",
    "left": "the effect is no longer stored, and is old enough to have expired",
    "settled": "the effect is no longer stored, and an operator has discarded it or replayed its event",
    "raced": "the effect is valid, but the worker or backfill that stored it did not record that",
    "rematched": "the effect was stored when an operator replayed a failed event",
}


@click.command(short_help="Check for missing or modified events and effects.")
@click.option("--tenant", metavar="TENANT", help="Tenant to audit.  [default: all; with --from or --to, default]")
@click.option("--from", "first_seq", type=int, metavar="SEQ", help="First sequence number.")
@click.option("--to", "last_seq", type=int, metavar="SEQ", help="Last sequence number.")
@click.option("--repair", is_flag=True, help="Recreate missing effects; requires --by and --why.")
@click.option("--dry-run", is_flag=True, help="With --repair, only report what would be recreated.")
@optional_audit_options
@json_option
@click.pass_context
def audit(  # noqa: PLR0913 - command options
    ctx: click.Context,
    *,
    tenant: str | None,
    first_seq: int | None,
    last_seq: int | None,
    repair: bool,
    dry_run: bool,
    by: str,
    why: str,
    as_json: bool,
) -> None:
    """Check that every processed event has the effects its subscriptions required.

    Each sequence number up to the tenant's cursor must have an event (or a tombstone, if the number was never used) and
    a journal entry showing it was matched. Each expected effect must be intact, have run, have expired, or have a
    recorded skip. Each effect must have an event and a subscription. Safe to run on an active tenant.

    Nothing is written without --repair, which recreates missing effects (paused if the subscription is paused) and
    records this in the audit log. A bot run that already finished is not repeated. Other findings include instructions
    for a manual fix.

    Exits with 0 if no fault remains ("consistent"), otherwise 1. "proven" also requires that every event could be
    verified.

    \b
    JSON: {"proven": BOOL, "consistent": BOOL, "unreadable": {TENANT: TEXT},
      "tenants": [{"tenant_id", "proven", "consistent", "now",
      "cursor_seq", "floor", "first_seq", "last_seq", "numbers": {NAME: N},
      "rows": {NAME: N}, "found": {FAULT: N}, "findings": [{"fault",
      "first_seq", "last_seq", "effect_id", "event_id", "entry_id",
      "text", "to_do", "repairable"}], "more": N,
      "repairs": {EFFECT_ID: "made_again" or "there_already" or "key_taken"
      or "card_gone" or "event_gone" or "receipts_unknown"}, "mended": N}]}
    "unreadable" lists tenants that cannot be audited (damaged cursor).
    "findings" and "repairs" hold the first 1,000 entries. "more" counts the
    remaining findings; "mended" counts all repaired effects.
    """  # noqa: D301 - click's no-wrap marker
    if tenant is None and (first_seq is not None or last_seq is not None):
        tenant = DEFAULT_TENANT  # Sequence numbers are per tenant.
    first_seq = 1 if first_seq is None else first_seq
    _check_repair_options(repair=repair, dry_run=dry_run, by=by, why=why)
    repairing = repair and not dry_run
    reports = []
    unreadable = {}
    with opened() as outbox:
        run = partial(outbox.repair, by=by, why=why) if repairing else outbox.audit
        tenant_ids = outbox.tenants() if tenant is None else (tenant,)
        for tenant_id in tenant_ids:
            try:
                with _bar(tenant_id, hidden=as_json) as on_progress:
                    report = run(tenant_id, tell=on_progress, first_seq=first_seq, last_seq=last_seq)
            except InvariantError as error:
                # Continue with the remaining tenants.
                unreadable[tenant_id] = str(error)
                say(f"outbox: {error}")
                continue
            reports.append(report)
            if not as_json:
                _print(outbox, report, repaired=repairing)
    proven = not unreadable and all(report.proven for report in reports)
    consistent = not unreadable and all(report.consistent for report in reports)
    if as_json:
        tenants = [_report_document(report) for report in reports]
        print_json({"proven": proven, "consistent": consistent, "unreadable": unreadable, "tenants": tenants})
    else:
        _print_summary(reports, dry_run=dry_run)
        if not reports and not unreadable:
            say("no tenant has events yet")
    ctx.exit(Exit.OK if consistent else Exit.REFUSED)


def _check_repair_options(*, repair: bool, dry_run: bool, by: str, why: str) -> None:
    if dry_run and not repair:
        raise InvalidInputError("--dry-run requires --repair; a plain audit is already read-only")
    if not repair and (by or why):
        raise InvalidInputError("--by and --why require --repair: only repairs are recorded in the audit log")


def _print_summary(reports: Sequence[AuditReport], *, dry_run: bool) -> None:
    of_numbers = sorted({name for report in reports for name in report.numbers})
    of_effects = sorted({name for report in reports for name in report.rows})
    if of_numbers or of_effects:
        rows = [(name, _MEANINGS.get(name) or skip_text(name)) for name in (*of_numbers, *of_effects)]
        echo("\nWhat the counts mean:")
        print_table(("count", "meaning"), rows, folds=("meaning",))
    if dry_run:
        missing = sum(report.found.get(Fault.ROW_MISSING, 0) for report in reports)
        say(f"nothing was written; a repair would recreate and run {counted(missing, 'effect')}")
    elif mended := sum(report.mended for report in reports):
        say(f"{mended} effects were recreated and will run")


def _print(outbox: Outbox, report: AuditReport, *, repaired: bool) -> None:
    if not report.cursor_seq and not report.found:
        warn_if_unknown_tenant(outbox, report.tenant_id)
    checked = f"{report.first_seq} to {report.last_seq}" if report.last_seq > report.floor else "none"
    print_table(
        ("", ""),
        [
            ("tenant", report.tenant_id),
            ("sequence numbers", f"{checked}, cursor at {report.cursor_seq}"),
            *([("pruned, and not checked, up to", report.floor)] if report.floor else []),
            *((f"sequence numbers: {name}", count) for name, count in sorted(report.numbers.items())),
            *((f"effects {name}", count) for name, count in sorted(report.rows.items())),
            *((f"found {fault}", count) for fault, count in sorted(report.found.items())),
            *([("repaired", report.mended)] if repaired else []),
            ("proven", _proven(report)),
        ],
    )
    for finding in report.findings:
        echo(_line(finding, report.repairs.get(finding.effect_id)))
    if report.more:
        say(f"and {report.more} more findings: audit shorter ranges with --from and --to")


def _proven(report: AuditReport) -> str:
    if not report.consistent:
        return "no"
    unproven = report.numbers.get(UNPROVEN, 0)
    return f"no: no fault was found, but {unproven} events predate stored subscription versions" if unproven else "yes"


def _line(finding: Finding, repair_result: str | None) -> str:
    """Format a finding on one line, with its repair result or suggested fix."""
    where = str(finding.first_seq)
    if finding.last_seq != finding.first_seq:
        where += f" to {finding.last_seq}"
    if finding.effect_id:
        where += f" {finding.effect_id}"
    done = repair_result.replace("_", " ") if repair_result is not None else finding.to_do
    return " ".join(f"{finding.fault} at {where}: {finding.text}; {done}".split())


def _report_document(report: AuditReport) -> Mapping[str, Any]:
    names = ("fault", "first_seq", "last_seq", "effect_id", "event_id", "entry_id", "text", "to_do")
    findings = [{**fields_of(finding, names), "repairable": finding.owed is not None} for finding in report.findings]
    return {**fields_of(report), **fields_of(report, ("proven", "consistent", "more")), "findings": findings}


@contextlib.contextmanager
def _bar(tenant: str, *, hidden: bool) -> Iterator[AuditProgress | None]:
    """Show a progress bar if stderr is a terminal."""
    if hidden or not sys.stderr.isatty():
        yield None
        return
    from rich.console import Console  # noqa: PLC0415 - keep Celery startup fast
    from rich.progress import Progress  # noqa: PLC0415 - as above

    with Progress(console=Console(stderr=True), transient=True) as progress:
        numbers = progress.add_task(f"{tenant}: events", total=None)
        effects = progress.add_task(f"{tenant}: effects", total=None, visible=False)

        def on_progress(phase: str, seen: int, total: int) -> None:
            task = effects if phase == ROWS else numbers
            progress.update(task, completed=seen, total=total or None, visible=True)

        yield on_progress
