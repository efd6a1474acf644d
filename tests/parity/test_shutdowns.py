"""With `install`, a worker shuts down no worse than a plain Celery worker that gets the same signal at the same time.

In Celery, only the prefork pool ends its tasks as documented. The others fail in the signal handler.
"""

import re
from contextlib import ExitStack

import pytest

from tests.parity.shutdowns import COLD, FINISHED, POOLS, SOFT, STARTED, WARM, add_to
from tests.tasks.deployment import Deployment
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T09")]

SOFT_TIMEOUT_S = 3
SHORT = ("hold", "short")
LONG = ("hold", "long")
ORDINARY = [("hold_ordinary", "short"), ("hold_ordinary", "long")]

CASES = [
    *(
        pytest.param(pool, shutdown, [SHORT, LONG, *ORDINARY], id=f"{pool}-{shutdown}")
        for pool in POOLS
        for shutdown in (WARM, SOFT, COLD)
        if pool != "solo"
    ),
    pytest.param("solo", WARM, [SHORT], id="solo-warm"),
    pytest.param("solo", SOFT, [SHORT], id="solo-soft-short"),
    pytest.param("solo", SOFT, [LONG], id="solo-soft-long"),
    pytest.param("solo", COLD, [LONG], id="solo-cold"),
]


class Side:
    """A worker with a running task for each call. A call is a task and its gate, and `hold` is durable if installed."""

    def __init__(self, shop, pool, calls, *, installed):
        self.shop = add_to(shop)
        if pool == "gevent":
            with (shop.folder / "tasks.py").open("a") as module:
                module.write("import tests.parity.idle_signal\n")
        self.worker = shop.worker("-P", pool, f"-c{len(calls)}", "--without-gossip")
        self.results = {}
        for task, gate in calls:
            options = {"durable": True} if installed and task == "hold" else {}
            self.results[task, gate] = shop.app.send_task(task, [gate], **options)

    def wait_until_running(self):
        wait_until(lambda: self.shop.notes().count(STARTED) == len(self.results), 60, "the tasks start")

    def wait_for_exit(self):
        wait_until(lambda: self.worker.poll() is not None, 30, f"the exit of {self.worker.log}")

    def finished(self):
        return {call for call, result in self.results.items() if FINISHED in self.shop.notes(result)}

    def stored(self, call):
        row = self.shop.row(self.results[call])
        return row["state"], row["attempts"]

    def logged_errors(self):
        return set(re.findall(r"(?:ERROR|CRITICAL)/\S+\] (\w+)", self.worker.log.read_text()))


@pytest.mark.parametrize(("pool", "shutdown", "calls"), CASES)
def test_a_shutdown_ends_tasks_and_the_worker_as_in_celery(pool, shutdown, calls, tmp_path, mongo_server):
    conf = {"task_acks_late": True, "worker_soft_shutdown_timeout": SOFT_TIMEOUT_S if shutdown.is_soft else 0}
    with ExitStack() as stack:
        sides = []
        for is_installed in (False, True):
            folder = tmp_path / ("installed" if is_installed else "plain")
            folder.mkdir()
            shop = Deployment(folder, stack, mongo_server.url, durable=is_installed, **conf)
            sides.append(Side(shop, pool, calls, installed=is_installed))
        plain, installed = sides
        for side in sides:
            side.wait_until_running()
        for side in sides:
            shutdown.begin(side.shop, side.worker)
            if shutdown is not COLD:
                (side.shop.folder / "short").touch()

        ended = _ended_early(pool, shutdown, calls)
        wait_until(lambda: all(installed.stored(call) == ("pending", 0) for call in ended), 30, "the runs are released")
        for side in sides:
            if not ended or (pool, shutdown) == ("gevent", SOFT):  # Celery then waits for its ordinary tasks.
                (side.shop.folder / "short").touch()
                (side.shop.folder / "long").touch()
        for side in sides:
            side.wait_for_exit()

        durable = {SHORT, LONG}.intersection(calls)
        assert installed.finished() & durable == durable - ended
        assert {installed.stored(call) for call in durable - ended} <= {("done", 0)}
        assert installed.finished() - durable == plain.finished() - durable
        assert installed.worker.poll() == plain.worker.poll()
        assert installed.logged_errors() <= plain.logged_errors()


def _ended_early(pool, shutdown, calls):
    """Return the durable calls that the shutdown must end before they finish. A thread cannot be ended."""
    if shutdown is WARM or pool == "threads":
        return set()
    return ({LONG} if shutdown is SOFT else {SHORT, LONG}).intersection(calls)
