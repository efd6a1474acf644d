"""Silence servers beside healthy work: `python -m tests.chaos.silence --faults broker,kill-relay --pool gevent -E`."""

import argparse
import math
import shutil
import signal
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table

from tests.chaos.report import print_violations
from tests.chaos.silence.environment import RESULTS
from tests.chaos.silence.faults import FAULTS
from tests.chaos.silence.run import run_faults
from tests.chaos.silence.servers import BROKERS, MissingBrokerError

_WIDTH = 120
_HEADINGS = ("calls", "longest\ndelay", "if\nclaimed", "longest\ncall", "ordinary\nafter", "late", "repeats", "failed")
_LEGEND = """\
longest delay: from a call to its task's start. Under `postgres` it begins when the sender's call returns or, for a
    call from PostgreSQL, when the silence ends.
if claimed: the same for the tasks that the affected worker had claimed, and those that wait for them.
longest call: how long a sender waited. failed: how many of its calls raised an error.
ordinary after: from the end of the fault until every worker had run a new ordinary task."""


def main():
    options = _arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    console = Console(highlight=False, markup=False, soft_wrap=True, width=_WIDTH)
    folder = Path(tempfile.mkdtemp(prefix="outbox-chaos-"))
    console.print(f"chaos-network: {_set_up(options)}; logs in {folder}")
    found, omissions = _run_brokers(console, folder, options)
    _print_table(console, found, options)
    violations = [f"{broker}, {text}" for (broker, _), figures in found.items() for text in figures.violations]
    print_violations(console, violations)
    for omission in omissions:
        console.print(f"LEFT OUT: {omission}", style="bold yellow")
    if violations or options.keep:
        console.print(f"The logs are in {folder}")
    else:
        shutil.rmtree(folder, ignore_errors=True)
    return int(bool(violations) or not found)


def _run_brokers(console, folder, options):
    """Return the figures by broker and fault, and what was left out. Faults of the databases run only once."""
    found, omissions = {}, []
    for broker in options.brokers:
        names = [name for name in options.faults if FAULTS[name].depends_on_broker or not found]
        if not names:
            continue
        (folder / broker).mkdir()
        try:
            figures = run_faults(folder / broker, broker, names, options, partial(_say, console, broker))
        except MissingBrokerError as error:
            omissions.append(f"{', '.join(names)} with {broker}. {error}")
        else:
            found |= {(broker, name): one for name, one in figures.items()}
    return found, omissions


def _say(console, broker, text):
    console.print(f"{time.strftime('%H:%M:%S')}  {broker}: {text}")


def _set_up(options):
    events = " with -E" if options.events else ""
    return f"{options.pool}{events}, results: {options.results}, silences of {options.seconds:g} s"


def _print_table(console, found, options):
    table = Table(title=_set_up(options), box=None, pad_edge=False)
    table.add_column("broker")
    table.add_column("fault", no_wrap=True)
    for heading in _HEADINGS:
        table.add_column(heading, justify="right")
    table.add_column("verdict")
    for (broker, fault), one in found.items():
        times = (one.longest_delay_s, one.longest_claimed_delay_s, one.longest_call_s, one.ordinary_after_s)
        cells = (one.calls, *map(_seconds, times), one.late, one.repeats, one.failed_calls)
        table.add_row(broker, fault, *map(str, cells), "BROKEN" if one.violations else "ok")
    console.print(table)
    console.print(_LEGEND)


def _seconds(value):
    if math.isinf(value):
        return "never"
    return f"{value:.1f} s" if value else "-"


def _selection(known, text):
    """Return the names in a list with commas, in the order of `known`."""
    names = set(text.split(","))
    if unknown := names - set(known):
        raise argparse.ArgumentTypeError(f"there is no {', '.join(sorted(unknown))}; there are {', '.join(known)}")
    return [name for name in known if name in names]


def _arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.silence", description=__doc__)
    parser.add_argument("--faults", type=partial(_selection, FAULTS), default=list(FAULTS), help=", ".join(FAULTS))
    parser.add_argument("--brokers", type=partial(_selection, BROKERS), help=", ".join(BROKERS))
    parser.add_argument("--pool", choices=("prefork", "threads", "gevent"), default="prefork")
    parser.add_argument("-E", "--events", action="store_true", help="let the workers send task events")
    parser.add_argument("--results", choices=RESULTS, default=RESULTS[0], help="redis stores them in the broker")
    parser.add_argument("--seconds", type=float, default=45, help="how long each silence lasts")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a run without violations")
    options = parser.parse_args()
    possible = ["redis"] if options.results == "redis" else list(BROKERS)
    options.brokers = options.brokers or possible
    if not set(options.brokers) <= set(possible):
        parser.error("--results redis needs Redis as the broker")
    return options


if __name__ == "__main__":
    sys.exit(main())
