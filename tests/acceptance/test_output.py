"""A reader that reconnects gets each item once and in order, while MongoDB and the workers fail."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import groupby, islice

import pytest
from pymongo.read_concern import ReadConcern

from outbox_core.errors import TransientError
from tests.acceptance.output_shop import writing_shop
from tests.waiting import patiently, wait_until

pytestmark = pytest.mark.long

WITHIN_S = 90
ITEMS_PER_CONNECTION = 17


class Run:
    """One call of `counting`, and the items that its reader has received."""

    def __init__(self, shop):
        self.outbox = shop.app.outbox
        self.stop_file = shop.folder / "stop"
        self.result = shop.counting.delay(str(self.stop_file))
        self.items = []
        self.is_abandoned = False

    def read(self):
        while not self.is_abandoned:
            before = len(self.items)
            stream = self.outbox.output(self.result.id, after=self.items[-1].offset if self.items else 0)
            with suppress(TransientError), closing(stream):
                self.items.extend(islice(stream, ITEMS_PER_CONNECTION))
                if len(self.items) < before + ITEMS_PER_CONNECTION:
                    return

    def await_items(self, count=40):
        wanted = len(self.items) + count
        wait_until(lambda: len(self.items) >= wanted, WITHIN_S, "more items")

    def attempts(self):
        """Return the items of each attempt at the step "numbers"."""
        return [list(items) for _pid, items in groupby(self.items[1:], lambda item: item.value[0])]

    def await_second_attempt(self):
        wait_until(lambda: len(self.attempts()) > 1, WITHIN_S, "the second attempt")

    def check(self):
        assert [item.offset for item in self.items] == list(range(1, len(self.items) + 1))
        assert self.items == patiently(lambda: list(self.outbox.output(self.result.id)))
        assert (self.items[0].value, self.items[-1].value) == ("title", self.result.get(WITHIN_S))
        assert len({item.part for item in self.items[1:]}) == 1
        numbers = [item.value[1] for item in self.items[1:]]
        assert [item.is_first for item in self.items[1:]] == [number == 0 for number in numbers]
        assert all(number in {0, earlier + 1} for earlier, number in zip([-1, *numbers], numbers, strict=False))


@contextmanager
def being_read(shop):
    """Yield a run that is being written and read. Then let it end, and check what the reader has received."""
    run = Run(shop)
    with ThreadPoolExecutor(1) as thread:
        reader = thread.submit(run.read)
        try:
            run.await_items()
            yield run
            run.await_items()
            run.stop_file.touch()
            reader.result(WITHIN_S)
        finally:
            run.is_abandoned = True
            run.stop_file.touch()
            if not reader.done():
                run.result.revoke(terminate=True)
    run.check()


def test_a_killed_workers_items_are_replaced_by_the_next_attempts(tmp_path, mongo_server):
    with writing_shop(tmp_path, mongo_server) as shop:
        first = shop.worker("-nfirst")
        with being_read(shop) as run:
            first.kill()
            shop.worker("-nsecond")
            run.await_second_attempt()
        assert len(run.attempts()) == 2


def test_a_killed_workers_items_are_replaced_although_the_next_attempt_writes_none(tmp_path, mongo_server):
    with writing_shop(tmp_path, mongo_server) as shop:
        first = shop.worker("-nfirst")
        marker = tmp_path / "written"
        result = shop.app.tasks["writing_once"].delay(str(marker))
        wait_until(lambda: shop.database["task_output"].count_documents({}), WITHIN_S, "the first item")
        first.kill()
        shop.worker("-nsecond")
        result.get(WITHIN_S)
        lost, empty = shop.app.outbox.output(result.id)
    assert (lost.value, empty.value, empty.part, empty.is_first) == ("lost", "", lost.part, True)


def test_a_worker_that_wakes_after_its_lease_adds_nothing_to_the_next_attempt(tmp_path, mongo_server):
    with writing_shop(tmp_path, mongo_server) as shop:
        frozen = shop.worker("-nfrozen")
        with being_read(shop) as run:
            os.killpg(frozen.pid, signal.SIGSTOP)
            try:
                shop.worker("-nsecond")
                run.await_second_attempt()
            finally:
                os.killpg(frozen.pid, signal.SIGCONT)
            run.await_items(200)
        assert len(run.attempts()) == 2


def test_no_item_is_lost_or_repeated_when_the_primary_steps_down_or_is_killed(tmp_path, replica_set):
    with writing_shop(tmp_path, replica_set) as shop:
        shop.use_default_limits()
        shop.worker()
        with being_read(shop) as run:
            replica_set.await_primary(other_than=replica_set.step_down())
            run.await_items()
            replica_set.await_primary(other_than=replica_set.kill_primary())
        assert len(run.attempts()) == 1


def test_a_reader_gets_no_item_that_is_rolled_back(tmp_path, replica_set):
    with writing_shop(tmp_path, replica_set) as shop:
        shop.use_default_limits()
        shop.worker()
        with being_read(shop) as run:
            with replica_set.unreplicated() as primary:
                pages = primary.client[shop.database.name]["task_output"]
                majority_pages = pages.with_options(read_concern=ReadConcern("majority"))
                wait_until(lambda: pages.count_documents({}) > majority_pages.count_documents({}))
                time.sleep(1)  # Several of the reader's polls
                primary.kill()
            replica_set.await_primary(other_than=primary)
        assert len(run.attempts()) == 1
