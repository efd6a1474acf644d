"""Bots with flow options. Each sleeps for its event's `seconds`."""

import time
from typing import Any

from benchmarks.ledger import count
from outbox_core import DefinitiveError, Run, bot

RATE, KEYS = 50, 1_000
OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "limited": {"rate_limit": RATE},
    "ordered": {"ordering_key": lambda event: event.seq % KEYS},
    "throttled": {"rate_limit": "1/s"},
    "blocked": {"ordering_key": lambda event: event.seq % KEYS},
}


def _work(run: Run) -> None:
    if run.event.attributes.type == "blocked":
        raise DefinitiveError("this dead letter blocks its key")
    if run.event.attributes.type == "limited":
        count(run.event.seq)
    if seconds := run.event.data["seconds"]:
        time.sleep(seconds)


for name, options in OPTIONS.items():
    bot(name, **options)(_work)
