"""Real workers read the largest backlog of one entity, while one of them is killed and MongoDB fails over."""

import os
import signal
import time
from itertools import pairwise
from pathlib import Path

import pytest

from outbox_core import InboxFullError
from tests.tasks import shop as module
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T13")

PER_CALL = 500


def register(app):
    @app.task(name="counter", bind=True, shared=False, unique_key="one", unique_until="finished")
    def counter(self, count=0):
        """Each value is the number of signals before it, so one that is lost, repeated or overtaken is noted."""

        def note_progress():
            pages = int(Path("/proc/self/statm").read_text().split()[1])
            module.note(self, [count, time.time(), pages * os.sysconf("SC_PAGE_SIZE")])

        for _ in range(PER_CALL):
            value = self.step.receive("next", "add").value
            if value != count:
                self.step.run("complain", module.note, self, f"read {value} instead of {count}")
            count += 1
        self.step.run("note", note_progress)
        raise self.replace(self.s(count))

    return counter


@pytest.mark.timeout(10_000)
@pytest.mark.parametrize("total", [5_000, pytest.param(100_000, marks=pytest.mark.soak)])
def test_each_signal_of_a_backlog_is_read_once_and_in_order(deploy, replica_set, record_property, total):
    shop = deploy(replica_set)
    shop.use_default_limits()
    shop.app.outbox.ensure_schema()
    with (shop.folder / "tasks.py").open("a") as tasks:
        tasks.write(f"from {__name__} import register\nregister(app)\n")
    outbox, entity = shop.app.outbox, register(shop.app).s()
    for value in range(20):
        outbox.signal(entity, "add", value)
    with outbox.batch():
        for value in range(20, total):
            outbox.signal(entity, "add", value)
    if total == 100_000:
        with pytest.raises(InboxFullError):
            outbox.signal(entity, "add", total)

    def has_read(count):
        assert [note for note in shop.notes() if isinstance(note, str) and note.startswith("read")] == []
        return any(note[0] >= count for note in shop.notes() if isinstance(note, list))

    killed = shop.worker("-nfirst")
    wait_until(lambda: has_read(total // 5), total / 20)
    os.killpg(killed.pid, signal.SIGKILL)
    shop.worker("-nsecond")
    wait_until(lambda: has_read(2 * total // 5), total / 20)
    replica_set.primary().end()
    wait_until(lambda: has_read(total), total / 15)

    progress = {note[0]: note[1:] for note in shop.notes() if isinstance(note, list)}
    assert sorted(progress) == list(range(PER_CALL, total + 1, PER_CALL))
    assert list(outbox.find_tasks(state="failed")) == []
    marks = [progress[count] for count in range(total // 10, total + 1, total // 10)]
    record_property("seconds for each tenth", [round(later[0] - first[0], 1) for first, later in pairwise(marks)])
    record_property("MiB at each tenth", [size // 2**20 for _time, size in marks])
