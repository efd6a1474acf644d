"""The ledger, for people and for programs."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from rich.table import Table

from tests.chaos.observed import LIFECYCLE

if TYPE_CHECKING:
    from rich.console import Console

    from tests.chaos.bystanders.run import BystanderLedger
    from tests.chaos.once.run import OnceLedger
    from tests.chaos.run import Ledger

_SHOWN_OF_A_KIND = 8


def figures_of(ledger: Ledger) -> dict[str, int | float | str]:
    """Return what was found, by name."""
    found = ledger.found
    return {
        "events": found.figures["events"],
        "holes filled": found.figures["holes filled"],
        **{f"effects {name}": count for name, count in sorted(found.effects.items())},
        "claims": found.figures["claims"],
        "attempts spent": found.figures["attempts spent"],
        "leases expired": found.figures["leases expired"],
        "executions": found.figures["executions"],
        "executions repeated, at least once": found.figures["executions repeated"],
        **{
            name: count
            for name, count in found.figures.items()
            if name.startswith((LIFECYCLE, "flow ", "tasks ", "events ", "writes "))
        },
        "writes fenced out": ledger.fenced_out,
        "processes killed": ledger.deaths,
        "warm shutdowns": found.figures["warm shutdowns"],
        "processes that ended by themselves": len(ledger.ended_by_themselves),
        "appends asked again": ledger.repeats,
        "longest append, seconds": round(ledger.longest_append_s, 1),
        "longest from a kill to the row's completion, leases": round(found.longest_leases, 2),
        "rest after healing, seconds": round(ledger.rest_s, 1),
        "longest standstill after healing, seconds": round(ledger.standstill_s, 1),
        "lost": sum(
            "no row" in one or "never" in one or "acknowledged" in one or "still" in one for one in found.violations
        ),
        "doubled": sum("happened" in one or "repeat" in one or "nothing had struck" in one for one in found.violations),
        "promises broken": len(ledger.violations),
    }


def as_json(ledger: Ledger) -> dict[str, Any]:
    """Return the whole ledger."""
    return _as_json(ledger, figures_of(ledger))


def _as_json(ledger: Ledger | BystanderLedger | OnceLedger, found: dict[str, Any]) -> dict[str, Any]:
    return {
        "seed": ledger.run.seed,
        "seconds": ledger.run.duration.total_seconds(),
        "workers": ledger.run.workers,
        "elapsed": round(ledger.elapsed_s, 1),
        "thrown": dict(ledger.thrown),
        "found": found,
        "violations": ledger.violations,
    }


def _print_tables(console: Console, ledger: Ledger | OnceLedger, figures: dict[str, Any]) -> None:
    thrown = Table(title=f"thrown, seed {ledger.run.seed}", min_width=48)
    thrown.add_column("fault")
    thrown.add_column("times", justify="right")
    for kind, times in sorted(ledger.thrown.items()):
        thrown.add_row(kind, str(times))
    thrown.add_row("all", str(ledger.thrown.total()), style="bold")
    found = Table(title=f"found, in {ledger.elapsed_s:.0f} s with start and end", min_width=48)
    found.add_column("figure")
    found.add_column("", justify="right")
    for name, figure in figures.items():
        found.add_row(name, str(figure))
    console.print(thrown)
    console.print(found)


def print_report(console: Console, ledger: Ledger) -> None:
    """Print what was thrown and what was found."""
    _print_tables(console, ledger, figures_of(ledger))
    console.print(
        f"{ledger.standstill_bound_s:g} s may pass without an end; the longest was {ledger.found.longest_effect}"
    )
    for violation in ledger.violations:
        console.print(f"BROKEN: {violation}", style="bold red", markup=False)


def bystanders_as_json(ledger: BystanderLedger) -> dict[str, Any]:
    """Return the whole ledger of a run with bystanders."""
    return _as_json(ledger, {fault: vars(figures) for fault, figures in ledger.findings.figures.items()})


def print_bystanders(console: Console, ledger: BystanderLedger) -> None:
    """Print the figures of each fault, and the first violations of each kind."""
    table = Table(title=f"bystanders, seed {ledger.run.seed}, in {ledger.elapsed_s:.0f} s", box=None, pad_edge=False)
    table.add_column("fault", no_wrap=True)
    for heading in ("times", "calls", "worst\ndelay", "late", "failed", "repeats", "own\nrepeats"):
        table.add_column(heading, justify="right", no_wrap=True)
    for fault, found in sorted(ledger.findings.figures.items()):
        delay = f"{found.worst_delay_s:.1f} s"
        bystanders = (found.bystanders, delay, found.late, found.failed_calls, found.repeats)
        table.add_row(fault, *map(str, (ledger.thrown[fault], *bystanders, found.own_repeats)))
    console.print(table)
    console.print("A bystander counts for each fault that lasted while it waited. Own repeats are of the fault's work.")
    print_violations(console, ledger.violations)


def once_as_json(ledger: OnceLedger) -> dict[str, Any]:
    """Return the whole ledger of a run for `run_once`."""
    return _as_json(ledger, ledger.figures)


def print_once(console: Console, ledger: OnceLedger) -> None:
    """Print the faults, the figures, and the first violations of each kind."""
    _print_tables(console, ledger, ledger.figures)
    print_violations(console, ledger.violations)


def print_violations(console: Console, found: list[str]) -> None:
    """Print the first violations of each kind. The kind is the text before the first colon."""
    by_kind = defaultdict(list)
    for violation in found:
        by_kind[violation.partition(":")[0]].append(violation)
    for kind, violations in by_kind.items():
        for violation in violations[:_SHOWN_OF_A_KIND]:
            console.print(f"BROKEN: {violation}", style="bold red", markup=False)
        if len(violations) > _SHOWN_OF_A_KIND:
            console.print(f"BROKEN: {kind}: {len(violations)} in all", style="bold red", markup=False)
