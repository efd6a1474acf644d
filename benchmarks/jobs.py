"""What a job of the benchmark is to the outbox: an event by whose id it is numbered, and the bot that it launches."""

from typing import Any

BOT = "count-it"
PREFIX = "job-"

RATE, KEYS = 50, 1_000
FLOW_BOTS: dict[str, dict[str, Any]] = {
    "plain": {},
    "limited": {"rate_limit": RATE},
    "ordered": {"ordering_key": lambda event: event.seq % KEYS},
    "throttled": {"rate_limit": "1/s"},
    "blocked": {"ordering_key": lambda event: event.seq % KEYS},
}
