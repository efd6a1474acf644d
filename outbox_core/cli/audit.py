"""`outbox audit`: prove that every event below the cursor has its rows or a recorded reason for none, and mend."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from typing import TYPE_CHECKING, Any

import click

from outbox_core.audit.tenant import ROWS
from outbox_core.cli.consumers import said_options
from outbox_core.cli.group import Exit
from outbox_core.cli.opening import opened, say_if_unknown
from outbox_core.cli.output import echo, json_option, print_json, print_table, say
from outbox_core.domain.audit_report import UNPROVEN, Fault
from outbox_core.domain.errors import InvalidInputError, InvariantError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from outbox_core.api import Outbox
    from outbox_core.audit.tenant import Tell
    from outbox_core.domain.audit_report import AuditReport, Finding


@click.command(short_help="Prove that every event has its rows; find what was lost or changed by hand.")
@click.option("--tenant", metavar="TENANT", help="Only this tenant; without it, every tenant.")
@click.option("--from", "first_seq", type=int, metavar="SEQ", help="The first number; needs --tenant.")
@click.option("--to", "last_seq", type=int, metavar="SEQ", help="The last number; needs --tenant.")
@click.option("--repair", is_flag=True, help="Make missing rows again; needs --by and --why.")
@click.option("--dry-run", is_flag=True, help="With --repair: only tell what it would make.")
@said_options
@json_option
@click.pass_context
def audit(  # noqa: PLR0913 - the options of a command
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
    """Prove a tenant's log up to its cursor, or a range of it: nothing is written without --repair.

    For each number: the log has its event or its tombstone, the journal of the drain tells of it, and each row that
    the rules of then owed it stands as it was made, has run, or has left by its time to live; or a skip is recorded.
    The other way round, each row has its event and its rule. What the tenant does meanwhile is no finding.

    A missing row is made again by --repair: due, or paused, as its rule is now, and audited. A launch whose run had
    finished is not repeated. All else is for a person; each finding says what to do. The exit code is 0 if no fault
    remains ("consistent"), otherwise 1. "proven" also requires that no event is unproven.

    \b
    JSON: {"proven": BOOL, "consistent": BOOL, "unreadable": {TENANT: TEXT},
      "tenants": [{"tenant_id", "proven", "consistent", "now",
      "cursor_seq", "first_seq", "last_seq", "numbers": {NAME: N},
      "rows": {NAME: N}, "found": {FAULT: N}, "findings": [{"fault",
      "first_seq", "last_seq", "effect_id", "event_id", "entry_id",
      "text", "to_do", "repairable"}], "more": N,
      "repairs": {EFFECT_ID: "made_again" or "there_already" or "key_taken"
      or "card_gone" or "event_gone"}, "mended": N}]}
    "unreadable" are tenants whose cursor is damaged: nothing of them can be
    proven. "findings" and "repairs" are the first thousand; "more" counts
    the rest of the findings, "mended" all rows that stand again.
    """  # noqa: D301 - click's mark for text that it must not wrap
    if tenant is None and (first_seq is not None or last_seq is not None):
        raise InvalidInputError("--from and --to are numbers of one tenant: name it with --tenant")
    if dry_run and not repair:
        raise InvalidInputError("--dry-run goes with --repair; without either nothing is written anyway")
    if not repair and (by or why):
        raise InvalidInputError("--by and --why go with --repair: nothing else is audited")
    reports: list[AuditReport] = []
    unreadable: dict[str, str] = {}
    made = repair and not dry_run
    with opened() as outbox:
        for named in outbox.tenants() if tenant is None else (tenant,):
            try:
                with _bar(named, hidden=as_json) as tell:
                    asked: dict[str, Any] = {"first_seq": 1 if first_seq is None else first_seq, "last_seq": last_seq}
                    asked |= {"by": by, "why": why} if made else {}
                    reports.append((outbox.repair if made else outbox.audit)(named, tell=tell, **asked))
            except InvariantError as error:
                # The tenants after it are to be proven all the same.
                unreadable[named] = str(error)
                say(f"outbox: {error}")
                continue
            if not as_json:
                _print(outbox, reports[-1], repaired=made)
    if repair and not as_json:
        _say_what_runs(reports, dry_run=dry_run)
    proven = not unreadable and all(report.proven for report in reports)
    consistent = not unreadable and all(report.consistent for report in reports)
    if as_json:
        print_json(
            {
                "proven": proven,
                "consistent": consistent,
                "unreadable": unreadable,
                "tenants": [_document(report) for report in reports],
            }
        )
    elif not reports and not unreadable:
        say("no tenant has a log yet")
    ctx.exit(Exit.OK if consistent else Exit.REFUSED)


def _print(outbox: Outbox, report: AuditReport, *, repaired: bool) -> None:
    if not report.cursor_seq and not report.found:
        say_if_unknown(outbox, report.tenant_id)
    print_table(
        ("", ""),
        [
            ("tenant", report.tenant_id),
            ("numbers", f"{report.first_seq} to {report.last_seq}, the cursor at {report.cursor_seq}"),
            *((f"numbers {name}", count) for name, count in sorted(report.numbers.items())),
            *((f"rows {name}", count) for name, count in sorted(report.rows.items())),
            *((f"found {fault}", count) for fault, count in sorted(report.found.items())),
            *([("mended", report.mended)] if repaired else []),
            ("proven", _proven(report)),
        ],
    )
    for finding in report.findings:
        echo(_line(finding, report.repairs.get(finding.effect_id)))
    if report.more:
        say(f"and {report.more} more findings: audit shorter ranges with --from and --to")


def _say_what_runs(reports: Sequence[AuditReport], *, dry_run: bool) -> None:
    if dry_run:
        missing = sum(report.found.get(Fault.ROW_MISSING, 0) for report in reports)
        say(f"nothing was written; a repair would make {missing} rows again, and what they owe would run")
    elif mended := sum(report.mended for report in reports):
        say(f"{mended} rows stand again, and what they owe runs now")


def _proven(report: AuditReport) -> str:
    if not report.consistent:
        return "no"
    unproven = report.numbers.get(UNPROVEN, 0)
    return f"no: no fault was found, but {unproven} events predate stored subscription versions" if unproven else "yes"


def _line(finding: Finding, became: str | None) -> str:
    """Return a finding on one line, with what to do about it, or what was done."""
    first, last = finding.first_seq, finding.last_seq
    where = f"{first}" if first == last else f"{first} to {last}"
    named = f" {finding.effect_id}" if finding.effect_id else ""
    done = became.replace("_", " ") if became is not None else finding.to_do
    return " ".join(f"{finding.fault} at {where}{named}: {finding.text}; {done}".split())


def _document(report: AuditReport) -> Mapping[str, Any]:
    told = {field.name: getattr(report, field.name) for field in dataclasses.fields(report)}
    return {
        **told,
        "proven": report.proven,
        "consistent": report.consistent,
        "more": report.more,
        "findings": _findings(report.findings),
    }


def _findings(findings: Sequence[Finding]) -> Sequence[Mapping[str, Any]]:
    names = ("fault", "first_seq", "last_seq", "effect_id", "event_id", "entry_id", "text", "to_do")
    return [
        {**{name: getattr(finding, name) for name in names}, "repairable": finding.owed is not None}
        for finding in findings
    ]


@contextlib.contextmanager
def _bar(tenant: str, *, hidden: bool) -> Iterator[Tell | None]:
    """Show how far an audit is, on a terminal alone."""
    if hidden or not sys.stderr.isatty():
        yield None
        return
    from rich.console import Console  # noqa: PLC0415 - celery's processes import this package and need no bars
    from rich.progress import Progress  # noqa: PLC0415 - as above

    with Progress(console=Console(stderr=True), transient=True) as progress:
        numbers = progress.add_task(f"{tenant}: numbers", total=None)
        rows = progress.add_task(f"{tenant}: rows", total=None, visible=False)

        def tell(what: str, seen: int, of: int) -> None:
            task = rows if what == ROWS else numbers
            progress.update(task, completed=seen, total=of or None, visible=True)

        yield tell
