"""Several beats ask for one tick at once: one of them takes it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tests.harness.on_mongo import MongoHarness

INTERVAL = timedelta(minutes=3)
BEATS = 8


@pytest.mark.promise("C04")
def test_of_several_beats_that_ask_at_once_one_takes_the_tick(counting_harness: MongoHarness) -> None:
    """Each sends one command, so no beat can act on a time that another has since changed."""
    harness = counting_harness
    maintenance = harness.store.maintenance
    with ThreadPoolExecutor(BEATS) as pool:
        for _ in range(5):
            before = harness.sent()
            assert sum(pool.map(maintenance.tick_due, ["sweep"] * BEATS, [INTERVAL] * BEATS)) == 1
            assert harness.sent() - before == BEATS
            harness.advance(INTERVAL + timedelta(seconds=1))
