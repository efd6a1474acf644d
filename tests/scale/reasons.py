"""Why a command may read more of a larger database, and how the check verifies each reason."""

import re
from dataclasses import dataclass, field

from outbox_core.tasks.store.matches import _SEARCHED

N = 120
"""More than any list shows by default."""


@dataclass(frozen=True)
class Reason:
    text: str
    constants: dict = field(default_factory=dict)
    """Bounds of the product, lowered so that the smaller database reaches them."""
    says: str = ""
    """A pattern that the output must contain."""
    counts: str = ""
    """A pattern for what may grow with the reads: the largest number in its group, or else its number of matches."""
    is_linear: bool = False
    """Whether the reads may grow with the database although the output does not."""

    def amount(self, output):
        pattern = re.compile(self.counts)
        found = pattern.findall(output)
        return max((int(one.replace(",", "")) for one in found), default=0) if pattern.groups else len(found)


def shows(what, pattern):
    return Reason(f"shows {what}", counts=pattern)


EXACT_VERSIONS = Reason("reads each unfinished task, because no index has the calls in a first step", is_linear=True)
FIRST_READ = Reason("first 1,000 keys", {"operations.tasks.reading.FIRST_READ_SIZE": 60})
PAGE = Reason(
    "stops after a limited time with a cursor",
    {**FIRST_READ.constants, "operations.tasks.query.SEARCH_S": 0, "flower.listing._SEARCH_S": 0},
    says=r'--after|rel="next"|after=',
)
FULL_PAGE = Reason("reads until it has a page, and says how many", PAGE.constants, counts=r'"looked": ?(\d+)')
TAG_SAMPLE = Reason("first 1,000 keys of each tag", {"operations.tasks.reading._TAG_SAMPLE": 60})
COUNTS = Reason(
    "counts at most 25,000",
    {
        "operations.tasks.summary.SUMMARY_BUDGET": 160,
        "operations.metrics.store.task_counts.PAGES_PER_BUDGET": 8,
        "operations.tasks.names._BUDGET": 160,
    },
)
EVENT_PAGE = Reason(
    "stops after 0.4 s with a cursor",
    {
        "operations.events.query.SEARCH_S": 0,
        "operations.events.reading._SEARCHED_PER_SCAN": 100,
        "operations.events.reading._FIRST_SCAN": 100,
    },
    says=PAGE.says,
)
FULL_EVENT_PAGE = Reason("reads until it has a page, and says how many", EVENT_PAGE.constants, counts=FULL_PAGE.counts)
EVENT_KEYS = Reason("first 1,000 keys", {"operations.events.reading._FIRST_SCAN": 100})
EFFECT_PAGE = Reason(
    "stops after 10,000 with a cursor",
    {
        "operations.listing.MAX_SCANNED_PER_CALL": 100,
        "operations.listing._EVENT_BATCH": 100,
        "tasks.store.effects.reading.MAX_SCANNED": 100,
    },
    says=PAGE.says,
)
LAUNCHES = Reason(
    "latest 100,000 launches",
    {"tasks.store.matches._SEARCHED": {states: limit and N for states, limit in _SEARCHED.items()}},
)
QUICK_LOOK = Reason("looks for bots' work for 0.25 s", PAGE.constants)
JOURNAL = Reason(
    "at most 1,000 keys of the journal for each event",
    {"events.store.log.MAX_EVENT_BATCH": 100, "operations.events.store.search.MAX_EVENT_BATCH": 100},
)
SAMPLES = Reason(
    "samples at most 20,000",
    {
        "operations.events.store.search._MAX_SUBSCRIPTIONS": 100,
        "operations.health.store.deployment._SAMPLE": 100,
        "operations.health.store.future_times._SAMPLE": 20,
        "operations.health.store.storage._SAMPLED": 20,
        "operations.health.store.storage._COUNTED": 100,
    },
)
REPAIR = Reason("checks 10,000 tenants in each query, every ten minutes", {"operations.upkeep.ticks._REPAIR_PAGE": 100})
PROGRESS = Reason(
    "says how far it has read",
    {
        "common.scanning._REPORT_EVERY": dict.fromkeys(("tasks", "events", "tenants"), 10),
        "operations.events.store.search._TENANTS_PER_READ": 50,
        "operations.events.reading._SEARCHED_PER_SCAN": 100,
    },
    counts=r"read ([\d,]+) \w+ so far",
)
