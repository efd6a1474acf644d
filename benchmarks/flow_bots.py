"""Bots with flow options. Each sleeps for its event's `seconds`."""

import time

from benchmarks.jobs import FLOW_BOTS
from benchmarks.ledger import count
from outbox_core import DefinitiveError, Run, bot


def _work(run: Run) -> None:
    if run.event.attributes.type == "blocked":
        raise DefinitiveError("this dead letter blocks its key")
    if run.event.attributes.type == "limited":
        count(run.event.seq)
    if seconds := run.event.data["seconds"]:
        time.sleep(seconds)


for name, options in FLOW_BOTS.items():
    bot(name, **options)(_work)
